"""What the plain processes of one node lack of what their files ask for, as `status` says it. Pure."""

from collections.abc import Collection, Iterable, Iterator

from swarmlet.model.ids import ServiceId
from swarmlet.network.loopback.plan import PORTS_MAX, LoopbackPlan, declared_ports, variable_of
from swarmlet.network.protocol.table import PortProblem

NO_LOOKUPS = "plain processes can't look up services' names"
LISTED_MAX = 3
"""Problems are gossiped: each has one line, whatever the number of services."""


def missing_walls(plan: LoopbackPlan, here: Collection[ServiceId]) -> Iterator[str]:
    """`here`: the services that have tasks on the node."""
    passed = [
        id_
        for id_, service in plan.services.items()
        if service.spec.allow_from is not None
        and (id_ in here or declared_ports(service.spec.template))
        and any(
            caller != id_ and not plan.allows(id_, caller, port)
            for port, _ in declared_ports(service.spec.template) or [(0, "")]
            for caller in here
        )
    ]
    if passed:
        yield (
            f"allow_from of {listed(passed)} does not stop the plain processes of this node, which can connect by "
            "address: run those that it leaves out on nodes with Podman and root"
        )
    if isolated := [id_ for id_ in here if plan.services[id_].spec.isolated]:
        yield (
            f"internal networks do not keep the plain processes of {listed(isolated)} from connecting to the outside: "
            "run them on nodes with Podman and root"
        )


def missing_ports(plan: LoopbackPlan, here: Collection[ServiceId], unbound: Iterable[PortProblem]) -> Iterator[str]:
    """Only of services that a task of another service on the node has a name for."""
    callers: dict[frozenset[ServiceId], set[ServiceId]] = {}
    for caller in here:
        callers.setdefault(plan.names_for(caller).services, set()).add(caller)
    called = {id_ for known, some in callers.items() for id_ in known if some != {id_}}
    listeners = {at: (id_, target) for id_ in sorted(called) for at, target in plan.vips[id_].ports.items()}
    if shifted := [(id_, target, at.port) for at, (id_, target) in listeners.items() if at.port != target]:
        first, target, _ = shifted[0]
        yield (
            f"plain processes find {listed(f'port {target} of {id_} at {port}' for id_, target, port in shifted)}, "
            "since this node keeps the port for itself or for root (net.ipv4.ip_unprivileged_port_start): "
            f"call ${variable_of(plan.services[first].spec.name)}_SERVICE_PORT_{target}, or choose another target port"
        )
    if closed := [f"{listeners[at][0]} ({reason})" for at, reason in unbound if at in listeners]:
        yield (
            f"plain processes can't call {listed(closed)}: where another program has that port on all addresses, they "
            "reach that program; give it one address, or choose another target port"
        )
    if plan.over_limit and here:
        yield f"plain processes can't call {listed(plan.over_limit)}: services declare more than {PORTS_MAX} ports"


def listed(names: Iterable[str]) -> str:
    found = sorted(set(names))
    more = f" and {len(found) - LISTED_MAX} more" if len(found) > LISTED_MAX else ""
    return ", ".join(found[:LISTED_MAX]) + more
