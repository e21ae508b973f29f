"""The names of a copy's volumes, networks, secrets, services and hosts."""

from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import sha256

from swarmlet.model.host_names import format_stack_label
from swarmlet.model.ids import NAME_CHARACTERS_MAX, StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.secrets import OWNER_SEPARATOR
from swarmlet.model.spec import MountKind, ServiceSpec, default_network_name
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind

DIGEST_CHARACTERS = 8


class CopyNames:
    """The mapping from the names in a stack's specs to those of its copy. It looks nothing up."""

    def __init__(self, name: StackName, originals: Iterable[StackName]) -> None:
        """`originals` are the stacks whose names the specs may use for their own objects."""
        self.stack = name
        self._originals = tuple(originals)
        self._prefixes = tuple(f"{original}_" for original in self._originals)

    def is_own(self, name: str) -> bool:
        """Return whether a volume or network is named after the original, and so is not shared with other stacks."""
        return name.startswith(self._prefixes)

    def is_own_service(self, service: str) -> bool:
        """Return whether a service ID is of the original."""
        return service.partition(".")[0] in self._originals

    def rename(self, name: str) -> str:
        """Return the copy's name for a volume or network, as Compose would form it."""
        key = f"external-{name}"
        for prefix in self._prefixes:
            if name.startswith(prefix):
                key = name.removeprefix(prefix)
                break
        return f"{self.stack}_{key}".replace("~", "-")

    def rename_secret(self, name: str) -> str:
        """Return the name of the copy's own version of a secret, config or bundle."""
        _, separator, own_name = name.partition(OWNER_SEPARATOR)
        key = own_name if separator else f"external~{name}"
        return f"{self.stack}{OWNER_SEPARATOR}{key}"

    def rename_service(self, service: str) -> str:
        """Return the ID of a service's counterpart in the copy. A service of another stack keeps its ID."""
        if not self.is_own_service(service):
            return service
        return f"{self.stack}.{service.partition('.')[2]}"

    def map_hosts(self, specs: Iterable[ServiceSpec], domain: str) -> dict[str, str]:
        """Return the copy's host name for each one that it serves. Under a domain, one wildcard record covers all."""
        label = format_stack_label(self.stack)
        hosts = set[str]()
        for spec in specs:
            for route, policy in spec.served_routes:
                if policy.is_proxied:
                    hosts.add(route.host)
        exact_hosts = [host for host in hosts if host and "*" not in host]
        exact_hosts.sort(key=lambda host: (len(host), host))

        if not domain:
            copy_hosts = {}
            for host in exact_hosts:
                copy_hosts[host] = host if host.startswith(f"{label}.") else f"{label}.{host}"
            return copy_hosts

        # Under a domain, the shortest host gets the copy's plain label, and the others a longer one.
        if not hosts:
            return {}
        main_host = exact_hosts[0] if exact_hosts else min(hosts)
        labels = {main_host: label, **_label_hosts(label, exact_hosts[1:])}
        return {host: f"{own_label}.{domain}" for host, own_label in labels.items()}


def check_names_are_free(state: ClusterState, name: StackName, copies: Mapping[str, ServiceSpec]) -> None:
    """Raise `AdmissionError` if a copy would share a volume, a network or a host with another stack.

    For example, the copy `shop_a` would get `shop`'s volume `a_data`, and `acme.example` may be served as `*.example`.
    """
    taken_names = {volume for volume, stored in state.volumes.items() if stored.value.stack != name}
    taken_hosts = set[str]()
    for stored in state.services.values():
        service = stored.value
        if service.stack == name:
            continue
        taken_names.update(service.networks)
        for route, _ in service.spec.served_routes:
            taken_hosts.add(route.host)
        # A stopped service may await a volume that does not exist yet, and would get the copy's data in it.
        for mount in service.spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source and mount.source not in state.volumes:
                taken_names.add(mount.source)

    for spec in copies.values():
        names = set(spec.networks or [default_network_name(name)]) - set(spec.unlisted_networks)
        names.update(mount.source for mount in spec.template.mounts)
        if shared := names & taken_names:
            raise _refuse_sharing(name, min(shared), "choose another name")
        for route in spec.ingress:
            wildcard = "*." + route.host.partition(".")[2]
            if route.host in taken_hosts:
                raise _refuse_sharing(name, route.host, "choose another name")
            if wildcard in taken_hosts:
                raise _refuse_sharing(name, wildcard, "pass --no-routes")


def _label_hosts(label: str, hosts: Iterable[str]) -> dict[str, str]:
    """Return a distinct DNS label for each host. `a.b-c` and `a-b.c`, or two long names, would otherwise get one."""
    labels = {}
    for host in hosts:
        whole = f"{label}-{host.replace('.', '-')}"
        labels[host] = whole[:NAME_CHARACTERS_MAX].rstrip("-")
    counts = Counter([label, *labels.values()])
    for host, own_label in labels.items():
        if counts[own_label] > 1:
            digest = sha256(host.encode()).hexdigest()[:DIGEST_CHARACTERS]
            stem = own_label[: NAME_CHARACTERS_MAX - DIGEST_CHARACTERS - 1]
            labels[host] = f"{stem}-{digest}"
    return labels


def _refuse_sharing(name: StackName, shared: str, remedy: str) -> AdmissionError:
    message = f"the copy {name} would share {shared} with another stack: {remedy}"
    return AdmissionError(AdmissionRefusal("stack-copy", STACKS + name, message, RefusalKind.CONFLICT))
