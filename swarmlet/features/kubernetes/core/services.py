"""Export a service's DNS names and published ports as Kubernetes Services.

As in Compose, a name is reachable on every port, which takes a headless Service. Only `expose` is trusted to list all
ports, which allows a stable IP.
"""

import re
from collections.abc import Iterable, Mapping, Sequence

from swarmlet.features.kubernetes.core.document import BREAKS, OPENS, Document
from swarmlet.features.kubernetes.core.names import KubernetesNames
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.model.host_names import to_dns_label
from swarmlet.model.ids import Address
from swarmlet.model.service.balancing import Balancing, ConnectionLimits
from swarmlet.model.spec import WILDCARD_ADDRESSES, PublishedPort, ServiceMode, ServiceSpec

ALL_INTERFACES = WILDCARD_ADDRESSES | {""}


def collect_aliases(specs: Sequence[ServiceSpec]) -> dict[str, set[str]]:
    """Return the services that each DNS name refers to, including their own names."""
    owners: dict[str, set[str]] = {}
    for spec in specs:
        own_names = [spec.name, spec.template.options.hostname]
        for network_aliases in spec.networks.values():
            own_names += network_aliases
        aliases = [(name, spec.name) for name in own_names]
        aliases += spec.links.items()
        for alias, service in aliases:
            if alias and "{{" not in alias:
                owners.setdefault(alias.lower(), set()).add(service)
    return owners


def build_name_services(member: PodMember, stack: Sequence[PodMember], *, is_stateful: bool) -> list[Document]:
    """Build a Service for a service's name and for each of its aliases."""
    spec = member.spec
    names = member.names
    notes = member.notes
    is_clustered = is_stateful or spec.has_dns_round_robin or _mentions(spec, re.escape(f"tasks.{spec.name}"))
    is_single = spec.replicas <= 1 and spec.autoscale is None and spec.mode is ServiceMode.REPLICATED
    # The members of a clustered application become ready only after they have found each other. They are the replicas
    # of one stateful service, or a service each.
    includes_unready = is_clustered or is_single
    if spec.template.health_check or spec.template.readiness:
        unready = "its name also leads to pods that are not ready, so that the members of a cluster find each other"
        ready = "its name leads only to ready pods: if they need each other to start, set `endpoint_mode: dnsrr`"
        notes.add("healthcheck", unready if includes_unready else ready)

    is_headless = is_clustered or not spec.template.exposed_ports
    cached = "its name resolves to pod IPs, which clients such as nginx cache: `expose` all its ports for a stable IP"
    notes.add_if(not is_clustered, "expose", cached if is_headless else "its name serves only the declared ports")

    labels = [names.name, *_select_aliases(member, stack)]
    ports = {(port, protocol): port for port, protocol in list_declared_ports(spec)}
    settings = {"clusterIP": "None" if is_headless else None, "publishNotReadyAddresses": includes_unready or None}
    return [build_service(names, label, ports, **settings) for label in labels]


def _select_aliases(member: PodMember, stack: Sequence[PodMember]) -> list[str]:
    """Return the aliases of a service that can name a Service, and add notes about the others."""
    own_names = (member.spec.name.lower(), member.names.name)
    taken = {other.names.name for other in stack}
    owners_by_alias = collect_aliases([other.spec for other in stack])
    aliases = []
    for alias, owners in owners_by_alias.items():
        if member.spec.name not in owners or alias in own_names:
            continue
        if len(owners) == 1 and alias == to_dns_label(alias) and alias not in taken:
            aliases.append(alias)
        else:
            member.notes.add("networks", f"the alias {alias} is not a unique DNS label: omitted", BREAKS)
    return aliases


def build_published_services(member: PodMember) -> list[Document]:
    """Build the Services for published ports: a LoadBalancer for each distinct list of allowed addresses."""
    spec = member.spec
    names = member.names
    notes = member.notes
    private = []
    public: dict[tuple[str, ...], list[PublishedPort]] = {}
    for port in spec.template.ports:
        if port.host_address not in ALL_INTERFACES:
            private.append(port)
            continue
        ranges = _list_allowed_ranges(spec, port)
        if ranges or spec.allow_from is None:
            public.setdefault(ranges, []).append(port)
        else:
            notes.add("ports", f"{port.target} is not published, since allow_from admits no external address")

    documents = []
    for index, (ranges, ports) in enumerate(public.items()):
        # `Local` keeps the client's address for the NetworkPolicy, which also guards the node ports.
        guard = {"loadBalancerSourceRanges": list(ranges), "externalTrafficPolicy": "Local"} if ranges else {}
        name = names.name_with_suffix(f"published-{index + 1}" if index else "published")
        documents.append(build_service(names, name, _published(ports), type="LoadBalancer", **guard))

    if private:
        documents.append(build_service(names, names.name_with_suffix("private"), _published(private), type="ClusterIP"))
        listened = ", ".join(str(Address(port.host_address, port.published or 0)) for port in private)
        notes.add("ports", f"{listened}: a Service cannot bind to one node address: use kubectl port-forward", BREAKS)
    return documents


