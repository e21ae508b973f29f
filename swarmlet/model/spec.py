"""Stack and service specs, as read from a Compose file.

`TaskTemplate` defines how one task runs; `ServiceSpec` defines how many run and where. Changing `replicas` therefore
only starts or stops tasks, while changing the template replaces them. Times are in seconds and sizes in bytes.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer

from swarmlet.model.exclusive import LEASE_MIN_S, LEASE_S
from swarmlet.model.frozen import FrozenModel, encode
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN, RevisionHash
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.service.autoscale import Autoscale
from swarmlet.model.service.balancing import Balancing, ConnectionLimits
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.container import ContainerOptions, FileMode, FileMount, NetworkMode, PullPolicy
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, Port, SharedMiddleware
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.service.placement import PRIORITY_MAX, Placement
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.texts import (
    CiphertextBase64,
    DriverOptions,
    EncryptedSpecText,
    MovedText,
    PublicKeyMaterial,
    PublicLocation,
    PublicName,
    PublicSetting,
)
from swarmlet.model.volumes import VolumeClass, VolumeOptions

Name = Annotated[PublicName, Field(pattern=NAME_PATTERN)]
ServiceName = Annotated[PublicName, Field(pattern=SERVICE_NAME_PATTERN)]

IPV4_PATTERN = r"^([0-9]{1,3}\.){3}[0-9]{1,3}$"
REPLICAS_MAX = 10_000
"""Larger than any supported cluster can run. Higher values are rejected as typos."""


class ServiceMode(StrEnum):
    """The scheduling mode of a service: a fixed number of replicas, or one task per node."""

    REPLICATED = "replicated"
    GLOBAL = "global"


WILDCARD_ADDRESSES = frozenset({"0.0.0.0", "::"})
"""The wildcard addresses of IPv4 and IPv6."""


class PublishedPort(FrozenModel):
    """A port that listens on every node and forwards to the `target` port of a healthy task."""

    target: Port
    published: Port | None
    """None requests any free port.

    Admission assigns one for the life of the service, so stored services always have a number.
    """
    host_address: PublicLocation = ""
    """The local address to listen on; empty means the node's proxy address."""
    protocol: Literal["tcp", "udp"] = "tcp"
    choice: tuple[Port, Port] | None = None
    """Inclusive range from which to assign a free port; None uses the cluster's range.

    Cleared once `published` is assigned.
    """

    def is_declared_by(self, declared: "PublishedPort") -> bool:
        """Return whether this is the port that a Compose file declares, whose number the cluster may have picked."""
        return declared.model_copy(update={"published": declared.published or self.published, "choice": None}) == self

    def clashes_with(self, other: "PublishedPort") -> bool:
        """Return whether two published ports would conflict on the same node."""
        if self.published is None or (self.published, self.protocol) != (other.published, other.protocol):
            return False
        address = self.host_address
        other_address = other.host_address
        # An empty address means the node's configured proxy address, which could be any address.
        if address == other_address or not address or not other_address:
            return True
        is_same_family = (":" in address) == (":" in other_address)
        has_wildcard = address in WILDCARD_ADDRESSES or other_address in WILDCARD_ADDRESSES
        return is_same_family and has_wildcard


class ExposedPort(FrozenModel):
    """A port from Compose's `expose`. Rootless containers and plain processes are reachable only at declared ports."""

    target: Port
    protocol: Literal["tcp", "udp"] = "tcp"


class MountKind(StrEnum):
    """The type of a container mount."""

    BIND = "bind"
    VOLUME = "volume"
    TMPFS = "tmpfs"


NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "9p"})
"""File systems whose content is the same on every node."""


