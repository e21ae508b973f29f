"""What users declare: a stack of services, as read from a Compose file.

Everything that decides how one task runs is in `TaskTemplate`; how many of them and where is in
`ServiceSpec`. So a change of `replicas` starts or stops tasks, and only a change of the template replaces
them. Times are seconds, sizes are bytes.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Annotated, Any, Literal

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer

from swarmlet.model.frozen import Frozen, encode
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN, RevisionHash
from swarmlet.model.service.autoscale import Autoscale
from swarmlet.model.service.balancing import Balancing, ConnectionLimits
from swarmlet.model.service.callers import Caller
from swarmlet.model.service.container import ContainerOptions, FileMount, NetworkMode, PullPolicy
from swarmlet.model.service.container import Mode as FileMode
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, Port
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.service.placement import PRIORITY_MAX, Placement
from swarmlet.model.service.rollout import RolloutPolicy

Name = Annotated[str, Field(pattern=NAME_PATTERN)]
ServiceName = Annotated[str, Field(pattern=SERVICE_NAME_PATTERN)]

IPV4_PATTERN = r"^([0-9]{1,3}\.){3}[0-9]{1,3}$"
REPLICAS_MAX = 10_000
"""More than the largest cluster we aim at can run; a typing error above it is refused, not scheduled."""


class Mode(StrEnum):
    REPLICATED = "replicated"
    GLOBAL = "global"


WILDCARDS = frozenset({"0.0.0.0", "::"})
"""All addresses of a node, of one family."""


class PublishedPort(Frozen):
    """`published` listens on every node and leads to `target` in a healthy task."""

    target: Port
    published: Port | None
    """None: any free one. Admission picks it, and keeps it for the service's life, so that no stored service has one
    without a number."""
    host_address: str = ""
    """The local address to listen on; empty means the node's proxy address."""
    protocol: Literal["tcp", "udp"] = "tcp"
    choice: tuple[Port, Port] | None = None
    """First and last of the ports that a free one may be picked from; None: the cluster's own range. It goes when
    `published` is picked."""

    def clashes_with(self, other: "PublishedPort") -> bool:
        """Whether the two can't both listen on one node."""
        if self.published is None or (self.published, self.protocol) != (other.published, other.protocol):
            return False
        one, two = self.host_address, other.host_address
        if one == two or not one or not two:
            return True
        return (":" in one) == (":" in two) and not WILDCARDS.isdisjoint((one, two))


class ExposedPort(Frozen):
    """A port from Compose's `expose`. Rootless containers and plain processes are reachable only at declared ports."""

    target: Port
    protocol: Literal["tcp", "udp"] = "tcp"


class MountKind(StrEnum):
    BIND = "bind"
    VOLUME = "volume"
    TMPFS = "tmpfs"


NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "9p"})
"""What is on one of these is the same on every node."""


OF_SYSTEM = re.compile(
    r"/(dev|proc|sys)(/|$)|/(var/)?run(/(?!media/)|$)|/usr(/(?!local/)|$)|.*\.sock$"
    r"|/etc/(group|hostname|hosts|localtime|machine-id|os-release|passwd|resolv\.conf|ssl|timezone)(/|$)"
)
"""Paths of a host by which programs know it, or speak to others there; they keep no data."""
OF_FILE = re.compile(
    r"\.(cer|cfg|cnf|conf|crt|css|csv|db|env|gz|hcl|html?|htpasswd|ini|jar|js(on)?|key|log|lua|md|pem|php|properties"
    r"|py|rules|sh|sql(ite)?|te?mpl(ate)?|toml|txt|vcl|war|xml|ya?ml|zip)$|(^|/)[A-Z][a-z]*file$"
)
"""What files are called that people mount alone. Directories have dots in their names, too (`example.com`)."""


