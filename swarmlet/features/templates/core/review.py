"""The decisions about a template that depend on the cluster."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from swarmlet.errors import Remedy, SwarmletError, escape_unprintable, quote_for_message
from swarmlet.features.templates.core.catalogue import Template, TemplateRefused
from swarmlet.model.clone_purposes import find_reserved_purpose
from swarmlet.model.host_names import format_stack_label
from swarmlet.model.ids import NAME_PATTERN, StackName
from swarmlet.model.objects import SERVICES
from swarmlet.model.observed import Liveness, ObservedNode
from swarmlet.model.spec import StackSpec
from swarmlet.model.stack_variables import DOMAIN_VARIABLE, ORIGIN_VARIABLE
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionRefusal
from swarmlet.workloads.admission.offline import check_offline

LOCAL_DOMAIN = "localhost"


class Findings(NamedTuple):
    """The result of a check: why a template cannot be installed, and what its user should know."""

    obstacles: list[SwarmletError]
    notes: list[str]


def require_stack_name(stack: str) -> None:
    """Raise `TemplateRefused` unless a stack may have this name."""
    if not re.fullmatch(NAME_PATTERN, stack) or find_reserved_purpose(stack):
        raise TemplateRefused(f"{quote_for_message(stack)} is reserved, or no stack's name: use a-z, 0-9 and -")


def describe_installation(template: Template, domain: str) -> dict[str, str]:
    """Return the stored variables by which a later installation recognizes this one."""
    return {ORIGIN_VARIABLE: _identify(template), DOMAIN_VARIABLE: domain}


def check_stack(state: ClusterState, stack: StackName, stored: Mapping[str, str], template: Template) -> list[str]:
    """Return notes on a repeated installation. Raises `TemplateRefused` if the stack is not this template's.

    A template chooses its stack's default name, and must not get another application's data or passwords that way.
    """
    exists = stack in state.stacks
    if not (exists or stored or state.volumes_of_stack(stack)):
        return []
    if stored.get(ORIGIN_VARIABLE) != _identify(template):
        remains = "exists" if exists else "still has volumes or variables"
        raise TemplateRefused(f"the stack {stack} {remains}, and is not from this template: choose another stack name")
    if exists:
        return [f"The stack {stack} exists. Its Compose file is replaced, and its passwords and data are kept."]
    return [f"The stack {stack} was installed before. Its passwords and any kept volumes are used again."]


def require_earlier_passwords(
    state: ClusterState, stack: StackName, stored: Mapping[str, str], random_names: Iterable[str]
) -> None:
    """Raise `TemplateRefused` if an installed stack would get a new password, as after its template has renamed one."""
    new_names = [name for name in random_names if not stored.get(name)]
    if new_names and (stack in state.stacks or state.volumes_of_stack(stack)):
        remedy = f"store the earlier values, or new ones, with 'swarmlet env set --stack {stack}'"
        raise TemplateRefused(f"{stack} was installed before, but lacks the variables {', '.join(new_names)}: {remedy}")


def choose_domain(stack: str, requested: str, stored: Mapping[str, str], cluster_domain: str) -> str:
    """Return the host name of a template's first route. It is a third party's only if the user has asked for that."""
    earlier = stored.get(DOMAIN_VARIABLE, "")
    if requested or re.fullmatch(r"[a-z0-9.-]{1,180}", earlier):
        return requested or earlier
    return f"{format_stack_label(stack)}.{cluster_domain or LOCAL_DOMAIN}"


def check_default_domain(domain: str, nodes: Iterable[ObservedNode]) -> Findings:
    """Refuse a default domain that only nodes resolve if the cluster is on the Internet, and otherwise note it."""
    label, _, parent = domain.partition(".")
    if parent != LOCAL_DOMAIN:
        return Findings([], [])
    for node in sorted(nodes, key=lambda node: node.name):
        addresses = [address for address in node.public_addresses if ":" not in address]
        if addresses and node.serves_ingress and node.liveness is Liveness.ALIVE:
            makeshift = f"{label}.{addresses[0].replace('.', '-')}.sslip.io"
            cause = (
                f"it needs a domain. If you have none, {makeshift} works, but the third party that runs sslip.io "
                "could then redirect its visitors."
            )
            remedy = Remedy(f"give a name that points to {addresses[0]}", "domain")
            return Findings([TemplateRefused(cause).with_remedy(remedy)], [])
    return Findings([], ["No domain was given, so it gets a name that only a browser on a node resolves."])


def check_hosts(state: ClusterState, stack: StackName, hosts: Iterable[str], typed_domain: str) -> Findings:
    """Refuse the hosts that other stacks serve. Admission lets a deployer of the whole cluster take their requests.

    A wildcard gives up only the name that the user has typed, since the template chooses all others. A route for any
    host also gives up the names below that one, or no template with two routes could run beside it.
    """
    own_hosts = set[str]()
    foreign_hosts = set[str]()
    for stored in state.services.values():
        served_hosts = own_hosts if stored.value.stack == stack else foreign_hosts
        served_hosts.update(route.host for route, _ in stored.value.spec.served_routes)

    findings = Findings([], [])
    other_domain = Remedy("choose another domain", "domain")
    for host in sorted(hosts):
        wildcard = f"*.{host.partition('.')[2]}"
        if host in foreign_hosts:
            findings.obstacles.append(TemplateRefused(f"another stack serves {host}").with_remedy(other_domain))
            continue
        if host in own_hosts:
            continue
        if wildcard in foreign_hosts:
            pattern = wildcard
            is_requested = host == typed_domain
        elif "" in foreign_hosts:
            pattern = "any host"
            is_requested = bool(typed_domain)
        else:
            continue
        if is_requested:
            findings.notes.append(f"It takes {host} from another stack's route for {pattern}.")
        else:
            obstacle = TemplateRefused(f"another stack serves {host} through {pattern}")
            findings.obstacles.append(obstacle.with_remedy(other_domain))
    return findings


def find_shared_names(state: ClusterState, stack: StackName, names: Iterable[str]) -> Iterator[str]:
    """Yield an obstacle for each volume or network of a template that another stack has chosen with `name`."""
    foreign_names = {name for name, stored in state.volumes.items() if stored.value.stack != stack}
    own_names = {volume.name for volume in state.volumes_of_stack(stack)}
    for stored in state.services.values():
        service = stored.value
        used_names = own_names if service.stack == stack else foreign_names
        used_names.update(service.networks)
        used_names.update(mount.source for mount in service.spec.template.mounts)
    # A stack keeps the names that it has, which its user may since have shared on purpose.
    for name in sorted(foreign_names.intersection(names) - own_names):
        yield f"another stack uses {name}, which would be a volume or network of this one: choose another stack name"


def describe_ports(spec: StackSpec) -> Iterator[str]:
    """Yield a note on the ports that a template opens on every node."""
    for name, service in spec.services.items():
        ports = [f"{port.published or 'a free port'}/{port.protocol}" for port in service.template.ports]
        if ports:
            yield f"{name} publishes {', '.join(ports)} on every node."


def describe_privileges(spec: StackSpec) -> list[str]:
    """Return notes on whatever the default policy would refuse, for a template that this cluster admits."""
    refusals = [refusal for refusal in check_offline(spec, applies_policy=True) if refusal.allow_command]
    return [f"This cluster's policy allows that {describe_violation(refusal)}." for refusal in refusals]


def describe_violation(refusal: AdmissionRefusal) -> str:
    """Return the service, the rule and the violation of a refusal by a policy."""
    service = refusal.object.removeprefix(SERVICES).partition(".")[2]
    rule = refusal.rule.removeprefix("policy:")
    return escape_unprintable(f"{service} breaks the rule {rule} ({refusal.violation})")


def _identify(template: Template) -> str:
    return f"{template.id} from {template.source.rstrip('/').removesuffix('.git')}"
