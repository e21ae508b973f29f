"""Export a service's DNS names and published ports as Kubernetes Services.

As in Compose, a service's name must be reachable on every port, which requires a headless Service. Only if the service
has `expose` are its declared ports assumed to be complete, so that it can get a Service with a stable IP.
"""

import re
from collections.abc import Iterable, Mapping, Sequence

from swarmlet.features.kubernetes.core.document import BREAKS, LOSES_PROTECTION, Document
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
            if alias and "{{" not in alias:  # a name with a placeholder is only known once a task exists
                owners.setdefault(alias.lower(), set()).add(service)
    return owners


def build_name_services(member: PodMember, stack: Sequence[PodMember], *, is_stateful: bool) -> list[Document]:
    """Build a Service for a service's name and for each of its aliases."""
    spec = member.spec
    names = member.names
    notes = member.notes

    # A clustered application, such as a replicated database, addresses its individual pods through DNS.
    is_clustered = is_stateful or spec.has_dns_round_robin or _mentions_host(spec, re.escape(f"tasks.{spec.name}"))
    has_one_replica = spec.replicas <= 1 and spec.autoscale is None and spec.mode is ServiceMode.REPLICATED
    # The members of a clustered application become ready only after they have found each other, so DNS must list
    # unready pods. Such members are either the replicas of one service, or separate services with one replica each.
    includes_unready = is_clustered or has_one_replica
    if spec.template.health_check or spec.template.readiness:
        unready_message = (
            "its name also leads to pods that are not ready, so that the members of a cluster find each other"
        )
        ready_only_message = (
            "its name leads only to ready pods: if they need each other to start, set `endpoint_mode: dnsrr`"
        )
        notes.add("healthcheck", unready_message if includes_unready else ready_only_message)

    # A Service with a cluster IP forwards only the ports it lists, so it is used only if `expose` declares them.
    is_headless = is_clustered or not spec.template.exposed_ports
    headless_message = (
        "its name resolves to pod IPs, which clients such as nginx cache: `expose` all its ports for a stable IP"
    )
    expose_message = headless_message if is_headless else "its name serves only the declared ports"
    # A clustered service gets no note, because it is headless whatever `expose` says.
    notes.add_if(not is_clustered, "expose", expose_message)

    service_names = [names.name, *_select_aliases(member, stack)]
    ports = {(port, protocol): port for port, protocol in list_declared_ports(spec)}
    settings = {"clusterIP": "None" if is_headless else None, "publishNotReadyAddresses": includes_unready or None}
    return [build_service(names, service_name, ports, **settings) for service_name in service_names]


def _select_aliases(member: PodMember, stack: Sequence[PodMember]) -> list[str]:
    """Return the aliases of a service that can name a Service, and add notes about the others."""
    own_names = (member.spec.name.lower(), member.names.name)
    taken = {other.names.name for other in stack}
    owners_by_alias = collect_aliases([other.spec for other in stack])
    aliases = []
    for alias, owners in owners_by_alias.items():
        if member.spec.name not in owners or alias in own_names:
            continue
        # The alias becomes a Service's name, so it must be a DNS label that refers to this service alone.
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

    # Separate the ports that are bound to one host address, and group the others by the clients that may use them.
    single_address_ports = []
    ports_by_allowed_ranges: dict[tuple[str, ...], list[PublishedPort]] = {}
    for port in spec.template.ports:
        if port.host_address not in ALL_INTERFACES:
            single_address_ports.append(port)
            continue
        ranges = _list_allowed_ranges(spec, port)
        is_open_to_all = spec.allow_from is None
        if ranges or is_open_to_all:
            ports_by_allowed_ranges.setdefault(ranges, []).append(port)
        else:
            notes.add("ports", f"{port.target} is not published, since allow_from admits no external address")

    documents = []
    for index, (ranges, ports) in enumerate(ports_by_allowed_ranges.items()):
        # `Local` preserves the client's address, so that the NetworkPolicy can also restrict access through node ports.
        source_restriction = (
            {"loadBalancerSourceRanges": list(ranges), "externalTrafficPolicy": "Local"} if ranges else {}
        )
        name = names.name_with_suffix(f"published-{index + 1}" if index else "published")
        documents.append(
            build_service(names, name, _map_published_ports(ports), type="LoadBalancer", **source_restriction)
        )

    if single_address_ports:
        documents.append(
            build_service(
                names, names.name_with_suffix("private"), _map_published_ports(single_address_ports), type="ClusterIP"
            )
        )
        listen_addresses = ", ".join(
            str(Address(port.host_address, port.published or 0)) for port in single_address_ports
        )
        notes.add(
            "ports", f"{listen_addresses}: a Service cannot bind to one node address: use kubectl port-forward", BREAKS
        )
    return documents


