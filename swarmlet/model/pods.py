"""Validation of pods: groups of services that share one network namespace.

Members must have the same replica count, mode and platform, and distinct ports. No member may have its own network
mode, DNS settings, autoscaling or blue-green rollout. A member's task is replaced on its own, in the same pod and on
the same node, so the old task stops first.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations

from msgspec import Struct

from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.placement import are_platforms_compatible
from swarmlet.model.spec import ServiceMode, ServiceSpec


class PodProblem(Struct, frozen=True):
    """A reason why a pod's services cannot share a network namespace."""

    pod: str
    service: str
    """The member that is invalid or conflicts with an earlier member."""
    message: str

    def __str__(self) -> str:
        return f"pod '{self.pod}': {self.message}"


def find_pod_problems(services: Iterable[ServiceSpec]) -> Iterator[PodProblem]:
    """Yield the validation errors of all pods in a stack."""
    members_by_pod: dict[str, list[ServiceSpec]] = defaultdict(list)
    for service in sorted(services, key=lambda spec: spec.name):
        if service.template.pod:
            members_by_pod[service.template.pod].append(service)

    for pod, pod_members in members_by_pod.items():
        for check in (_check_member_options, _check_replicas, _check_platforms, _check_ports):
            yield from (PodProblem(pod, service.name, message) for service, message in check(pod_members))


_Problems = Iterator[tuple[ServiceSpec, str]]
"""Pairs of a pod member and a message about it."""


def _check_member_options(services: Sequence[ServiceSpec]) -> _Problems:
    """Yield the settings that a service cannot have while it shares a network namespace."""
    for service in services:
        name = service.name
        options = service.template.options
        if options.network is not NetworkMode.BRIDGE:
            yield service, f"'{name}' has the network mode {options.network}: remove its 'network_mode'"
        dns_settings = {"dns": options.dns, "dns_search": options.dns_search, "dns_opt": options.dns_options}
        for key, value in (dns_settings | {"extra_hosts": options.extra_hosts}).items():
            if value:
                yield service, f"'{name}' shares its network and can't have names of its own: remove {key}"
        if service.autoscale is not None:
            yield (
                service,
                f"'{name}' is autoscaled, but all members must have the same number of tasks: remove 'autoscale'",
            )
        if service.rollout.blue_green:
            yield service, f"'{name}' can't run twice in one network namespace: remove 'blue_green' from its rollout"


def _check_replicas(services: Sequence[ServiceSpec]) -> _Problems:
    """Yield the members whose mode or replica count differs from the first member's."""
    first = services[0]
    for other in services[1:]:
        if other.mode is not first.mode:
            yield (
                other,
                f"'{first.name}' is {first.mode} and '{other.name}' is {other.mode}: use the same mode for both",
            )
        elif first.mode is ServiceMode.REPLICATED and other.replicas != first.replicas:
            numbers = f"'{first.name}' has {first.replicas} replicas and '{other.name}' has {other.replicas}"
            yield other, f"{numbers}: use the same number for both"


def _check_platforms(services: Sequence[ServiceSpec]) -> _Problems:
    """Yield the members that require a platform which an earlier member excludes."""
    for first, other in combinations(services, 2):
        first_platform = first.placement.platform
        other_platform = other.placement.platform
        if not are_platforms_compatible(first_platform, other_platform):
            conflict = f"'{first.name}' requires {first_platform} and '{other.name}' requires {other_platform}"
            yield other, f"{conflict}: no node matches both, specify one platform"


def _check_ports(services: Sequence[ServiceSpec]) -> _Problems:
    """Yield the members that listen on the same port as an earlier member."""
    first_listeners: dict[tuple[int, str], str] = {}
    for service in services:
        ports = {(port.target, port.protocol) for port in service.template.ports}
        for number, protocol in sorted(ports):
            if (number, protocol) in first_listeners:
                conflict = f"'{first_listeners[number, protocol]}' and '{service.name}' both listen on port {number}"
                yield service, f"{conflict} of their shared network: change the port of one of them"
            first_listeners.setdefault((number, protocol), service.name)