class Mount(Frozen):
    kind: MountKind
    target: str
    source: str = ""
    """A host path (bind) or the volume's full name on its node (volume); empty for tmpfs and anonymous volumes."""
    read_only: bool = False
    size_bytes: int = 0
    """tmpfs only; 0 leaves the size to the kernel."""
    mode: FileMode = 0
    """tmpfs only; 0 leaves it to the engine."""
    options: tuple[str, ...] = ()
    """tmpfs only, as mount(8) has them: `noexec`, `uid=1000` …"""
    driver_options: dict[str, str] = Field(default_factory=dict)
    """volume only: what its node mounts there (`type`, `device`, `o` of mount(8)); empty: a folder of the engine's."""

    @property
    def keeps_data(self) -> bool:
        """Whether later tasks need files that exist only on this task's node.

        True for named and anonymous volumes and for writable host paths. False for tmpfs, for volumes on a network
        file system, for read-only host paths, and for system paths such as sockets and devices.
        """
        if self.kind is MountKind.VOLUME:
            return not self.is_shared and self.driver_options.get("type") != "tmpfs"
        return self.is_written_path

    @property
    def is_shared(self) -> bool:
        """All nodes have the same files there."""
        return self.driver_options.get("type") in NETWORK_FILE_SYSTEMS

    def keeps_writes_of(self, replicas: int) -> bool:
        """Whether an old task and its successor would write to the same files, as no others of the service do."""
        if self.read_only or self.kind is MountKind.TMPFS or (self.is_shared and replicas > 1):
            return False
        return not self._is_of_system

    @property
    def is_written_path(self) -> bool:
        """Of its node, where tasks may leave something for those that come after."""
        return self.kind is MountKind.BIND and self.keeps_writes_of(1)

    @property
    def may_be_made(self) -> bool:
        """Whether its source can be an empty directory: not where a program looks for a file, or for its host."""
        is_file = OF_FILE.search(self.source) or OF_FILE.search(self.target)
        return self.kind is MountKind.BIND and self.create_source and not (is_file or self._is_of_system)

    @property
    def _is_of_system(self) -> bool:
        return self.kind is MountKind.BIND and OF_SYSTEM.match(self.source) is not None

    propagation: str = ""
    """bind only: `rprivate`, `shared` …; empty is the engine's own."""
    create_source: bool = True
    """bind only: where its source is missing, it is made (`may_be_made`)."""