SYSTEM_PATH_PATTERN = re.compile(
    r"/(dev|proc|sys)(/|$)"
    r"|/(var/)?run(/(?!media/)|$)"  # except below /run/media, which has removable disks
    r"|/usr(/(?!local/)|$)"  # except below /usr/local
    r"|.*\.sock$"
    r"|/etc/(group|hostname|hosts|localtime|machine-id|os-release|passwd|resolv\.conf|ssl|timezone)(/|$)"
)
"""Host paths that hold system information, devices or sockets rather than application data."""
ENGINE_SOCKETS = ("docker.sock", "podman.sock")
TIME_ZONE_NAME = "/etc/timezone"
"""Debian has not written it since version 13."""
OPTIONAL_DIRECTORIES = frozenset(
    {"/dev/disk", "/lib/modules", "/run/dbus", "/run/udev", "/sys/kernel/tracing", "/var/lib/docker", "/var/run/dbus"}
)
"""Programs look for the host's devices and daemons there, and do without. Docker mounts an empty directory too."""
RUNTIME_DIRECTORY_PATTERN = re.compile(r"/run/[\w-]+/?$")
"""A program's own directory for its sockets and process ids. It is gone after a reboot."""
FILE_NAME_PATTERN = re.compile(
    r"\.(cer|cfg|cnf|conf|crt|css|csv|db|env|gz|hcl|html?|htpasswd|ini|jar|js(on)?|key|log|lua|md|pem|php|properties"
    r"|py|rules|sh|sql(ite)?|te?mpl(ate)?|toml|txt|vcl|war|xml|ya?ml|zip)$|(^|/)[A-Z][a-z]*file$"
)
"""Names that indicate a single-file mount. A dot alone is not enough: directories have them too (`example.com`)."""


class Mount(FrozenModel):
    """A bind mount, volume or tmpfs in a container."""

    kind: MountKind
    target: PublicLocation
    source: PublicLocation = ""
    """A host path (bind) or the volume's full name on its node (volume); empty for tmpfs and anonymous volumes."""
    read_only: bool = False
    size_bytes: int = 0
    """tmpfs only; 0 leaves the size to the kernel."""
    mode: FileMode = 0
    """tmpfs only; 0 leaves it to the engine."""
    options: tuple[PublicSetting, ...] = ()
    """tmpfs only, as mount(8) has them: `noexec`, `uid=1000` …"""
    driver_options: DriverOptions = Field(default_factory=dict)
    """volume only: `type`, `device` and `o` as in mount(8). Empty uses a directory managed by the engine."""
    is_external: bool = False
    """volume only: it must already exist in the cluster and is never created by a deploy."""
    needs_lease: bool = False
    """volume only: another node may take the volume over, so the task runs only while the leader renews its lease."""
    seed: PublicName = ""
    """volume only: the name of the stored files of a project directory that fill the volume (`workloads.seeds`)."""
    seed_value: PublicName = ""
    """The version of those files, so that a change in the directory makes a new revision. Empty if none were sent."""
    no_copy: bool = False
    """volume only: an empty volume does not get the files that the image has at the target."""

    @property
    def copies_from_image(self) -> bool:
        """Whether an empty volume is filled with the image's files. As in Docker, a project directory is not."""
        return not (self.no_copy or self.seed)

    @property
    def volume_class(self) -> VolumeClass | None:
        """How the data behind the mount is stored, ignoring replication; None if the mount has no persistent data.

        A tmpfs, a read-only host path and a system path have none. `volume_claims.claims_of` decides which mounts of a
        replica the cluster manages as volumes.
        """
        if self.kind is not MountKind.VOLUME:
            return VolumeClass.HOST if self.is_writable_host_path else None
        if self.driver_options.get("type") == "tmpfs":
            return None
        if self.is_shared:
            return VolumeClass.NETWORK
        # Any other driver options name a host path or a device, which the user manages.
        return VolumeClass.HOST if self.driver_options else VolumeClass.LOCAL

    @property
    def has_node_local_data(self) -> bool:
        """Whether later tasks need files that exist only on this task's node."""
        return self.volume_class in (VolumeClass.LOCAL, VolumeClass.HOST)

    @property
    def is_shared(self) -> bool:
        """Whether the mount is on a network file system, so that all nodes see the same files."""
        return self.driver_options.get("type") in NETWORK_FILE_SYSTEMS

    def has_overlapping_writes(self, replicas: int) -> bool:
        """Return whether a task and its replacement must not run at once, because both would write to this mount.

        A network share that several replicas use is exempt: it already has concurrent writers.
        """
        if self.read_only or self.kind is MountKind.TMPFS or (self.is_shared and replicas > 1):
            return False
        return not self.is_system_path

    @property
    def is_writable_host_path(self) -> bool:
        """Whether this is a writable bind mount of a non-system host path."""
        return self.kind is MountKind.BIND and not self.read_only and not self.is_system_path

    @property
    def may_create_source_directory(self) -> bool:
        """Whether a missing bind source may be created as a directory. Not if read-only, a file or the host's."""
        is_file = FILE_NAME_PATTERN.search(self.source) or FILE_NAME_PATTERN.search(self.target)
        is_runtime_directory = self.is_system_path and RUNTIME_DIRECTORY_PATTERN.match(self.source) is not None
        is_own_directory = self.is_writable_host_path or (is_runtime_directory and not self.read_only)
        return is_own_directory and self.create_source and not is_file

    @property
    def has_substitute(self) -> bool:
        """Whether this bind mount works on a node that lacks its source."""
        path = PurePosixPath(self.source)
        is_optional = self.read_only and str(path) in OPTIONAL_DIRECTORIES
        return is_optional or path.name in ENGINE_SOCKETS or str(path) == TIME_ZONE_NAME

    @property
    def is_system_path(self) -> bool:
        """Whether this is a bind mount of system information, a device or a socket."""
        return self.kind is MountKind.BIND and SYSTEM_PATH_PATTERN.match(self.source) is not None

    propagation: PublicSetting = ""
    """bind only: `rprivate`, `shared` and so on. Empty uses the engine's default."""
    create_source: bool = True
    """bind only: create the source directory if it is missing (`may_create_source_directory`)."""


