"""Derive the service specs of a stack's isolated copy, such as a test clone, from those of the original stack.

Every model is built with `copy_fields`, which takes the rewritten fields as arguments and keeps or drops the others
according to the table in `fields`.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from swarmlet.model.clones import Clone, CloneAllowance, Restrictions
from swarmlet.model.databases import identify_image, looks_like_database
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

ALLOWED_CAPABILITIES = DEFAULT_CAPABILITIES | {"IPC_LOCK", "SYS_NICE", "SYS_RESOURCE"}
"""The added capabilities that a copy may keep."""
OOM_SCORE_ADJ = 1000
CPU_SHARES_MAX = 256
"""With this and `OOM_SCORE_ADJ`, a copy yields to production when a node runs short of CPU or memory."""
DATABASE_FILE_PATTERN = re.compile(r"\.(db|sqlite)$")
WEB_PORTS = (80, 3000, 5000, 8000, 8080)
"""The usual ports of web servers, which are preferred when a copy needs a default route."""
ALLOWED_SYSTEM_PATHS = ("/etc/", "/usr/")
"""The host's system directories that a copy may mount. Other system paths expose sockets, devices or processes."""


class CopiedVolume(NamedTuple):
    """The copy's counterpart of one of the original's volumes. `service` and `target` are set if it is anonymous."""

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
    """Return the names of the services that a copy must run so that the `tested` services can start.

    If only databases are tested, their declared dependencies and pod members suffice. Any other service often uses a
    database without declaring it, so then all services but the jobs are selected.
    """
    specs = collect_specs(state, stack)
    pending = [name for name in specs if service_id(stack, name) in tested]
    database_kinds = (identify_image(specs[name].template.image) for name in pending)  # None for any other image
    if not all(database_kinds):
        pending = [name for name, spec in specs.items() if spec.job is None]

    # Add the dependencies and pod members of each selected service, transitively.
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
    """Derives the specs of a stack's copy from those of the original. The cluster state may come from a backup."""

    def __init__(
        self,
        state: ClusterState,
        stack: StackName,
        name: StackName,
        replicas: Collection[Replica] = (),
        clone: Clone | None = None,
    ) -> None:
        """Prepare the mapping of names from the original stack to the copy.

        Args:
            stack: The stack that the specs belong to. It equals `name` if they are being deployed to an existing clone.
            name: The name of the copy.
            replicas: The original's replicas whose data the copy gets, since it has only one replica of each service.
                A service that is not listed gets the data of its first replica.
            clone: The copy's record if it is a clone, which says what the clone is allowed beyond the default.
        """
        self._state = state
        self._source_stack = stack
        self._copy_name = name
        self._clone = clone
        # Compose files that are deployed to a clone may name its parent's volumes or networks, so map those too.
        self.names = CopyNames(name, [stack, clone.parent] if clone else [stack])
        self._allowances = clone.allowances if clone else ()
        self._has_routes = clone is not None and clone.has_routes
        self._domain = clone.domain if clone else ""
        # If several replicas of a service are given, the lowest slot comes last and so wins.
        descending_replicas = sorted(replicas, key=lambda replica: replica.slot, reverse=True)
        self._replicas = {replica.service: replica for replica in descending_replicas}

    def isolate(self, specs: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the copy's services, given the original's decrypted specs.

        Raises `AdmissionError`. The result has the access restrictions of `specs` and those in the clone's record. Its
        secrets have new names, under which the caller must still store their values.
        """
        return self.restrict(self.derive(specs))

    def derive(self, specs: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the copy's services with only the restrictions that `specs` declare. Raises `AdmissionError`."""
        originals, hosts = self._select_services_and_hosts(specs)
        copies = {name: self._isolate_service(spec, originals, hosts) for name, spec in originals.items()}
        own_restrictions = self._build_restrictions(specs, copies)
        return restrict_routes(self._copy_name, copies, own_restrictions)

    def restrict(self, copies: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the result of `derive` with the restrictions in the clone's record. Raises `AdmissionError`."""
        if self._clone is None:
            return dict(copies)
        return impose_restrictions(self._copy_name, copies, self._clone.restrictions)

    def record_restrictions(self, specs: Mapping[str, ServiceSpec]) -> Restrictions:
        """Return the access rules of a running stack, to be stored in its clone's record. Raises `AdmissionError`."""
        restrictions = self._build_restrictions(specs, self.derive(specs))
        _, hosts = self._select_services_and_hosts(specs)
        recorder = RouteRecorder(self._state, self._source_stack, self.names, hosts)
        # Other stacks may serve some paths of the original's hosts. The clone must deny those paths.
        foreign_routes = recorder.record_foreign_routes({route.host for route in restrictions.routes})
        return restrictions.model_copy(update={"routes": (*restrictions.routes, *foreign_routes)})

    def map_volumes(
        self, specs: Mapping[str, ServiceSpec], copies: Mapping[str, ServiceSpec]
    ) -> Iterator[tuple[str, CopiedVolume]]:
        """Yield the name of each volume that the original services mount, with its counterpart in the copy."""
        for name, spec in copies.items():
            original, replica = self._describe_original(specs[name])
            copied_service = Service(
                id=service_id(self._copy_name, name), stack=self._copy_name, spec=spec, revision=original.revision
            )
            for claim in claims_of(self._state, original, replica.slot, replica.node):
                if claim.is_anonymous:
                    target = claim.mount.target
                    # The copy has a single replica, which has slot 1 and is not tied to a node.
                    copy_claim = anonymous_claim(self._state, copied_service, target, slot=1, node=NO_NODE)
                    yield claim.name, CopiedVolume(copy_claim.name, copied_service.id, copy_claim.mount.target)
                elif claim.mount.kind is MountKind.VOLUME:
                    yield claim.name, CopiedVolume(self._rename_volume(claim.mount))

    def _select_services_and_hosts(
        self, specs: Mapping[str, ServiceSpec]
    ) -> tuple[dict[str, ServiceSpec], dict[str, str]]:
        """Return the services to copy, and a mapping from the original's ingress hosts to the copy's.

        Scheduled jobs are left out unless the clone allows them.
        """
        selected = {}
        for name, spec in specs.items():
            is_scheduled = spec.job is not None and spec.job.schedule != ""
            if CloneAllowance.SCHEDULES in self._allowances or not is_scheduled:
                selected[name] = spec
        if not self._has_routes:
            return selected, {}
        if self._domain and not any(spec.served_routes for spec in specs.values()):
            selected = _add_default_route(selected)
        return selected, self.names.map_hosts(selected.values(), self._domain)

    def _build_restrictions(self, specs: Mapping[str, ServiceSpec], copies: Mapping[str, ServiceSpec]) -> Restrictions:
        """Return the access rules of the original's services and routes, expressed in the copy's names."""
        originals, hosts = self._select_services_and_hosts(specs)
        services = {name: record_service(specs[name], copy) for name, copy in copies.items()}
        if not self._has_routes:
            return Restrictions(services=services)
        recorder = RouteRecorder(self._state, self._source_stack, self.names, hosts)
        # `specs` also has the services that are not copied. `originals` has the copied ones, with any default route.
        routes = recorder.record_routes({**specs, **originals}, copies.keys())
        return Restrictions(services=services, routes=tuple(routes))

    def _describe_original(self, spec: ServiceSpec) -> tuple[Service, Replica]:
        """Return the original `Service` for a spec, and the replica whose data the copy gets."""
        id_ = service_id(self._source_stack, spec.name)
        stored = self._state.services.get(id_)
        # A copy of a stopped service is stopped too, unless the specs come from a deploy to the clone itself.
        is_deploy_to_clone = self._source_stack == self._copy_name
        is_stopped = not is_deploy_to_clone and stored is not None and stored.value.is_stopped
        service = Service(id=id_, stack=self._source_stack, spec=spec, revision=NO_REVISION, is_stopped=is_stopped)
        if spec.mode is ServiceMode.GLOBAL:
            # The replicas of a global service have slot 0, and are identified by their node.
            nodes = [task.value.node for task in self._state.tasks_of(id_)]
            first_replica = Replica(id_, 0, min(nodes, default=NO_NODE))
        else:
            first_replica = Replica(id_, 1)
        return service, self._replicas.get(id_, first_replica)

    def _isolate_service(
        self, spec: ServiceSpec, originals: Mapping[str, ServiceSpec], hosts: Mapping[str, str]
    ) -> ServiceSpec:
        """Return the copy of one service. `originals` are all copied services, and `hosts` maps their ingress hosts."""
        original, replica = self._describe_original(spec)
        has_tasks = spec.mode is ServiceMode.GLOBAL or spec.replicas > 0
        is_running = has_tasks and not original.is_stopped

        # A clone joins the networks that its parent shares with other stacks only if its creator has allowed that.
        shared_networks = []
        if CloneAllowance.NETWORKS in self._allowances:
            shared_networks = [network for network in spec.networks if not self.names.is_own(network)]
        # The copy also gets a private version of every network. Its names are not resolvable in a shared network, so
        # its services need the private one to find each other.
        own_networks = {self.names.rename(network): aliases for network, aliases in spec.networks.items()}
        fixed_addresses = {self.names.rename(network): address for network, address in spec.fixed_addresses.items()}

        routes = []
        for route, policy in spec.served_routes:
            copied_route = self._isolate_route(route, policy, hosts)
            if copied_route is not None:
                routes.append(copied_route)

        # A copy has one replica, or none if the original does not run. A job always keeps one.
        replica_count = 1 if is_running or spec.job is not None else 0
        # With at most one replica, it needs no separate volume per replica, whatever mode the original has.
        volume_mode = None if spec.volume_mode is None else VolumeMode.SHARED
        return copy_fields(
            spec,
            template=self._isolate_template(original, replica, spec.template),
            replicas=replica_count,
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
            volume_mode=volume_mode,
            volume_options=self._isolate_volume_options(spec),
            priority=-PRIORITY_MAX if self._clone else 0,  # a clone gets the lowest priority, other copies the default
        )

    def _isolate_callers(
        self, callers: tuple[AllowedSource, ...] | None, originals: Mapping[str, ServiceSpec]
    ) -> tuple[AllowedSource, ...] | None:
        """Return the copy's `allow_from`. None sets no restriction, and a list that becomes empty allows no client."""
        if callers is None:
            return None

        # The networks that the copy's services are in, under the copy's names.
        joined_networks = set[str]()
        for spec in originals.values():
            networks = spec.networks or [default_network_name(self._source_stack)]
            joined_networks.update(map(self.names.rename, networks))

        copied_callers = []
        for caller in callers:
            # An entry names a service, an address range or a network. The original's services become the copy's.
            if not caller.network:
                copied_callers.append(
                    copy_fields(caller, service=self.names.rename_service(caller.service), network="")
                )
                continue
            # Allow the copy's version of the network only if the copy really has it. Otherwise another stack could
            # create a network of that name and gain access.
            copied_network = self.names.rename(caller.network)
            if copied_network in joined_networks:
                copied_callers.append(copy_fields(caller, service="", network=copied_network))
            # Clients in a network that is shared with other stacks stay allowed.
            if not self.names.is_own(caller.network):
                copied_callers.append(copy_fields(caller, service="", network=caller.network))
        return tuple(dict.fromkeys(copied_callers))

    def _isolate_placement(self, placement: Placement) -> Placement:
        """Return the placement rules with only those affinities that are required and refer to other stacks."""
        affinities = []
        for affinity in placement.affinities:
            if affinity.required and not self.names.is_own_service(affinity.service):
                affinities.append(copy_fields(affinity))
        return copy_fields(placement, affinities=tuple(affinities))

    def _isolate_volume_options(self, spec: ServiceSpec) -> dict[str, VolumeOptions]:
        """Return the size limits of the copy's volumes. All other volume settings, such as backups, are dropped."""
        # A volume with a size limit takes space in the btrfs pool. Only clones give that space back when production
        # runs short, so other copies get no limits.
        if self._clone is None:
            return {}
        options = {}
        for mount in spec.template.mounts:
            declared = spec.volume_options.get(mount.source)
            if declared is not None and declared.size_bytes:
                # `copy_fields` keeps only the size. Periodic snapshots would keep data that a sanitizer removes.
                options[self._rename_volume(mount)] = copy_fields(declared, keep_snapshots_s=0.0)
        return options

    def _isolate_route(self, route: HttpRoute, policy: HttpPolicy, hosts: Mapping[str, str]) -> HttpRoute | None:
        """Return a route under the copy's host name.

        Return None if the copy has no name for the route's host, or if the route redirects to a host outside the copy.
        """
        host = hosts.get(route.host)
        redirect = _rewrite_redirect(policy.redirect, hosts)
        if host is None or redirect is None:
            return None

        auth_services = []
        for auth in policy.forward_auth:
            auth_services.append(copy_fields(auth, service=self.names.rename_service(auth.service)))
        tls = None
        # The tasks have a certificate for the original's host, so the ingress must keep verifying that name.
        if policy.is_https:
            declared_tls = policy.backend_tls or BackendTls()
            tls = copy_fields(declared_tls, server_name=declared_tls.server_name or route.host)
        copied_policy = copy_fields(policy, forward_auth=tuple(auth_services), redirect=redirect, backend_tls=tls)
        return copy_fields(route, host=host, source_host=route.host, policy=copied_policy)

    def _isolate_template(self, original: Service, replica: Replica, template: TaskTemplate) -> TaskTemplate:
        """Return the copy's task template, with its own volumes and secrets, and without access to the host."""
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
            cap_add=tuple(name for name in template.cap_add if name in ALLOWED_CAPABILITIES),
            mounts=tuple(mounts),
            files=tuple(files),
            ports=tuple(copy_fields(port, published=None) for port in published),
            ingress_ports=template.ingress_ports if self._has_routes else (),
            exposed_ports=tuple(dict.fromkeys(exposed)),
            reservations=copy_fields(template.reservations),
        )

    def _isolate_options(self, original: Service, replica: Replica, options: ContainerOptions) -> ContainerOptions:
        """Return the copy's container options: the replica's host name, no host network, and a low priority."""
        hostname = SLOT_PLACEHOLDER.sub(str(replica.slot), options.hostname)
        # The copy runs as replica 1, but may have another replica's data. It needs that replica's host name, because
        # programs like RabbitMQ find their data by it.
        if replica.slot != 1 and not hostname:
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
        """Return a mount that shares nothing writable with the original, or None if the copy must omit the mount.

        `is_data` says whether the cluster manages the original's mount as a volume.
        """
        if mount.kind is MountKind.TMPFS or not mount.source:
            return _copy_mount(mount, mount.kind, mount.source)
        if mount.kind is MountKind.VOLUME:
            # A seed is the volume's initial files. It is stored like a secret, and so is renamed like one.
            seed = self.names.rename_secret(mount.seed) if mount.seed else ""
            return _copy_mount(mount, MountKind.VOLUME, self._rename_volume(mount), seed)

        # The remaining mounts are host paths. Harmless system paths and single files stay mounted, but read-only.
        if DATABASE_FILE_PATTERN.search(mount.source) and mount.is_writable_host_path:
            return None  # the copy would read production's live data
        if mount.is_system_path:
            stays_mounted = mount.source.startswith(ALLOWED_SYSTEM_PATHS) and not mount.source.endswith(".sock")
        else:
            stays_mounted = FILE_NAME_PATTERN.search(mount.source) is not None
        if stays_mounted:
            return _copy_mount(mount, MountKind.BIND, mount.source)

        # Any other host path is replaced by a new volume of the copy. System paths are omitted instead, and so are
        # read-only directories that hold none of the stack's data. Such a directory cannot stay mounted: it may contain
        # the socket of a database on the host, which works even through a read-only mount.
        source = f"{self._copy_name}_host-{path_label(mount.source)}"
        holds_data = is_data or source in self._state.volumes  # the copy may have a volume for this path already
        is_read_only_without_data = mount.read_only and not holds_data
        if mount.is_system_path or is_read_only_without_data:
            return None
        return _copy_mount(mount, MountKind.VOLUME, source)

    def _rename_volume(self, mount: Mount) -> str:
        """Return the copy's name for a mount's volume. The copy's only replica has slot 1."""
        return self.names.rename(SLOT_PLACEHOLDER.sub("1", mount.source))


def _copy_mount(mount: Mount, kind: MountKind, source: str, seed: str = "") -> Mount:
    """Return a mount with another kind and source. A host path always becomes read-only."""
    is_host_path = kind is MountKind.BIND
    return copy_fields(
        mount,
        kind=kind,
        source=source,
        seed=seed,
        read_only=mount.read_only or is_host_path,
        propagation=mount.propagation if is_host_path else "",
        create_source=mount.create_source if is_host_path else True,  # other kinds get the default
    )


def _rewrite_redirect(redirect: str, hosts: Mapping[str, str]) -> str | None:
    """Return a redirect's URL under the copy's host name, or None if it leads out of the copy."""
    url = urlsplit(redirect)
    if not url.netloc:
        return redirect
    if url.netloc not in hosts:
        return None
    return url._replace(netloc=hosts[url.netloc]).geturl()


def _add_default_route(specs: dict[str, ServiceSpec]) -> dict[str, ServiceSpec]:
    """Return the specs of a stack without ingress routes, with one route to its most likely web port.

    A copy publishes no ports, so it could not be reached otherwise. The service's `allow_from` applies to that route as
    it does to the published port.
    """
    candidates = []
    for name, spec in specs.items():
        if not looks_like_database(spec):
            for port in list_public_ports(spec):
                is_unusual_port = port not in WEB_PORTS
                candidates.append((is_unusual_port, name, port))
    if not candidates:
        return specs
    # Prefer a usual web port, and break ties by service name and port number.
    _, name, port = min(candidates)
    template = specs[name].template.model_copy(update={"ingress_ports": (port,)})
    route = HttpRoute(port=port, policy=HttpPolicy())
    return specs | {name: specs[name].model_copy(update={"ingress": (route,), "template": template})}