class _TaggedProbe(Frozen):
    """Written with its kind, always: it is a default, but what tells one probe from another."""

    kind: str

    @model_serializer(mode="wrap")
    def _with_kind(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {"kind": self.kind, **serialize(self)}


class CommandProbe(_TaggedProbe):
    kind: Literal["command"] = "command"
    argv: tuple[str, ...]


class HttpProbe(_TaggedProbe):
    """Healthy on any status from 200 to 399."""

    kind: Literal["http"] = "http"
    port: Port
    path: str = "/"


class TcpProbe(_TaggedProbe):
    """Healthy when the port accepts a connection."""

    kind: Literal["tcp"] = "tcp"
    port: Port


Probe = Annotated[CommandProbe | HttpProbe | TcpProbe, Field(discriminator="kind")]


START_INTERVAL_S = 0.5


class HealthCheck(Frozen):
    """Defaults are Compose's (30 s, 30 s, 3, 0 s); before the first success probes run each `start_interval_s`."""

    probe: Probe
    interval_s: float = Field(default=30.0, gt=0)
    timeout_s: float = Field(default=30.0, gt=0)
    retries: int = Field(default=3, ge=1)
    start_period_s: float = Field(default=0.0, ge=0)
    start_interval_s: float = Field(default=START_INTERVAL_S, gt=0)


SHELL = ("/bin/sh", "-c")


def health_command(test: Sequence[str]) -> tuple[str, ...] | None:
    """What runs for the `test` of a HEALTHCHECK, of an image's or of a Compose file's: `CMD program argument …`,
    `CMD-SHELL command …`. None for `NONE`. Raises `ValueError` for any other."""
    match tuple(test):
        case ("NONE",):
            return None
        case ("CMD-SHELL", command, *_) if command:
            return (*SHELL, *test[1:])
        case ("CMD", program, *_) if program:
            return tuple(test[1:])
    raise ValueError(f"no test of a health check: {test!r:.200}")


class ImageHealthCheck(Frozen):
    """Whether an image's own HEALTHCHECK counts, and what a service changes of it (None: nothing)."""

    enabled: bool = False
    interval_s: float | None = Field(default=None, gt=0)
    timeout_s: float | None = Field(default=None, gt=0)
    retries: int | None = Field(default=None, ge=1)
    start_period_s: float | None = Field(default=None, ge=0)
    start_interval_s: float | None = Field(default=None, gt=0)

    def applied_to(self, own: HealthCheck | None) -> HealthCheck | None:
        """The check of a task whose image has the check `own`."""
        if own is None or not self.enabled:
            return None
        return own.model_copy(update=self.model_dump(exclude={"enabled"}, exclude_none=True))


class RestartCondition(StrEnum):
    NEVER = "no"
    ON_FAILURE = "on-failure"
    ALWAYS = "always"


class CrashLoopAction(StrEnum):
    PARK = "park"
    PAGE = "page"
    """It is never parked, and its alert is critical."""
    ROLLBACK = "rollback"
    """A young revision is rolled back, also after its rollout is done. Tasks of any other are parked."""


class RestartPolicy(Frozen):
    condition: RestartCondition = RestartCondition.ALWAYS
    attempts_max: int = Field(default=0, ge=0)
    """0 means without end. Counted since the task was last healthy for long enough."""
    on_crash_loop: CrashLoopAction = CrashLoopAction.PARK


ALL_DEVICES = -1
"""Of a kind, instead of a number: all that a node has, at least one, and nobody else any."""


class Resources(Frozen):
    """0 means unset: no limit, or nothing reserved."""

    cpus: float = Field(default=0.0, ge=0)
    memory_bytes: int = Field(default=0, ge=0)
    pids: int = Field(default=0, ge=0)
    devices: dict[str, int] = Field(default_factory=dict)
    """Of reservations and of what nodes have: GPUs and whatever else is counted in pieces, by kind. A reservation may
    be `ALL_DEVICES`."""
    device_ids: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """Of reservations: which ones it has to be, by kind; they are part of the number in `devices`."""


def total(reservations: Sequence[Resources]) -> Resources:
    """All of them together. Who wants all devices of a kind leaves none for others."""
    devices, ids = dict[str, int](), defaultdict[str, tuple[str, ...]](tuple)
    for each in reservations:
        for kind, count in each.devices.items():
            before = devices.get(kind, 0)
            devices[kind] = ALL_DEVICES if ALL_DEVICES in (before, count) else before + count
        for kind, some in each.device_ids.items():
            ids[kind] += some
    cpus = sum(each.cpus for each in reservations)
    memory_bytes = sum(each.memory_bytes for each in reservations)
    return Resources(cpus=cpus, memory_bytes=memory_bytes, devices=devices, device_ids=ids).canonical()


class TaskTemplate(Frozen):
    """All that a node needs to run one task."""

    image: str = Field(min_length=1)
    signed_by: str = ""
    """The public key whose signature of the image was verified at admission; each host verifies it again."""
    entrypoint: tuple[str, ...] | None = None
    """None keeps the image's own; an empty tuple clears it."""
    command: tuple[str, ...] | None = None
    environment: dict[str, str] = Field(default_factory=dict)
    sealed_environment: str = Field(default="", repr=False)
    """The value, encrypted, in base64; so are the next three (`model.sealed_fields`)."""
    sealed_entrypoint: str = Field(default="", repr=False)
    sealed_command: str = Field(default="", repr=False)
    sealed_labels: str = Field(default="", repr=False)
    ports: tuple[PublishedPort, ...] = ()
    exposed_ports: tuple[ExposedPort, ...] = ()
    mounts: tuple[Mount, ...] = ()
    health_check: HealthCheck | None = None
    """None: the image's own counts, if it has one and `image_health_check` is enabled."""
    image_health_check: ImageHealthCheck = ImageHealthCheck()
    readiness: HealthCheck | None = None
    """Whether it gets connections; apart from `health_check`, failing it never restarts anything."""
    labels: dict[str, str] = Field(default_factory=dict)
    restart: RestartPolicy = RestartPolicy()
    stop_grace_period_s: float = Field(default=10.0, ge=0)
    drain_s: float = Field(default=0.0, ge=0)
    """Between its last new connection and its stop signal; 0: as its node says (`proxy.drain_s`)."""
    user: str = ""
    working_dir: str = ""
    read_only: bool = False
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    limits: Resources = Resources()
    reservations: Resources = Resources()
    pull_policy: PullPolicy = PullPolicy.MISSING
    options: ContainerOptions = ContainerOptions()
    files: tuple[FileMount, ...] = ()
    proxy_protocol: tuple[Port, ...] = ()
    """Where it expects connections to begin with who the client is, by version 2 of HAProxy's PROXY protocol."""
    scraped_ports: tuple[Port, ...] = ()
    """Where its node asks for its own metrics (`Autoscale.metrics`)."""
    ingress_ports: tuple[Port, ...] = ()
    """Where the ingress asks it."""
    pod: Name | Literal[""] = ""
    """Tasks of one slot of all services of the stack that name the same pod share one network, on one node."""
    bound_to: dict[str, RevisionHash] = Field(default_factory=dict)
    """Services of the stack and their own revisions, each of which makes a new one of this. Set by a deploy (see
    `model.bonds`)."""
    exclusive: bool = False
    """It runs only while its node holds a lease of it, and no other task of its service meanwhile (see `exclusive`)."""
    salt: str = ""
    """Random, so that its revision, which everybody may see, tells nothing of its secrets (see `stacks.deploy`)."""

    @property
    def stops_within_s(self) -> float:
        """As far as it says itself."""
        return self.drain_s + self.stop_grace_period_s

    @property
    def published_ports(self) -> tuple[PublishedPort, ...]:
        """Those that proxies listen on: none where the task is on its node's own network."""
        return () if self.options.network is NetworkMode.HOST else self.ports

    @property
    def ports_on_host(self) -> tuple[PublishedPort, ...]:
        """Those that the task itself takes of its node, as far as it says."""
        if self.options.network is not NetworkMode.HOST:
            return ()
        asked = (PublishedPort(target=port, published=port) for port in self.ingress_ports)
        return tuple(dict.fromkeys((*self.ports, *asked)))

    @property
    def host_ports(self) -> tuple[Port, ...]:
        """Their numbers."""
        return tuple(sorted({port.target for port in self.ports_on_host}))

    def revision(self) -> RevisionHash:
        """Equal templates have equal revisions, whatever the order of their mappings."""
        canonical = self.model_copy(update={"options": self.options.canonical()}).canonical()
        return RevisionHash(hashlib.sha256(encode(canonical)).hexdigest()[:12])


class DependencyCondition(StrEnum):
    STARTED = "service_started"
    HEALTHY = "service_healthy"
    COMPLETED = "service_completed_successfully"
    """All its tasks have ended with status 0."""


class MaxUnavailable(Frozen):
    """A disruption budget: how many of a service's tasks the cluster may keep from serving by its own doing."""

    count: int = Field(default=1, ge=0, le=REPLICAS_MAX)
    percent: int = Field(default=0, ge=0, le=100)
    """Of the replicas, rounded up. Where it is not 0, `count` does not matter."""

    def of(self, wanted: int) -> int:
        return -(-wanted * self.percent // 100) if self.percent else self.count


def own_network(stack: str) -> str:
    """Of a stack, as Compose calls it."""
    return f"{stack}_default"


class ServiceSpec(Frozen):
    name: ServiceName
    template: TaskTemplate
    mode: Mode = Mode.REPLICATED
    replicas: int = Field(default=1, ge=0, le=REPLICAS_MAX)
    """Ignored where mode is global: one task on every node."""
    depends_on: dict[str, DependencyCondition] = Field(default_factory=dict)
    """Names of services of the same stack that start first."""
    optional_dependencies: tuple[ServiceName, ...] = ()
    """Those of them without which it starts, too, when they fail."""
    restarts_with: tuple[ServiceName, ...] = ()
    """Those of them each new revision of which replaces its tasks."""
    networks: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """By their full names, and what else it is called there. Empty: its stack's own (`own_network`) alone."""
    links: dict[str, str] = Field(default_factory=dict)
    """What its tasks call other services of the stack."""
    isolated: bool = False
    """All of its networks are internal: its tasks can connect to nobody outside of them."""
    has_dns_round_robin: bool = False
    """Its name stands for its tasks' own addresses instead of one of its own, and clients choose."""
    allow_from: tuple[Caller, ...] | None = None
    """Who may call it; None: whoever shares a network with it, and at its published ports everybody."""
    allow_to_nodes: tuple[Port, ...] = ()
    """Ports of nodes that its tasks may call, though no service publishes them."""
    fixed_addresses: dict[str, Annotated[str, Field(pattern=IPV4_PATTERN)]] = Field(default_factory=dict)
    """By network: a further address at which the tasks of that network reach it."""
    idle_s: float = Field(default=0.0, ge=0)
    """It sleeps, without tasks, when nobody has used it for so long, until somebody does; 0: never."""
    balancing: Balancing = Balancing()
    connections: ConnectionLimits = ConnectionLimits()
    port_names: dict[str, Port] = Field(default_factory=dict)
    """Ports of its tasks by the labels of their SRV records, like `_http._tcp`."""
    rollout: RolloutPolicy = RolloutPolicy()
    max_unavailable: MaxUnavailable = MaxUnavailable()
    placement: Placement = Placement()
    pin_to_data: bool = True
    """False lets tasks start away from their data, because it is disposable or the same on every node."""
    priority: int = Field(default=0, ge=-PRIORITY_MAX, le=PRIORITY_MAX)
    """A task that finds no room may displace tasks of services with a lower one."""
    autoscale: Autoscale | None = None
    """`replicas` is the number that was chosen last, then."""
    ingress: tuple[HttpRoute, ...] = ()
    """Where nodes answer HTTP for it."""
    job: JobPolicy | None = None
    """Set for work that ends: a job, which has runs instead of replicas."""

    def with_files(self, files: Iterable[FileMount]) -> "ServiceSpec":
        return self.model_copy(update={"template": self.template.model_copy(update={"files": tuple(files)})})

    @property
    def answered(self) -> tuple[tuple[HttpRoute, HttpPolicy], ...]:
        """The routes at which nodes answer."""
        return tuple((route, route.policy) for route in self.ingress if route.policy is not None)

    @property
    def data_mounts(self) -> tuple[Mount, ...]:
        """The mounts whose location is recorded. Global tasks never move, and a job's anonymous volumes start empty."""
        if self.mode is Mode.GLOBAL:
            return ()
        return tuple(mount for mount in self.template.mounts if mount.keeps_data and (mount.source or not self.job))

    @property
    def is_pinned_by_data(self) -> bool:
        """Whether each replica may run only on the node that has its data."""
        return self.pin_to_data and bool(self.data_mounts)

    @property
    def keeps_writes(self) -> bool:
        """A task and its successor would write to the same files."""
        return any(mount.keeps_writes_of(self.replicas) for mount in self.template.mounts)


def autoscaled(spec: ServiceSpec) -> Autoscale | None:
    return spec.autoscale if spec.mode is Mode.REPLICATED else None


class StackSpec(Frozen):
    name: Name
    services: dict[str, ServiceSpec]