class _TaggedProbe(FrozenModel):
    """A probe that always serializes `kind`, which is a default value but is needed as the discriminator."""

    kind: str

    @model_serializer(mode="wrap")
    def _with_kind(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {"kind": self.kind, **serialize(self)}


class CommandProbe(_TaggedProbe):
    """A probe that runs a command in the container."""

    kind: Literal["command"] = "command"
    argv: tuple[EncryptedSpecText, ...]


class HttpProbe(_TaggedProbe):
    """An HTTP probe that passes on any status from 200 to 399."""

    kind: Literal["http"] = "http"
    port: Port
    path: EncryptedSpecText = "/"


class TcpProbe(_TaggedProbe):
    """A probe that passes if the port accepts a connection."""

    kind: Literal["tcp"] = "tcp"
    port: Port


Probe = Annotated[CommandProbe | HttpProbe | TcpProbe, Field(discriminator="kind")]


START_INTERVAL_S = 0.5


class HealthCheck(FrozenModel):
    """A probe and its timing, with Compose's defaults. Until the first success it runs every `start_interval_s`."""

    probe: Probe
    interval_s: float = Field(default=30.0, gt=0)
    timeout_s: float = Field(default=30.0, gt=0)
    retries: int = Field(default=3, ge=1)
    start_period_s: float = Field(default=0.0, ge=0)
    start_interval_s: float = Field(default=START_INTERVAL_S, gt=0)


SHELL = ("/bin/sh", "-c")


def parse_healthcheck_test(test: Sequence[str]) -> tuple[str, ...] | None:
    """Convert a HEALTHCHECK `test` (`CMD …` or `CMD-SHELL …`) to an argument list, or None for `NONE`.

    Raises `ValueError` for any other form.
    """
    match tuple(test):
        case ("NONE",):
            return None
        case ("CMD-SHELL", command, *_) if command:
            return (*SHELL, *test[1:])
        case ("CMD", program, *_) if program:
            return tuple(test[1:])
    raise ValueError(f"invalid health check test: {test!r:.200}")


_TIMINGS = {
    "Interval": "interval_s",
    "Timeout": "timeout_s",
    "StartPeriod": "start_period_s",
    "StartInterval": "start_interval_s",
}
"""Maps the timing keys of an image's HEALTHCHECK to our fields. The image has nanoseconds, and 0 means unset."""


def parse_declared_health_check(declared: Mapping[str, Any]) -> HealthCheck | None:
    """Parse the `Healthcheck` of an image's configuration. Raises `TypeError` or `ValueError`."""
    command = parse_healthcheck_test(declared.get("Test") or ["NONE"])
    timings = {field: declared[key] / 1e9 for key, field in _TIMINGS.items() if declared.get(key)}
    retries = {"retries": declared["Retries"]} if declared.get("Retries") else {}
    return HealthCheck(probe=CommandProbe(argv=command), **timings, **retries) if command else None


class ImageHealthCheck(FrozenModel):
    """Whether to use the image's HEALTHCHECK, and overrides for its timing. None keeps the image's value."""

    enabled: bool = False
    interval_s: float | None = Field(default=None, gt=0)
    timeout_s: float | None = Field(default=None, gt=0)
    retries: int | None = Field(default=None, ge=1)
    start_period_s: float | None = Field(default=None, ge=0)
    start_interval_s: float | None = Field(default=None, gt=0)

    def apply_overrides(self, image_check: HealthCheck | None) -> HealthCheck | None:
        """Return the image's health check with the overrides applied, or None if it is absent or disabled."""
        if image_check is None or not self.enabled:
            return None
        return image_check.model_copy(update=self.model_dump(exclude={"enabled"}, exclude_none=True))


class RestartCondition(StrEnum):
    """The condition under which an exited container is restarted."""

    NEVER = "no"
    ON_FAILURE = "on-failure"
    UNLESS_COMPLETED = "unless-completed"
    """After a failure, and after any exit of a server. Compose has no such value: it stands for an absent `restart`."""
    ALWAYS = "always"


class CrashLoopAction(StrEnum):
    """The action taken when a task is in a crash loop."""

    PARK = "park"
    """Retry the task only rarely ("park" it)."""
    PAGE = "page"
    """Keep restarting the task without parking it, and raise a critical alert."""
    ROLLBACK = "rollback"
    """Roll back a recent revision, even after its rollout has completed. Tasks of older revisions are parked."""


class RestartPolicy(FrozenModel):
    """Settings for restarting a task's container after it exits."""

    condition: RestartCondition = RestartCondition.UNLESS_COMPLETED
    """Unlike in Compose, servers are restarted by default. As in Compose, a script that has succeeded is not."""
    attempts_max: int = Field(default=0, ge=0)
    """0 means unlimited. The count resets when the task has been healthy for long enough."""
    on_crash_loop: CrashLoopAction = CrashLoopAction.PARK


ALL_DEVICES = -1
"""A device count that reserves all of a node's devices of a kind exclusively. The node must have at least one."""


class Resources(FrozenModel):
    """Amounts of CPU, memory, processes and devices. 0 means no limit or no reservation."""

    cpus: float = Field(default=0.0, ge=0)
    memory_bytes: int = Field(default=0, ge=0)
    pids: int = Field(default=0, ge=0)
    devices: dict[PublicName, int] = Field(default_factory=dict)
    """Number of GPUs or other devices by kind, for reservations and node capacity. A reservation may be `ALL_DEVICES`.
    """
    device_ids: dict[PublicName, tuple[PublicName, ...]] = Field(default_factory=dict)
    """Specific devices to reserve, by kind. They are included in the count in `devices`."""


def sum_resources(reservations: Sequence[Resources]) -> Resources:
    """Sum resource reservations. `ALL_DEVICES` absorbs any other count of the same device kind."""
    devices = dict[str, int]()
    device_ids = defaultdict[str, tuple[str, ...]](tuple)
    for reservation in reservations:
        for kind, count in reservation.devices.items():
            count_so_far = devices.get(kind, 0)
            devices[kind] = ALL_DEVICES if ALL_DEVICES in (count_so_far, count) else count_so_far + count
        for kind, reserved_ids in reservation.device_ids.items():
            device_ids[kind] += reserved_ids
    cpus = sum(reservation.cpus for reservation in reservations)
    memory_bytes = sum(reservation.memory_bytes for reservation in reservations)
    return Resources(cpus=cpus, memory_bytes=memory_bytes, devices=devices, device_ids=device_ids).canonical()


class TaskTemplate(FrozenModel):
    """The complete configuration that a node needs to run one task."""

    image: PublicLocation = Field(min_length=1)
    signed_by: PublicKeyMaterial = ""
    """The public key whose signature of the image was verified at admission; each host verifies it again."""
    entrypoint: tuple[MovedText, ...] | None = None
    """None keeps the image's own; an empty tuple clears it."""
    command: tuple[MovedText, ...] | None = None
    environment: dict[PublicName, MovedText] = Field(default_factory=dict)
    encrypted_environment: CiphertextBase64 = Field(default="", repr=False)
    """The ciphertext of `environment`, in base64.

    The next three fields are alike (`workloads.encryption.templates`).
    """
    encrypted_entrypoint: CiphertextBase64 = Field(default="", repr=False)
    encrypted_command: CiphertextBase64 = Field(default="", repr=False)
    encrypted_labels: CiphertextBase64 = Field(default="", repr=False)
    ports: tuple[PublishedPort, ...] = ()
    exposed_ports: tuple[ExposedPort, ...] = ()
    mounts: tuple[Mount, ...] = ()
    health_check: HealthCheck | None = None
    """None uses the image's health check, if it has one and `image_health_check` is enabled."""
    image_health_check: ImageHealthCheck = ImageHealthCheck()
    readiness: HealthCheck | None = None
    """Decides whether the task receives connections. Unlike `health_check`, it never causes a restart."""
    labels: dict[PublicName, MovedText] = Field(default_factory=dict)
    restart: RestartPolicy = RestartPolicy()
    stop_grace_period_s: float = Field(default=10.0, ge=0)
    drain_s: float = Field(default=0.0, ge=0)
    """Time between the last new connection and the stop signal. 0 uses the node's `proxy.drain_s`."""
    user: PublicName = ""
    working_dir: PublicLocation = ""
    read_only: bool = False
    cap_add: tuple[PublicSetting, ...] = ()
    cap_drop: tuple[PublicSetting, ...] = ()
    limits: Resources = Resources()
    reservations: Resources = Resources()
    pull_policy: PullPolicy = PullPolicy.MISSING
    options: ContainerOptions = ContainerOptions()
    files: tuple[FileMount, ...] = ()
    proxy_protocol: tuple[Port, ...] = ()
    """Ports whose connections must start with a PROXY protocol v2 header."""
    scraped_ports: tuple[Port, ...] = ()
    """Ports from which the node scrapes autoscaling metrics (`Autoscale.metrics`)."""
    ingress_ports: tuple[Port, ...] = ()
    """Ports to which the ingress forwards requests."""
    pod: Name | Literal[""] = ""
    """Tasks with the same stack, pod name and replica index share a network namespace on one node."""
    linked_revisions: dict[PublicName, RevisionHash] = Field(default_factory=dict)
    """Revisions of linked services in the stack; a change in any of them creates a new revision of this one.

    Set on deploy (see `model.revision_links`).
    """
    exclusive: bool = False
    """Two tasks of the service must never run at once, so a task runs only while the leader renews its lease.

    See `model.exclusive`.
    """
    lease_s: float = Field(default=LEASE_S, ge=LEASE_MIN_S, le=LEASE_S)
    """The duration of the task's lease, if it needs one: the shortest that the service or its volumes declare."""
    salt: PublicKeyMaterial = ""
    """Random, so that the public revision hash reveals nothing about secrets in the template."""

    @property
    def forbids_new_privileges(self) -> bool:
        """Whether the container runs with no-new-privileges, so that setuid programs gain nothing.

        Dropping all capabilities implies this, which the security level `restricted` relies on.
        """
        security = self.options.security
        is_implied = "ALL" in self.cap_drop and not (security.allow_privilege_escalation or self.options.privileged)
        return security.no_new_privileges or is_implied

    @property
    def writes_data(self) -> bool:
        """Whether it has a writable volume or host path. The image may declare further volumes."""
        return any(mount.volume_class is not None and not mount.read_only for mount in self.mounts)

    @property
    def needs_lease(self) -> bool:
        """Whether the task runs only while its node holds a lease for it (see `exclusive`)."""
        return self.exclusive or any(mount.needs_lease for mount in self.mounts)

    @property
    def stop_timeout_s(self) -> float:
        """The declared time to stop a task: drain time plus grace period."""
        return self.drain_s + self.stop_grace_period_s

    @property
    def published_ports(self) -> tuple[PublishedPort, ...]:
        """The ports that the proxies listen on. Empty with host networking."""
        return () if self.options.network is NetworkMode.HOST else self.ports

    @property
    def ports_on_host(self) -> tuple[PublishedPort, ...]:
        """The declared ports that the task binds directly on its node with host networking."""
        if self.options.network is not NetworkMode.HOST:
            return ()
        ingress_ports = (PublishedPort(target=port, published=port) for port in self.ingress_ports)
        return tuple(dict.fromkeys((*self.ports, *ingress_ports)))

    @property
    def host_ports(self) -> tuple[Port, ...]:
        """The sorted port numbers that the task binds directly on its node."""
        return tuple(sorted({port.target for port in self.ports_on_host}))

    def revision(self) -> RevisionHash:
        """Compute the template's revision hash, which does not depend on the order of its mappings."""
        canonical = self.model_copy(update={"options": self.options.canonical()}).canonical()
        return RevisionHash(hashlib.sha256(encode(canonical)).hexdigest()[:12])


class DependencyCondition(StrEnum):
    """The state that a `depends_on` service must reach before its dependents start."""

    STARTED = "service_started"
    HEALTHY = "service_healthy"
    COMPLETED = "service_completed_successfully"
    """All its tasks have exited with status 0."""


class MaxUnavailable(FrozenModel):
    """A disruption budget: how many of a service's tasks the cluster may voluntarily make unavailable."""

    count: int = Field(default=1, ge=0, le=REPLICAS_MAX)
    percent: int = Field(default=0, ge=0, le=100)
    """Percentage of the replicas, rounded up. If it is not 0, `count` is ignored."""

    def count_for(self, desired: int) -> int:
        """Return the number of tasks that may be unavailable out of `desired` replicas."""
        if not self.percent:
            return self.count
        return (desired * self.percent + 99) // 100  # rounded up


def default_network_name(stack: str) -> str:
    """Return the name of a stack's default network, following Compose."""
    return f"{stack}_default"


class VolumeMode(StrEnum):
    """How the replicas of a service use its writable named volumes and host paths."""

    SHARED = "shared"
    """All replicas mount the same volume, and therefore run on one node."""
    PER_REPLICA = "per-replica"


class ServiceSpec(FrozenModel):
    """The declared configuration of a service: task template, replicas, networking, placement and rollout."""

    name: ServiceName
    template: TaskTemplate
    mode: ServiceMode = ServiceMode.REPLICATED
    replicas: int = Field(default=1, ge=0, le=REPLICAS_MAX)
    """Ignored where mode is global: one task on every node."""
    depends_on: dict[PublicName, DependencyCondition] = Field(default_factory=dict)
    """Names of services of the same stack that start first."""
    optional_dependencies: tuple[ServiceName, ...] = ()
    """Dependencies whose failure does not prevent this service from starting."""
    restarts_with: tuple[ServiceName, ...] = ()
    """Dependencies whose new revisions also replace this service's tasks."""
    networks: dict[PublicName, tuple[PublicName, ...]] = Field(default_factory=dict)
    """Aliases by full network name. Empty means only the stack's default network (`default_network_name`)."""
    unlisted_networks: tuple[PublicName, ...] = ()
    """In a clone: the networks shared with other stacks.

    DNS does not list the service on them, because the original stack's service has the same name there.
    """
    links: dict[PublicName, PublicName] = Field(default_factory=dict)
    """Aliases that its tasks use for other services of the stack."""
    isolated: bool = False
    """All its networks are internal, so its tasks cannot connect to anything outside them."""
    has_dns_round_robin: bool = False
    """Its name resolves to the task addresses instead of a service IP."""
    allow_from: tuple[AllowedSource, ...] | None = None
    """Allowed clients. None allows every task on a shared network, and anyone on published ports."""
    allow_to_nodes: tuple[Port, ...] = ()
    """Node ports that its tasks may connect to although no service publishes them."""
    fixed_addresses: dict[PublicName, Annotated[PublicLocation, Field(pattern=IPV4_PATTERN)]] = Field(
        default_factory=dict
    )
    """An additional static IP address for the service, by network."""
    idle_s: float = Field(default=0.0, ge=0)
    """Scale to zero after this much idle time, until the service is next used. 0 disables this."""
    balancing: Balancing = Balancing()
    connections: ConnectionLimits = ConnectionLimits()
    port_names: dict[PublicName, Port] = Field(default_factory=dict)
    """Container ports by SRV record label, such as `_http._tcp`."""
    host_mode_ports: tuple[PublishedPort, ...] = ()
    """The ports with `mode: host`, as declared. They listen only on nodes that run one of its tasks."""
    rollout: RolloutPolicy = RolloutPolicy()
    max_unavailable: MaxUnavailable = MaxUnavailable()
    placement: Placement = Placement()
    replace_after_s: float | None = Field(default=None, ge=0)
    """How long a task's node may be silent before the task is replaced. None uses the cluster's setting."""
    pin_to_data: bool = True
    """Whether tasks must run on the node that has their data. False suits data that is disposable or on every node."""
    volume_mode: VolumeMode | None = None
    """Required if several replicas would write to a volume."""
    volume_options: dict[PublicName, VolumeOptions] = Field(default_factory=dict)
    """Settings of the mounted volumes, by `Mount.source`. Changing them replaces no task."""
    replicates_anonymous_volumes: bool = False
    """Its anonymous volumes and those of its image get a replica, as the stack's `x-swarmlet.survive` asks."""
    priority: int = Field(default=0, ge=-PRIORITY_MAX, le=PRIORITY_MAX)
    """A task that fits on no node may preempt tasks of services with a lower priority."""
    autoscale: Autoscale | None = None
    """If set, `replicas` is the count that the autoscaler chose last."""
    ingress: tuple[HttpRoute, ...] = ()
    """HTTP routes to the service."""
    middlewares: dict[PublicName, SharedMiddleware] = Field(default_factory=dict)
    """Ingress middlewares that the service defines for the whole cluster, by name."""
    job: JobPolicy | None = None
    """Set if the service is a job, which has runs instead of replicas."""
    pull_refresh_s: float | None = Field(default=None, ge=0)
    """A deploy pulls the image's tag again if the last pull is this old. None keeps the digest until a pull."""
    auto_update: UpdateKind | None = None
    """The largest kind of update that the cluster applies by itself. None applies none."""
    written_image: PublicLocation = ""
    """The image as the Compose file names it, if a deploy has pinned `template.image`. Changing it replaces no task."""

    @property
    def image_as_written(self) -> str:
        """The image's name before pinning, which is the name that policy rules judge."""
        return self.written_image or self.template.image

    def with_mounts(self, mounts: Iterable[Mount]) -> "ServiceSpec":
        """Return a copy with the template's mounts replaced."""
        return self.model_copy(update={"template": self.template.model_copy(update={"mounts": tuple(mounts)})})

    def with_files(self, files: Iterable[FileMount]) -> "ServiceSpec":
        """Return a copy with the template's mounted configs and secrets replaced."""
        return self.model_copy(update={"template": self.template.model_copy(update={"files": tuple(files)})})

    @property
    def served_routes(self) -> tuple[tuple[HttpRoute, HttpPolicy], ...]:
        """The ingress routes that nodes serve, each with its policy."""
        return tuple((route, route.policy) for route in self.ingress if route.policy is not None)

    @property
    def has_overlapping_writes(self) -> bool:
        """Whether a task and its replacement would write to the same files."""
        return any(mount.has_overlapping_writes(self.replicas) for mount in self.template.mounts)


def get_autoscale_settings(spec: ServiceSpec) -> Autoscale | None:
    """Return a service's autoscaling settings, or None if it has none or is not replicated."""
    return spec.autoscale if spec.mode is ServiceMode.REPLICATED else None


class StackSpec(FrozenModel):
    """A named set of service specs, as declared in a Compose file."""

    name: Name
    services: dict[str, ServiceSpec]