def _list_allowed_ranges(spec: ServiceSpec, port: PublishedPort) -> tuple[str, ...]:
    """Return the address ranges that `allow_from` admits to a port."""
    ranges = set()
    for source in spec.allow_from or ():
        if source.addresses and (not source.ports or port.target in source.ports):
            ranges.add(source.addresses)
    return tuple(sorted(ranges))


def build_service(names: KubernetesNames, name: str, ports: Mapping[tuple[int, str], int], **more: object) -> Document:
    """Build a Service manifest. `ports` maps (port, protocol) to the target port."""
    service_ports = []
    for (port, protocol), target in sorted(ports.items()):
        entry = {"name": f"port-{port}", "port": port, "targetPort": target}
        if protocol != "tcp":
            entry["name"] = f"port-{port}-{protocol}"
            entry["protocol"] = protocol.upper()
        service_ports.append(entry)
    return names.build_manifest("v1 Service", name, **more, selector=names.pod_selector(), ports=service_ports)


def list_declared_ports(spec: ServiceSpec) -> list[tuple[int, str]]:
    """Return the (container port, protocol) pairs that a service declares anywhere."""
    template = spec.template
    declared = set[tuple[int, str]]()
    for ports in (template.ports, template.exposed_ports):
        declared.update((port.target, port.protocol) for port in ports)
    for number in (*template.ingress_ports, *template.scraped_ports):
        declared.add((number, "tcp"))
    return sorted(declared)


def note_service_discovery(member: PodMember) -> None:
    """Add notes for the names and the load balancing that Kubernetes lacks."""
    spec = member.spec
    names = member.names
    notes = member.notes
    notes.add_if(names.name != spec.name.lower(), "", f"is named {names.name}, also in DNS: change its clients", BREAKS)

    service = f"({'|'.join(map(re.escape, names.pods))})"
    swarmlet_names = (
        rf"(tasks|\d+)\.{service}",
        rf"{service}\.{names.stack}\.swarmlet\.internal",
        rf"{names.stack}-{service}-\d+",
        r"127\.0\.0\.11",
    )
    message = "it uses DNS names of swarmlet, such as tasks.db or 2.db: write db or db-2.db"
    notes.add_if(_mentions(spec, "|".join(swarmlet_names)), "environment", message, BREAKS)

    notes.add_if(spec.fixed_addresses, "networks", "static IPs are omitted: connect to the service by name", BREAKS)
    message = "no PROXY protocol header is sent, not even by probes: its program may wait for one"
    notes.add_if(spec.template.proxy_protocol, "x-swarmlet.proxy_protocol", message, BREAKS)
    notes.add_if(spec.balancing != Balancing(), "x-swarmlet.balance", "a client may get any pod")
    notes.add_if(spec.connections != ConnectionLimits(), "x-swarmlet.connections", "a Service has no limits", OPENS)
    notes.add_if(spec.port_names, "ports", "their names, and so those of their SRV records, differ in Kubernetes")


def _mentions(spec: ServiceSpec, pattern: str) -> bool:
    """Return whether a service's environment or command contains a host name."""
    texts = (*spec.template.environment.values(), *(spec.template.entrypoint or ()), *(spec.template.command or ()))
    return any(re.search(rf"(?<![\w-])({pattern})(?![\w.-])", text) for text in texts)


def _published(ports: Iterable[PublishedPort]) -> dict[tuple[int, str], int]:
    """Map each (published port, protocol) to its target. A port that swarmlet would choose gets a fixed number."""
    targets: dict[tuple[int, str], int] = {}
    for port in ports:
        first_choice = port.choice[0] if port.choice else port.target
        published = port.published or first_choice
        targets[published, port.protocol] = port.target
    return targets
