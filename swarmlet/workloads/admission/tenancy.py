"""Tenant isolation: stop a stack-scoped deployer from using other stacks' networks, volumes, hosts or capacity.

- A network or volume belongs to the stack whose name prefixes it (`shop_data`).
- An ingress host belongs to the stacks that serve it, by name or by wildcard.
- Network file systems are not allowed: their server trusts the node, which mounts them as root.
- A required anti-affinity is symmetric, so it may name only the deployer's own stacks.
- A stack keeps what it already uses, so a cluster-wide deployer can grant access by deploying it once.

Access to the hosts (privileges, host paths, host networks) is covered by the security policies.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from swarmlet.model.access import Principal, Right
from swarmlet.model.objects import SERVICES, STACKS, Service
from swarmlet.model.releases.reading import read
from swarmlet.model.spec import MountKind, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Put, Transaction
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind, Refused

NETWORK, VOLUME, HOST, PRIORITY = "network", "volume", "ingress host", "priority"
SHARE, AWAY = "network file system", "anti-affinity to"
COMPOSE_KEYS = {
    NETWORK: "networks",
    VOLUME: "volumes",
    SHARE: "volumes",
    HOST: "x-swarmlet.ingress",
    PRIORITY: "x-swarmlet.priority",
    AWAY: "x-swarmlet",
}


class SharedName(NamedTuple):
    """A resource that a service uses and whose name is global to the cluster."""

    kind: str
    name: str
    options: str = ""
    """Mount options, which may contain a server name and a password."""


def within_own_stacks(state: ClusterState, principal: Principal, transaction: Transaction) -> Transaction:
    """Return the transaction unchanged, or raise `Refused` if it uses resources of another tenant's stacks."""
    if principal.may(Right.DEPLOY):
        return transaction
    tenancy = _Tenancy(state, principal)
    refusals = [
        AdmissionRefusal(
            "other-stack",
            service.key,
            f"{principal.name} may not give '{service.id}' the {used.kind} '{used.name or '*'}': {why}, or have a "
            "deployer of the whole cluster deploy this once",
            RefusalKind.FORBIDDEN,
            key=COMPOSE_KEYS[used.kind],
        )
        for service in _written(state, transaction)
        for used in sorted(set(_used_by(service)))
        if (why := tenancy.why_not(service.stack, used))
    ]
    if refusals:
        raise Refused(*refusals)
    return transaction


def check_certificates(state: ClusterState, principal: Principal, stack: StackSpec, names: Collection[str]) -> None:
    """Raise `Refused` unless every certificate host in `names` belongs to this stack alone."""
    if principal.may(Right.DEPLOY) or not names:
        return
    tenancy = _Tenancy(state, principal)
    own = {route.host for service in stack.services.values() for route in service.ingress}
    for name in names:
        if name not in own or tenancy.others_answer_at(name):
            message = (
                f"{principal.name} may not bring a certificate for {name}, which is not a host of this stack alone: "
                "have an operator run 'swarmlet network cert import'"
            )
            raise Refused(AdmissionRefusal("other-stack", STACKS + stack.name, message, RefusalKind.FORBIDDEN))


class _Tenancy:
    def __init__(self, state: ClusterState, principal: Principal) -> None:
        self._principal = principal
        self._used = {
            (str(each.value.stack), used) for each in state.services.values() for used in _used_by(each.value)
        }
        self._foreign = {str(stack) for stack in state.stacks if not principal.may(Right.DEPLOY, stack)}
        self._foreign_hosts = {used.name for stack, used in self._used if used.kind == HOST and stack in self._foreign}

    def why_not(self, stack: str, used: SharedName) -> str:
        if (stack, used) in self._used:
            return ""
        if used.kind == PRIORITY:
            return "it would displace tasks of other stacks; write 0 or less"
        if used.kind == SHARE:
            return "it may hold another stack's files; remove `driver_opts`"
        if used.kind == AWAY:
            is_own = self._principal.may(Right.DEPLOY, used.name.partition(".")[0])
            return "" if is_own else "it would keep that service off nodes; write `required: false`"
        if used.kind != HOST:
            return "" if self._owns(used) else "it may be another stack's; declare one without `name` and `external`"
        if not used.name or used.name.startswith("*"):
            return "it would get requests for other stacks; write a whole host name"
        return "another stack answers there; write another host" if self.others_answer_at(used.name) else ""

    def others_answer_at(self, host: str) -> bool:
        return any(_includes(other, host) or _includes(host, other) for other in self._foreign_hosts)

    def _owns(self, used: SharedName) -> bool:
        """Return whether the name is the deployer's. An ambiguous prefix goes to its user, else to the longer stack."""
        stacks = [used.name[:end] for end, letter in enumerate(used.name[:64]) if letter == "_"]
        if any(stack in self._foreign and (stack, used) in self._used for stack in stacks):
            return False
        possible = [stack for stack in stacks if stack in self._foreign or self._principal.may(Right.DEPLOY, stack)]
        return bool(possible) and possible[-1] not in self._foreign


def _includes(pattern: str, host: str) -> bool:
    return pattern in ("", host, "*." + host.partition(".")[2])


def _used_by(service: Service) -> Iterator[SharedName]:
    spec = service.spec
    yield from (SharedName(NETWORK, name) for name in (*service.networks, *spec.fixed_addresses))
    volumes = (each.source for each in spec.template.mounts if each.kind is MountKind.VOLUME)
    yield from (SharedName(VOLUME, name) for name in volumes if name)
    yield from (SharedName(HOST, route.host) for route, _ in spec.answered)
    shares = (each.driver_options for each in spec.template.mounts if each.is_shared)
    yield from (SharedName(SHARE, each.get("device", ""), f"{each['type']} {each.get('o', '')}") for each in shares)
    yield from (SharedName(AWAY, each.service) for each in spec.placement.affinities if each.away and each.required)
    if spec.priority > 0:
        yield SharedName(PRIORITY, str(spec.priority))


def _written(state: ClusterState, transaction: Transaction) -> Iterable[Service]:
    for each in transaction.operations:
        if isinstance(each, Put) and each.key.startswith(SERVICES):
            found = read(Service, each.value, state.referred)
            assert found.value is not None and not found.problem, "this release has just encoded it"
            yield found.value