def _list_allowed_ranges(spec: ServiceSpec, port: PublishedPort) -> tuple[str, ...]:
    """Return the address ranges that `allow_from` admits to a port."""
    ranges = set()
    for source in spec.allow_from or ():
        if source.addresses and (not source.ports or port.target in source.ports):
            ranges.add(source.addresses)
    return tuple(sorted(ranges))


def build_service(
    names: KubernetesNames, name: str, ports: Mapping[tuple[int, str], int], **extra_fields: object
) -> Document:
    """Build a Service manifest. `ports` maps (port, protocol) to the target port."""
    service_ports = []
    for (port, protocol), target in sorted(ports.items()):
        entry = {"name": f"port-{port}", "port": port, "targetPort": target}
        if protocol != "tcp":
            entry["name"] = f"port-{port}-{protocol}"
            entry["protocol"] = protocol.upper()
        service_ports.append(entry)
    return names.build_manifest("v1 Service", name, **extra_fields, selector=names.pod_selector(), ports=service_ports)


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

    # Look for names that resolve only in swarmlet: `tasks.db`, `2.db`, `db.shop.swarmlet.internal`, `shop-db-2`, and
    # the address of Docker's embedded DNS server.
    any_service = f"({'|'.join(map(re.escape, names.pods))})"
    swarmlet_dns_patterns = (
        rf"(tasks|\d+)\.{any_service}",
        rf"{any_service}\.{names.stack}\.swarmlet\.internal",
        rf"{names.stack}-{any_service}-\d+",
        r"127\.0\.0\.11",
    )
    message = "it uses DNS names of swarmlet, such as tasks.db or 2.db: write db or db-2.db"
    notes.add_if(_mentions_host(spec, "|".join(swarmlet_dns_patterns)), "environment", message, BREAKS)

    notes.add_if(spec.fixed_addresses, "networks", "static IPs are omitted: connect to the service by name", BREAKS)
    message = "no PROXY protocol header is sent, not even by probes: its program may wait for one"
    notes.add_if(spec.template.proxy_protocol, "x-swarmlet.proxy_protocol", message, BREAKS)
    notes.add_if(spec.balancing != Balancing(), "x-swarmlet.balance", "a client may get any pod")
    notes.add_if(
        spec.connections != ConnectionLimits(), "x-swarmlet.connections", "a Service has no limits", LOSES_PROTECTION
    )
    message = "a port with 'mode: host' is published by a Service, and so not only on the nodes of its pods"
    notes.add_if(spec.host_mode_ports, "ports", message, LOSES_PROTECTION)
    notes.add_if(spec.port_names, "ports", "their names, and so those of their SRV records, differ in Kubernetes")


def _mentions_host(spec: ServiceSpec, pattern: str) -> bool:
    """Return whether a service's environment or command contains a whole host name that matches `pattern`."""
    values = (*spec.template.environment.values(), *(spec.template.entrypoint or ()), *(spec.template.command or ()))
    return any(re.search(rf"(?<![\w-])({pattern})(?![\w.-])", value) for value in values)


def _map_published_ports(ports: Iterable[PublishedPort]) -> dict[tuple[int, str], int]:
    """Map each (published port, protocol) to its container port.

    If swarmlet would choose the published port, use the start of the allowed range, or else the container port.
    """
    targets: dict[tuple[int, str], int] = {}
    for port in ports:
        allowed_range = port.choice
        fallback_port = allowed_range[0] if allowed_range else port.target
        published = port.published or fallback_port
        targets[published, port.protocol] = port.target
    return targets
