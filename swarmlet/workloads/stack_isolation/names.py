"""The names of the volumes, networks, secrets, services and ingress hosts in an isolated copy of a stack."""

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
    """The mapping from the names in a stack's specs to the names in its copy. It does not read the cluster state."""

    def __init__(self, name: StackName, originals: Iterable[StackName]) -> None:
        """Map to the stack `name`. An object named after one of the stacks `originals` counts as the original's own."""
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
        """Return the copy's name for a volume or network.

        In the copy `test` of `shop`, `shop_data` becomes `test_data`, and any other name becomes `test_external-NAME`.
        """
        key = f"external-{name}"
        for prefix in self._prefixes:
            if name.startswith(prefix):
                key = name.removeprefix(prefix)
                break
        # Generated volume names contain `~`, as in `shop_data~2` for the volume of a second replica.
        return f"{self.stack}_{key}".replace("~", "-")

    def rename_secret(self, name: str) -> str:
        """Return the name of the copy's own version of a secret, config or bundle."""
        # A stack's own secret is named `STACK:NAME`. An external secret has no such prefix.
        _, separator, own_name = name.partition(OWNER_SEPARATOR)
        key = own_name if separator else f"external~{name}"
        return f"{self.stack}{OWNER_SEPARATOR}{key}"

    def rename_service(self, service: str) -> str:
        """Return the ID of a service's counterpart in the copy. A service of another stack keeps its ID."""
        if not self.is_own_service(service):
            return service
        _, _, service_name = service.partition(".")
        return f"{self.stack}.{service_name}"

    def map_hosts(self, specs: Iterable[ServiceSpec], domain: str) -> dict[str, str]:
        """Return a mapping from the original's ingress hosts to the copy's.

        Without a `domain`, the copy's name becomes a subdomain of each host, as in `test.shop.example`. With one, all
        hosts are directly under it, so that a single wildcard DNS record covers them.
        """
        stack_label = format_stack_label(self.stack)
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
                copy_hosts[host] = host if host.startswith(f"{stack_label}.") else f"{stack_label}.{host}"
            return copy_hosts

        if not hosts:
            return {}
        # The shortest exact host becomes `COPY.DOMAIN`, and the others become like `COPY-api-shop-example.DOMAIN`.
        # If there are only wildcard and catch-all hosts, the alphabetically first of them becomes `COPY.DOMAIN`.
        main_host = exact_hosts[0] if exact_hosts else min(hosts)
        labels = {main_host: stack_label, **_label_hosts(stack_label, exact_hosts[1:])}
        return {host: f"{host_label}.{domain}" for host, host_label in labels.items()}


def check_names_are_free(state: ClusterState, name: StackName, copies: Mapping[str, ServiceSpec]) -> None:
    """Raise `AdmissionError` if the copy `name` would share a volume, a network or a host with another stack.

    For example, `shop_a_data` is both the volume `data` of a copy `shop_a` and the volume `a_data` of a stack `shop`.
    Likewise, another stack may already serve the copy's host `acme.example` through the wildcard `*.example`.
    """
    # Collect the volumes, networks and hosts of all other stacks.
    taken_names = {volume for volume, stored in state.volumes.items() if stored.value.stack != name}
    taken_hosts = set[str]()
    for stored in state.services.values():
        service = stored.value
        if service.stack == name:
            continue
        taken_names.update(service.networks)
        for route, _ in service.spec.served_routes:
            taken_hosts.add(route.host)
        # A stopped service may mount a volume that does not exist yet. If the copy created that volume, the service
        # would later start on the copy's data.
        for mount in service.spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source and mount.source not in state.volumes:
                taken_names.add(mount.source)

    # Compare the copy's names with them. `unlisted_networks` are shared on purpose.
    for spec in copies.values():
        used_names = set(spec.networks or [default_network_name(name)]) - set(spec.unlisted_networks)
        used_names.update(mount.source for mount in spec.template.mounts)
        if shared_names := used_names & taken_names:
            raise _refuse_sharing(name, min(shared_names), "choose another name")
        for route in spec.ingress:
            _, _, parent_domain = route.host.partition(".")
            wildcard = f"*.{parent_domain}"
            if route.host in taken_hosts:
                raise _refuse_sharing(name, route.host, "choose another name")
            if wildcard in taken_hosts:
                raise _refuse_sharing(name, wildcard, "give the copy no routes")


def _label_hosts(stack_label: str, hosts: Iterable[str]) -> dict[str, str]:
    """Return a distinct DNS label for each host, made of the copy's label and the host name with dashes for dots."""
    labels = {}
    for host in hosts:
        full_label = f"{stack_label}-{host.replace('.', '-')}"
        labels[host] = full_label[:NAME_CHARACTERS_MAX].rstrip("-")

    # `a.b-c` and `a-b.c` get the same label, and so can two long names that were cut. Such labels get a hash suffix.
    counts = Counter([stack_label, *labels.values()])  # the copy's main host has `stack_label` itself
    for host, host_label in labels.items():
        if counts[host_label] > 1:
            digest = sha256(host.encode()).hexdigest()[:DIGEST_CHARACTERS]
            stem = host_label[: NAME_CHARACTERS_MAX - DIGEST_CHARACTERS - 1]
            labels[host] = f"{stem}-{digest}"
    return labels


def _refuse_sharing(name: StackName, shared: str, remedy: str) -> AdmissionError:
    message = f"the copy {name} would share {shared} with another stack: {remedy}"
    return AdmissionError(AdmissionRefusal("stack-copy", STACKS + name, message, RefusalKind.CONFLICT))
