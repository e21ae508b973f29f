"""Derive the services of a copy from those of its original, through the table in `fields`."""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from swarmlet.model.clones import Clone, CloneAllowance, Restrictions
from swarmlet.model.databases import identify_image, owns_file_format
from swarmlet.model.host_names import replica_host_name
from swarmlet.model.ids import NO_NODE, ServiceId, StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.revisions import NO_REVISION
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.container import DEFAULT_CAPABILITIES, ContainerOptions, NetworkMode
from swarmlet.model.service.ingress import BackendTls, HttpPolicy, HttpRoute
from swarmlet.model.service.placement import PRIORITY_MAX, Placement
from swarmlet.model.spec import (
    FILE_NAME_PATTERN,
    ExposedPort,
    Mount,
    MountKind,
    ServiceMode,
    ServiceSpec,
    TaskTemplate,
    VolumeMode,
    default_network_name,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER, Replica, anonymous_claim, claims_of, path_label
from swarmlet.model.volumes import VolumeOptions
from swarmlet.workloads.stack_isolation.fields import copy_fields
from swarmlet.workloads.stack_isolation.names import CopyNames
from swarmlet.workloads.stack_isolation.restrictions import (
    RouteRecorder,
    impose_restrictions,
    list_public_ports,
    record_service,
)
from swarmlet.workloads.stack_isolation.route_restrictions import restrict_routes

KEPT_CAPABILITIES = DEFAULT_CAPABILITIES | {"IPC_LOCK", "SYS_NICE", "SYS_RESOURCE"}
OOM_SCORE_ADJ = 1000
CPU_SHARES_MAX = 256
"""With these two, the copy gives way to production if a node runs short."""
DATABASE_FILE_PATTERN = re.compile(r"\.(db|sqlite)$")
WEB_PORTS = (80, 3000, 5000, 8000, 8080)
KEPT_SYSTEM_PATHS = ("/etc/", "/usr/")
"""The others lead to sockets, devices and the host's processes."""


class CopiedVolume(NamedTuple):
    """The volume of a copy that stands for one of the original. The last two fields are set for an anonymous one."""

    name: str
    service: ServiceId = ServiceId("")
    target: str = ""


def collect_specs(state: ClusterState, stack: StackName) -> dict[str, ServiceSpec]:
    """Return the stored specs of a stack's services, sorted by name."""
    ids = sorted(id_ for id_, stored in state.services.items() if stored.value.stack == stack)
    specs = {}
    for id_ in ids:
        spec = state.services[id_].value.spec
        specs[spec.name] = spec
    return specs


def select_services(state: ClusterState, stack: StackName, tested: Collection[ServiceId]) -> set[str]:
    """Return the names of the services that must run for some to start.

    A database needs only what it declares. Other services often use a database without declaring it.
    """
    specs = collect_specs(state, stack)
    pending = [name for name in specs if service_id(stack, name) in tested]
    are_all_databases = all(identify_image(specs[name].template.image) for name in pending)
    if not are_all_databases:
        pending = [name for name, spec in specs.items() if spec.job is None]
    selected: set[str] = set()
    while pending:
        name = pending.pop()
        if name in selected or name not in specs:
            continue
        selected.add(name)
        pending += specs[name].depends_on
        if pod := specs[name].template.pod:
            pending += [other for other in specs if specs[other].template.pod == pod]
    return selected


class Isolation:
    """The mapping from a stack in a cluster state, which may be a saved one, to its copy."""

    def __init__(
        self,
        state: ClusterState,
        stack: StackName,
        name: StackName,
        replicas: Collection[Replica] = (),
        clone: Clone | None = None,
    ) -> None:
        """`replicas` says which replica of a service the copy stands for, if not the first.

        `stack` equals `name` for specs that are deployed to an existing clone.
        """
        self._state = state
        self._stack = stack
        self._name = name
        self._clone = clone
        # The files that are deployed to a clone may spell out a name of its parent.
        self.names = CopyNames(name, [stack, clone.parent] if clone else [stack])
        self._allowances = clone.allowances if clone else ()
        self._has_routes = clone is not None and clone.has_routes
        self._domain = clone.domain if clone else ""
        lowest_last = sorted(replicas, key=lambda replica: replica.slot, reverse=True)
        self._replicas = {replica.service: replica for replica in lowest_last}

    def isolate(self, specs: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the copies of decrypted services. Their secrets have new names, and still need their values.

        The copies have the restrictions of `specs`, and those in the clone's record. Raises `AdmissionError`.
        """
        return self.restrict(self.derive(specs))

    def derive(self, specs: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the copies of services with their own restrictions alone. Raises `AdmissionError`."""
        originals, hosts = self._select(specs)
        copies = {name: self._isolate_service(spec, originals, hosts) for name, spec in originals.items()}
        own_restrictions = self._record(specs, copies)
        return restrict_routes(self._name, copies, own_restrictions)

    def restrict(self, copies: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the result of `derive` with the restrictions in the clone's record. Raises `AdmissionError`."""
        if self._clone is None:
            return dict(copies)
        return impose_restrictions(self._name, copies, self._clone.restrictions)

    def record_restrictions(self, specs: Mapping[str, ServiceSpec]) -> Restrictions:
        """Return what a running stack refuses, for its clone's record. Raises `AdmissionError`."""
        restrictions = self._record(specs, self.derive(specs))
        _, hosts = self._select(specs)
        recorder = RouteRecorder(self._state, self._stack, self.names, hosts)
        foreign_routes = recorder.record_foreign_routes({route.host for route in restrictions.routes})
        return restrictions.model_copy(update={"routes": (*restrictions.routes, *foreign_routes)})

    def map_volumes(
        self, specs: Mapping[str, ServiceSpec], copies: Mapping[str, ServiceSpec]
    ) -> Iterator[tuple[str, CopiedVolume]]:
        """Yield the name of each volume that the originals of the services mount, with its counterpart."""
        for name, spec in copies.items():
            original, replica = self._original(specs[name])
            copy = Service(id=service_id(self._name, name), stack=self._name, spec=spec, revision=original.revision)
            for claim in claims_of(self._state, original, replica.slot, replica.node):
                if claim.is_anonymous:
                    own = anonymous_claim(self._state, copy, claim.mount.target, 1, NO_NODE)
                    yield claim.name, CopiedVolume(own.name, copy.id, own.mount.target)
                elif claim.mount.kind is MountKind.VOLUME:
                    yield claim.name, CopiedVolume(self._rename_volume(claim.mount))

    def _select(self, specs: Mapping[str, ServiceSpec]) -> tuple[dict[str, ServiceSpec], dict[str, str]]:
        """Return the services to copy, and the copy's name for each of their hosts that it serves."""
        selected = {}
        for name, spec in specs.items():
            is_scheduled = spec.job is not None and spec.job.schedule != ""
            if CloneAllowance.SCHEDULES in self._allowances or not is_scheduled:
                selected[name] = spec
        if not self._has_routes:
            return selected, {}
        if self._domain and not any(spec.served_routes for spec in specs.values()):
            selected = _route_published_port(selected)
        return selected, self.names.map_hosts(selected.values(), self._domain)

    def _record(self, specs: Mapping[str, ServiceSpec], copies: Mapping[str, ServiceSpec]) -> Restrictions:
        originals, hosts = self._select(specs)
        services = {name: record_service(specs[name], copy) for name, copy in copies.items()}
        if not self._has_routes:
            return Restrictions(services=services)
        recorder = RouteRecorder(self._state, self._stack, self.names, hosts)
        routes = recorder.record_routes({**specs, **originals}, copies.keys())
        return Restrictions(services=services, routes=tuple(routes))

    def _original(self, spec: ServiceSpec) -> tuple[Service, Replica]:
        id_ = service_id(self._stack, spec.name)
        stored = self._state.services.get(id_)
        is_stopped = self._stack != self._name and stored is not None and stored.value.is_stopped
        service = Service(id=id_, stack=self._stack, spec=spec, revision=NO_REVISION, is_stopped=is_stopped)
        first = Replica(id_, 1)
        if spec.mode is ServiceMode.GLOBAL:
            nodes = [task.value.node for task in self._state.tasks_of(id_)]
            first = Replica(id_, 0, min(nodes, default=NO_NODE))
        return service, self._replicas.get(id_, first)

    def _isolate_service(
        self, spec: ServiceSpec, originals: Mapping[str, ServiceSpec], hosts: Mapping[str, str]
    ) -> ServiceSpec:
        original, replica = self._original(spec)
        has_tasks = spec.mode is ServiceMode.GLOBAL or spec.replicas > 0
        is_running = has_tasks and not original.is_stopped

        shared_networks = []
        if CloneAllowance.NETWORKS in self._allowances:
            shared_networks = [network for network in spec.networks if not self.names.is_own(network)]
        # Its services still need each other's aliases, which are not listed in a shared network.
        own_networks = {self.names.rename(network): aliases for network, aliases in spec.networks.items()}
        fixed_addresses = {self.names.rename(network): address for network, address in spec.fixed_addresses.items()}

        routes = []
        for route, policy in spec.served_routes:
            copied_route = self._isolate_route(route, policy, hosts)
            if copied_route is not None:
                routes.append(copied_route)

        return copy_fields(
            spec,
            template=self._isolate_template(original, replica, spec.template),
            replicas=int(is_running or spec.job is not None),
            depends_on={name: condition for name, condition in spec.depends_on.items() if name in originals},
            optional_dependencies=tuple(name for name in spec.optional_dependencies if name in originals),
            links={alias: name for alias, name in spec.links.items() if name in originals},
            networks={**dict.fromkeys(shared_networks, ()), **own_networks},
            unlisted_networks=tuple(shared_networks),
            fixed_addresses=fixed_addresses,
            isolated=spec.isolated or CloneAllowance.OUTBOUND not in self._allowances,
            allow_from=self._isolate_callers(spec.allow_from, originals),
            ingress=tuple(routes),
            placement=self._isolate_placement(spec.placement),
            volume_mode=spec.volume_mode and VolumeMode.SHARED,
            volume_options=self._isolate_volume_options(spec),
            priority=-PRIORITY_MAX if self._clone else 0,
        )

    def _isolate_callers(
        self, callers: tuple[AllowedSource, ...] | None, originals: Mapping[str, ServiceSpec]
    ) -> tuple[AllowedSource, ...] | None:
        """Return the copy's `allow_from`. A list that becomes empty allows no client, unlike None."""
        if callers is None:
            return None
        joined_networks = set[str]()
        for spec in originals.values():
            networks = spec.networks or [default_network_name(self._stack)]
            joined_networks.update(map(self.names.rename, networks))
        copies = []
        for caller in callers:
            if not caller.network:
                copies.append(copy_fields(caller, service=self.names.rename_service(caller.service), network=""))
                continue
            # Another stack could take the name of a network that the copy does not join.
            counterpart = self.names.rename(caller.network)
            if counterpart in joined_networks:
                copies.append(copy_fields(caller, service="", network=counterpart))
            if not self.names.is_own(caller.network):
                copies.append(copy_fields(caller, service="", network=caller.network))
        return tuple(dict.fromkeys(copies))

    def _isolate_placement(self, placement: Placement) -> Placement:
        affinities = []
        for affinity in placement.affinities:
            if affinity.required and not self.names.is_own_service(affinity.service):
                affinities.append(copy_fields(affinity))
        return copy_fields(placement, affinities=tuple(affinities))

    def _isolate_volume_options(self, spec: ServiceSpec) -> dict[str, VolumeOptions]:
        # A size limit needs the btrfs pool, which only a clone gives back when production runs short of space.
        if self._clone is None:
            return {}
        options = {}
        for mount in spec.template.mounts:
            declared = spec.volume_options.get(mount.source)
            if declared is not None and declared.size_bytes:
                options[self._rename_volume(mount)] = copy_fields(declared, keep_snapshots_s=0.0)
        return options

    def _isolate_route(self, route: HttpRoute, policy: HttpPolicy, hosts: Mapping[str, str]) -> HttpRoute | None:
        """Return a route under the copy's host name, or None if there is none or it would lead out of the copy."""
        host = hosts.get(route.host)
        redirect = _move_redirect(policy.redirect, hosts)
        if host is None or redirect is None:
            return None

        approvers = []
        for auth in policy.forward_auth:
            approvers.append(copy_fields(auth, service=self.names.rename_service(auth.service)))
        tls = None
        if policy.is_https:
            declared = policy.backend_tls or BackendTls()
            tls = copy_fields(declared, server_name=declared.server_name or route.host)
        copied_policy = copy_fields(policy, forward_auth=tuple(approvers), redirect=redirect, backend_tls=tls)
        return copy_fields(route, host=host, source_host=route.host, policy=copied_policy)

    def _isolate_template(self, original: Service, replica: Replica, template: TaskTemplate) -> TaskTemplate:
        data_mounts = [claim.mount for claim in claims_of(self._state, original, replica.slot, replica.node)]
        mounts = []
        for mount in template.mounts:
            copied_mount = self._isolate_mount(mount, is_data=mount in data_mounts)
            if copied_mount is not None:
                mounts.append(copied_mount)
        files = [copy_fields(file, source=self.names.rename_secret(file.source)) for file in template.files]

        # Published and ingress ports stay exposed, even where the copy does not publish or route them.
        exposed = []
        for port in template.ports:
            exposed.append(ExposedPort(target=port.target, protocol=port.protocol))
        for target in template.ingress_ports:
            exposed.append(ExposedPort(target=target))
        exposed += map(copy_fields, template.exposed_ports)

        published = template.published_ports if CloneAllowance.PORTS in self._allowances else ()
        return copy_fields(
            template,
            options=self._isolate_options(original, replica, template.options),
            cap_add=tuple(name for name in template.cap_add if name in KEPT_CAPABILITIES),
            mounts=tuple(mounts),
            files=tuple(files),
            ports=tuple(copy_fields(port, published=None) for port in published),
            ingress_ports=template.ingress_ports if self._has_routes else (),
            exposed_ports=tuple(dict.fromkeys(exposed)),
            reservations=copy_fields(template.reservations),
        )

    def _isolate_options(self, original: Service, replica: Replica, options: ContainerOptions) -> ContainerOptions:
        hostname = SLOT_PLACEHOLDER.sub(str(replica.slot), options.hostname)
        if replica.slot != 1 and not hostname:  # RabbitMQ finds its data by it
            node = self._state.nodes.get(replica.node)
            hostname = replica_host_name(original.spec.name, replica.slot, node.value.name if node else replica.node)
        return copy_fields(
            options,
            hostname=hostname,
            network=NetworkMode.BRIDGE if options.network is NetworkMode.HOST else options.network,
            cpu_shares=min(options.cpu_shares or CPU_SHARES_MAX, CPU_SHARES_MAX),
            oom_score_adj=OOM_SCORE_ADJ,
        )

    def _isolate_mount(self, mount: Mount, *, is_data: bool) -> Mount | None:
        """Return a mount that shares nothing writable with the original, or None if there is no such thing."""
        if mount.kind is MountKind.TMPFS or not mount.source:
            return _copy_mount(mount, mount.kind, mount.source)
        if mount.kind is MountKind.VOLUME:
            seed = mount.seed and self.names.rename_secret(mount.seed)
            return _copy_mount(mount, MountKind.VOLUME, self._rename_volume(mount), seed)

        # The rest are host paths. One that stays mounted becomes read-only.
        if DATABASE_FILE_PATTERN.search(mount.source) and mount.is_writable_host_path:
            return None  # the copy would read production's live data
        if mount.is_system_path:
            stays_mounted = mount.source.startswith(KEPT_SYSTEM_PATHS) and not mount.source.endswith(".sock")
        else:
            stays_mounted = FILE_NAME_PATTERN.search(mount.source) is not None
        if stays_mounted:
            return _copy_mount(mount, MountKind.BIND, mount.source)

        # Any other is left out, or becomes a volume of the copy.
        source = f"{self._name}_host-{path_label(mount.source)}"
        if mount.is_system_path or (mount.read_only and not is_data and source not in self._state.volumes):
            return None  # it may hold the socket of a database on the host, which works through a read-only mount
        return _copy_mount(mount, MountKind.VOLUME, source)

    def _rename_volume(self, mount: Mount) -> str:
        return self.names.rename(SLOT_PLACEHOLDER.sub("1", mount.source))


def _copy_mount(mount: Mount, kind: MountKind, source: str, seed: str = "") -> Mount:
    is_host_path = kind is MountKind.BIND
    return copy_fields(
        mount,
        kind=kind,
        source=source,
        seed=seed,
        read_only=mount.read_only or is_host_path,
        propagation=mount.propagation if is_host_path else "",
        create_source=mount.create_source or not is_host_path,
    )


def _move_redirect(redirect: str, hosts: Mapping[str, str]) -> str | None:
    """Return a redirect's URL under the copy's host name, or None if it leads out of the copy."""
    url = urlsplit(redirect)
    if not url.netloc:
        return redirect
    if url.netloc not in hosts:
        return None
    return url._replace(netloc=hosts[url.netloc]).geturl()


def _route_published_port(specs: dict[str, ServiceSpec]) -> dict[str, ServiceSpec]:
    """Give a stack without routes one to its public web port, since a copy publishes no ports.

    The service's `allow_from` applies to that route as it does to the port.
    """
    candidates = []
    for name, spec in specs.items():
        if not owns_file_format(spec):
            for port in list_public_ports(spec):
                is_unusual_port = port not in WEB_PORTS
                candidates.append((is_unusual_port, name, port))
    if not candidates:
        return specs
    _, name, port = min(candidates)
    template = specs[name].template.model_copy(update={"ingress_ports": (port,)})
    route = HttpRoute(port=port, policy=HttpPolicy())
    return specs | {name: specs[name].model_copy(update={"ingress": (route,), "template": template})}
