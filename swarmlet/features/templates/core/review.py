"""The decisions about a template that depend on the cluster."""

import re
from collections.abc import Iterable, Iterator, Mapping

from swarmlet.errors import escape_unprintable, quote_for_message
from swarmlet.features.templates.core.catalogue import Template, TemplateRefused
from swarmlet.model.host_names import format_stack_label
from swarmlet.model.ids import NAME_PATTERN, StackName, is_rehearsal, is_test_copy
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed
from swarmlet.model.objects import SERVICES
from swarmlet.model.observed import Liveness, ObservedNode
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionRefusal
from swarmlet.workloads.admission.offline import check_offline

ORIGIN_VARIABLE = "TEMPLATE_ORIGIN"
"""The stored variable that names a stack's template. Unlike the history, it lasts as long as the stack's volumes."""
DOMAIN_VARIABLE = "TEMPLATE_DOMAIN"


def require_stack_name(stack: str) -> None:
    """Raise `TemplateRefused` unless a stack may have this name."""
    if not re.fullmatch(NAME_PATTERN, stack) or is_rehearsal(stack) or is_test_copy(stack):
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


def choose_domain(
    stack: str, requested: str, stored: Mapping[str, str], cluster_domain: str, nodes: Iterable[ObservedNode]
) -> tuple[str, str]:
    """Return the host name of a template's first route, and a note if that is only a makeshift."""
    label = format_stack_label(stack)
    earlier = stored.get(DOMAIN_VARIABLE, "")
    if requested or re.fullmatch(r"[a-z0-9.-]{1,180}", earlier):
        return requested or earlier, ""
    if cluster_domain:
        return f"{label}.{cluster_domain}", ""
    for node in sorted(nodes, key=lambda node: node.name):
        addresses = [address for address in node.public_addresses if ":" not in address]
        if addresses and node.serves_ingress and node.liveness is Liveness.ALIVE:
            note = "No domain was given, so it gets a name from the public DNS service sslip.io."
            return f"{label}.{addresses[0].replace('.', '-')}.sslip.io", note
    return f"{label}.localhost", "No domain was given, so it gets a name that only a browser on a node resolves."


def find_intrusions(state: ClusterState, spec: StackSpec) -> Iterator[str]:
    """Yield the uses of other stacks' hosts and images. Admission allows them to a deployer of the whole cluster."""
    foreign_hosts = set[str]()
    for stored in state.services.values():
        if stored.value.stack != spec.name:
            foreign_hosts.update(route.host for route, _ in stored.value.spec.served_routes)
    for name, service in spec.services.items():
        for host in sorted(foreign_hosts.intersection(route.host for route in service.ingress)):
            yield f"another stack serves {host}: choose another domain"
        image = ImageReference.parse(service.template.image)
        if image is not None and is_pushed(image.repository):
            yield f"{name} runs an image from the cluster's own registry, which templates may not use"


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
    """Return the service, the rule and the Compose key of a refusal by a policy."""
    service = refusal.object.removeprefix(SERVICES).partition(".")[2]
    return escape_unprintable(f"{service} breaks the rule {refusal.rule.removeprefix('policy:')} ({refusal.key})")


def _identify(template: Template) -> str:
    return f"{template.id} from {template.source.rstrip('/').removesuffix('.git')}"
