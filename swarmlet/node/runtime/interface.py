"""The asynchronous interface between a node and its container runtime.

Every implementation follows these rules, which the contract tests check:

- An exited container can be started again with the same id and logs. The engine never restarts it; the node does.
- `list` and `events` cover only containers labelled with this cluster and node.
- `events` yields RESYNC first and after any gap; the reader must then call `list`. Between two RESYNCs, every start and
  exit is reported at least once.
- Exit codes follow the shell convention: 0–255, with 128 + signal for a killed process.
- An image is durable when `ensure_image` has pulled it, and a container before it first runs.
- `create` and `start` raise `EngineDamaged` instead of `ContainerFailed` if the node is at fault. The container may
  then be gone.
- Every error is a `ContainerRuntimeError`. Every call except an image pull finishes in bounded time.
"""

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Literal, NamedTuple, NewType, Protocol

import structlog
from msgspec import DecodeError, Struct, field
from msgspec.json import decode

from swarmlet.errors import SwarmletError
from swarmlet.model.evidence import TaskGauges
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import HealthCheck, TaskTemplate
from swarmlet.node.container_files import WritableLayer
from swarmlet.node.runtime.image_source import ImageProvider

log = structlog.get_logger()

ContainerId = NewType("ContainerId", str)

CLUSTER_LABEL = "io.swarmlet.cluster"
NODE_LABEL = "io.swarmlet.node"
TASK_LABEL = "io.swarmlet.task"
SERVICE_LABEL = "io.swarmlet.service"
DEVICES_LABEL = "io.swarmlet.devices"
HEALTH_LABEL = "io.swarmlet.image-health-check"
STAGED_PATHS_LABEL = "io.swarmlet.staged-paths"
LAYER_LABEL = "io.swarmlet.layer-directory"
NAME_SERVER_LABEL = "io.swarmlet.name-server"

LOOPBACK = "127.0.0.1"
"""The address of containers on the host network."""

PROBE_DSCP = 0x2B
"""Marks the packets of the agent's probes, so that they count as no client. It is for local use (RFC 2474)."""

LOG_BYTES_MAX = 10 * 1024 * 1024
"""Disk space for one container's logs before the oldest part is dropped."""

LOG_LINE_CHARS_MAX = 64 * 1024
"""Longer lines are split."""

EXEC_OUTPUT_BYTES_MAX = 64 * 1024
"""`execute` truncates a command's output to this size."""

STOPPED_WITH_HOST = "stopped when its host shut down"
"""The exit reason of a run that a host shutdown ended. Its exit code does not tell whether it finished its work."""

LEASE_EXPIRED_EXIT_CODE = 137
"""Exit code of a container whose guard has killed it because its lease has expired. It is that of any SIGKILL."""


class ContainerState(StrEnum):
    """The lifecycle state of a container."""

    CREATED = "created"
    RUNNING = "running"
    EXITED = "exited"


class EventKind(StrEnum):
    """The type of a container event."""

    STARTED = "started"
    EXITED = "exited"
    RESYNC = "resync"
    """Events may have been missed, so call `list`. Not tied to a container."""


class ContainerNetwork(Struct, frozen=True):
    """Network settings for containers that have their own network namespace."""

    name_server: str = ""
    """The DNS server's address. Empty means the host's resolvers."""
    subnet: str = ""
    """This node's container subnet, unique in the cluster. Empty lets the engine choose."""
    mac_prefix: str = ""
    """MAC address prefix that identifies the containers to the kernel from their first packet.

    Empty lets the engine choose.
    """


ENGINE_DEFAULT_NETWORK = ContainerNetwork()


class StagedPath(NamedTuple):
    """A host path that the node has opened without following symbolic links, and mounted at a safe place.

    The engine mounts that place instead of the original path, which a task could replace with a link.
    """

    host_path: str
    source: str
    """Where the opened file or directory is mounted for the engine. It exists only during `create` and `start`."""


class Confinement(NamedTuple):
    """The limits of a container that belongs to a clone or a test restore. Plain processes ignore them."""

    memory_bytes: int
    cgroup: str
    """The limited parent of its cgroup. Empty if the node cannot provide one."""
    directory: str
    """The place for its writable layer, in a limited file system. Empty if the node cannot provide one."""


class ContainerSpec(Struct, frozen=True):
    """Everything needed to create a task's container. The runtime adds the identity labels."""

    task: TaskId
    service: ServiceId
    name: str
    """Unique on the node: `swarmlet-SERVICE-TASK`."""
    template: TaskTemplate
    labels: Mapping[str, str] = field(default_factory=dict)
    """Added to the template's labels."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Added to the template's environment, overriding it."""
    pod: str = ""
    """Containers in the same pod share a network namespace, if the runtime has namespaces."""
    devices: tuple[str, ...] = ()
    """Host devices (paths or CDI names) added to the template's, at the same path. Plain processes ignore them."""
    image_check: HealthCheck | None = None
    """The image's HEALTHCHECK, if it applies. It is stored with the container; the engine does not run it."""
    network: ContainerNetwork = ENGINE_DEFAULT_NETWORK
    volume_dirs: Mapping[str, str] = field(default_factory=dict)
    """The directories of the volumes that swarmlet manages, by target. The engine manages the other volume mounts.

    An empty directory gets the files, owner and mode that the image has at the target.
    """
    staged_paths: Mapping[str, StagedPath] = field(default_factory=dict)
    """By mount target, the staged path that replaces a bind mount's source or a volume's `device` option."""
    files_dir: str = ""
    """Directory with the task's decrypted secrets and configs (`secret_files`), or empty."""
    replica_host_name: str = ""
    """The stable default host name of a replica that stores data (`model.host_names`). Empty for other tasks."""
    confinement: Confinement | None = None


class Container(Struct, frozen=True):
    """The observed state of a task's container."""

    id: ContainerId
    task: TaskId
    state: ContainerState
    exit_code: int | None
    """Exit code of the last run. None if it is running, never ran, or the exit was not observed."""
    started_at: float | None
    """Unix time of the last start, or None if it never started."""
    endpoints: tuple[Endpoint, ...]
    """One endpoint per target port of the template, in order. Empty unless running."""
    image: str
    address: str = ""
    """The container's IP while it runs. Empty if it uses the host's."""
    devices: tuple[str, ...] = ()
    """The devices from its spec."""
    image_id: str = ""
    """The 12-digit id of the image it was created from, if the runtime has image ids."""
    image_check: HealthCheck | None = None
    """The image's HEALTHCHECK when the container was created."""
    exit_reason: str = ""
    """Extra detail on the last exit, such as 'ran out of memory'."""
    blocks_engine: bool = False
    """The engine hangs on every request about this container, so the other fields may be stale."""


class ContainerEvent(Struct, frozen=True):
    """A container start or exit, or a request to resync."""

    container_id: ContainerId
    task: TaskId
    kind: EventKind
    exit_code: int | None = None
    exit_reason: str = ""


RESYNC = ContainerEvent(ContainerId(""), TaskId(""), EventKind.RESYNC)

Stream = Literal["stdout", "stderr"]
Pause = Callable[[], Awaitable[None]] | None
"""An optional function that a log follower awaits, instead of its usual delay, at the end of the log file."""
OnAddress = Callable[[str], Awaitable[None]] | None
"""An optional function that a start awaits with the container's own IP address, before its program runs."""


class LogLine(Struct, frozen=True, omit_defaults=True):
    """One line of a container's log."""

    at: float
    """Unix time at which the line was written."""
    stream: Stream | Literal["gap"]
    """`gap` marks missing lines before this time; the text gives the reason."""
    text: str
    """The line without its newline."""
    exact: bytes = b""
    """The bytes as written, if they are not `text` in UTF-8 and a newline: binary data, or a part of a line."""

    @classmethod
    def from_bytes(cls, at: float, stream: Stream, data: bytes, *, has_newline: bool) -> "LogLine":
        """Build a line from a program's bytes. `has_newline` tells whether a newline has followed them."""
        text = data.decode(errors="replace")
        if not has_newline:
            return cls(at, stream, text, data)
        return cls(at, stream, text, data + b"\n" if "\N{REPLACEMENT CHARACTER}" in text else b"")


class ImageDescription(Struct, frozen=True):
    """The instructions of an image that swarmlet itself acts on."""

    health_check: HealthCheck | None = None
    volumes: tuple[str, ...] = ()
    """The targets of its VOLUME instructions."""
    environment: tuple[str, ...] = ()
    """Its `NAME=value` entries."""
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()


class ImageCache(Struct, frozen=True):
    """The images present on a node."""

    images: tuple[str, ...]
    """All names of all images."""


class ExecResult(Struct, frozen=True):
    """The exit code and output of a command run in a container."""

    exit_code: int
    output: str
    """Standard output and error, mixed, at most `EXEC_OUTPUT_BYTES_MAX`."""


class ByteTotals(NamedTuple):
    """Cumulative bytes read from a disk or network interface, and written to it."""

    read: int
    written: int


class ContainerIo(Struct, frozen=True):
    """The I/O counters of a container's current run. Counters that cannot be read are None."""

    pid: int
    """Identifies the run: the counters start again when it changes."""
    disk: ByteTotals | None = None
    network: ByteTotals | None = None
    """None on the host's network."""
    network_namespace: int = 0
    """The members of a pod have the same namespace, and so the same network counters."""


class ContainerUsage(Struct, frozen=True):
    """The total CPU and memory usage of a container's processes."""

    cpu_s: float
    """CPU time since the start. It can decrease if a process exits without its parent reaping it."""
    memory_bytes: int
    io: ContainerIo | None = None
    """Present only if it was requested and the runtime measures it."""


class RunDiagnostics(Struct, frozen=True):
    """Diagnostic data on a container's current run, or on its last run until it restarts."""

    started_at: float | None = None
    finished_at: float | None = None
    command: tuple[str, ...] = ()
    environment: tuple[str, ...] = ()
    """Plaintext `NAME=value` entries, used only to redact the values from quoted output."""
    gauges: TaskGauges = field(default_factory=TaskGauges)
    paths: Mapping[str, str] = field(default_factory=dict)
    """For `/` and each mount target, a host path on the same disk."""
    pid: int = 0
    """The main process's pid, if it is running in its own namespaces and is visible from this host."""


RESOURCE_EXHAUSTION_MESSAGES = (
    "broken pipe",
    "too many open files",
    "cannot allocate memory",
    "no space left on device",
)


class ContainerRuntimeError(SwarmletError):
    """Base class of container runtime errors."""


class RuntimeUnavailable(ContainerRuntimeError):
    """The engine is unreachable or timed out, so the state of its containers is unknown."""

    def __init__(self, runtime: str, message: str) -> None:
        super().__init__(f"{runtime} can't be reached: {message}")


class HostResourcesExhausted(RuntimeUnavailable):
    """The host is out of file descriptors, disk space or memory. No container is at fault."""

    def __init__(self, message: str) -> None:
        ContainerRuntimeError.__init__(self, f"required resource unavailable on this node: {message}")


def raise_if_resources_exhausted(message: str) -> None:
    """Raise `HostResourcesExhausted` if an engine error message indicates that a host resource is exhausted."""
    if any(symptom in message.lower() for symptom in RESOURCE_EXHAUSTION_MESSAGES):
        raise HostResourcesExhausted(message)


class ImageUnavailable(ContainerRuntimeError):
    """The image is not present and cannot be pulled. `message` comes from the engine."""

    def __init__(self, image: str, message: str) -> None:
        name, at, digest = image.partition("@")
        short_digest = digest[: len("sha256:") + 12]  # a whole digest would crowd the cause out of a task's status
        super().__init__(f"image {name}{at}{short_digest} can't be pulled: {message}")
        self.image = image
        self.message = message


class ImageNotInRegistry(ImageUnavailable):
    """The registry reports that the image does not exist."""


class ContainerFailed(ContainerRuntimeError):
    """The engine refused to create, start, stop or inspect a container."""


class ProgramUnrunnable(ContainerFailed):
    """A container was not started because its program is missing or cannot be executed."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        """The status that a shell would give: 127 for a missing program, and otherwise 126."""


class EngineDamaged(ContainerRuntimeError):
    """The node's engine is at fault, and not the task. The runtime has removed what it may, so a retry can succeed."""


class VolumeUnavailable(ContainerRuntimeError):
    """A container was not created or started because one of its volumes must not be mounted now."""


class VolumeInUse(VolumeUnavailable):
    """A stopping task may still write to the volume."""


class FirewallRulesLost(ContainerRuntimeError):
    """The engine's firewall rules for outbound container traffic are missing and cannot be restored."""

    def __init__(self, runtime: str, cause: str) -> None:
        super().__init__(
            f"the firewall rules for outbound container traffic were removed, and {runtime} can't restore them: {cause}"
        )


class Ipv6SetupFailed(ContainerRuntimeError):
    """The host has an IPv6 route, but a container could not be given IPv6."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"tasks can't reach IPv6 destinations: {reason}")


def program_name(argument: str) -> str:
    """Return the program's name from a command's first argument, for use in messages.

    The argument may be a whole command line or begin with `NAME=value`. Those parts may hold passwords and are omitted.
    """
    name = argument.strip().partition(" ")[0]
    if "=" in name:
        return "the command"
    return name if name == argument else f"{name} …"


class ExecTimedOut(ContainerFailed):
    """A command run in a container exceeded its timeout."""

    def __init__(self, argv: tuple[str, ...], timeout_s: float) -> None:
        super().__init__(f"{program_name(argv[0])} timed out after {timeout_s:g} s")


class NoSuchContainer(ContainerRuntimeError):
    """The container does not exist."""

    def __init__(self, container_id: ContainerId) -> None:
        super().__init__(f"there is no container {container_id[:12]}")


class TrafficUnknown(ContainerRuntimeError):
    """A container's traffic cannot be recorded, or its record cannot be read."""


class PeerLog(Protocol):
    """The record of the addresses with which one run of a container exchanges data. It outlasts the run."""

    namespace: int
    """The members of a pod have the same namespace, and so the same record."""

    async def begin(self) -> None:
        """Start an empty record. Raises `TrafficUnknown`."""

    async def read(self) -> set[str]:
        """Return the addresses that were recorded. Raises `TrafficUnknown`."""

    async def close(self, *, ends_record: bool) -> None:
        """Release the log. Without `ends_record`, another log of the same namespace goes on."""


class ImageCleanup(Struct, frozen=True):
    """The conditions of one removal of unused images."""

    stored: frozenset[str] = frozenset()
    """The images that the cluster's own registry has, by `digest_tag_name`."""
    unused_s_max: float | None = None
    """The age that a user has asked for. By default it depends on how full the disk is."""
    is_dry_run: bool = False


class Runtime(Protocol):
    """The operations that a node needs from a container runtime."""

    name: str
    """The value of `NodeFacts.runtime`: `podman` or `process`."""

    async def ping(self) -> None:
        """Check that the engine responds, without queueing behind other calls. Raises `RuntimeUnavailable`."""

    async def ensure_image(self, source: ImageProvider, image: str, policy: PullPolicy = PullPolicy.MISSING) -> str:
        """Pull an image from `source` if the policy requires it, and return its registry digest ("" if not pulled).

        Raises:
            ImageNotInRegistry: If the registry has no such image, so retrying is pointless.
            EngineDamaged: If the engine cannot store the image intact.
            ImageUnavailable: For any other failure.
        """

    async def check_engine(self, image: str) -> None:
        """Check that a local image is intact, and that the engine can set up a container. Raises `EngineDamaged`."""

    async def maintain_storage(self) -> Sequence[str]:
        """Make the engine's images durable, and remove any that a power cut may have damaged. Call this regularly.

        Returns a problem for each damaged image that the runtime may not remove.
        """

    async def ensure_signed_image(self, source: ImageProvider, image: str, key_pem: str) -> None:
        """Ensure that the image is present and its signature verified on this host. Raises `ImageUnavailable`."""

    async def remove_unused_images(self, needed: Callable[[], Collection[str]], cleanup: ImageCleanup) -> int:
        """Remove old images that this runtime pulled, except those that `needed` names. Return their number."""

    async def describe_image(self, image: str) -> ImageDescription:
        """Return the HEALTHCHECK and the volumes of a local image."""

    async def chown_to_user(self, directory: str, template: TaskTemplate) -> None:
        """Give a directory and all its files to the user that a container of the template runs as."""

    async def remove_disposable_volumes(self, keep: Collection[str]) -> None:
        """Remove the named volumes that the engine created for this node's tasks, except those in `keep`.

        Volumes with a device, such as a network share, are never removed.
        """

    async def create(self, spec: ContainerSpec) -> ContainerId:
        """Create a container without starting it. Raises `ContainerFailed` if its name is taken."""

    async def start(
        self, container_id: ContainerId, staged_targets: Collection[str] = (), on_address: OnAddress = None
    ) -> Container | None:
        """Start a created or exited container. Does nothing if it is running.

        Returns the running container if that saves the caller a `list`, which a busy engine is slow to answer.

        Args:
            staged_targets: The mount targets that now use a `StagedPath`. If the container was created with other
                staged targets, it is removed, and `NoSuchContainer` is raised.
            on_address: Awaited if the container has an address of its own and uses the node's DNS server.
        """

    async def stop(self, container_id: ContainerId, grace_s: float) -> None:
        """Stop a container and wait for it to exit. Does nothing if it has exited.

        Sends its stop signal (SIGTERM by default), then SIGKILL after `grace_s`, or immediately if that is 0.
        """

    async def send_signal(self, container_id: ContainerId, number: int) -> None:
        """Send a signal to a container's main process. Does nothing if it has exited."""

    async def find_writable_layer(self, container_id: ContainerId) -> WritableLayer | None:
        """Return where a container's files outside its mounts are, or None if it has no file system of its own."""

    async def remove(self, container_id: ContainerId) -> None:
        """Kill and remove a container with its logs and the engine's anonymous volumes, unless it is missing."""

    async def list(self) -> list[Container]:
        """List all containers of this cluster and node, in any state."""

    def events(self) -> AsyncGenerator[ContainerEvent, None]:
        """Stream container starts and exits, with RESYNC first and after each gap. Never ends or raises by itself."""

    def logs(
        self, container_id: ContainerId, tail: int | None, follow: bool, pause: Pause = None
    ) -> AsyncGenerator[LogLine, None]:
        """Stream the last `tail` log lines (None for all), then, with `follow`, new lines until the container exits."""

    async def execute(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        """Run a command inside a running container. Raises `ExecTimedOut` after `timeout_s`."""

    async def is_listening_on_port(self, container_id: ContainerId, port: int) -> bool:
        """Return whether this container is the one listening on a host port. True if that cannot be determined."""

    async def read_diagnostics(self, container_id: ContainerId) -> RunDiagnostics:
        """Return diagnostic data for a container, empty if it is unknown.

        This does not call the engine, so it never delays a restart.
        """

    async def find_cgroup_manager(self) -> str:
        """Return `systemd` or `cgroupfs`, or an empty string if containers cannot join a cgroup of the host."""

    async def open_peer_log(self, container_id: ContainerId) -> PeerLog:
        """Open the log of a container that runs, or that waits in `on_address`. Raises `TrafficUnknown`."""

    async def find_freezer_cgroup(self, container_id: ContainerId) -> Path | None:
        """Return the cgroup that freezes a running container, or None if it has none."""

    async def usage(self, *, with_io: bool = False) -> Mapping[TaskId, ContainerUsage]:
        """Return the CPU and memory usage of each running container, omitting unreadable ones. Cheap to call."""

    async def count_active_threads(self, tasks: Collection[TaskId]) -> int:
        """Count the threads of some tasks that run, or wait for a CPU or a disk, as the load average does."""

    async def image_cache(self) -> ImageCache:
        """List all images on this host, including those not created by swarmlet."""

    async def repair_firewall_rules(self) -> bool:
        """Restore the engine's firewall rules if they were removed, and return whether they were.

        Raises `FirewallRulesLost` if they cannot be restored.
        """

    def move_fences(self) -> None:
        """Make the kernel cut off each leased task's network when its stored lease ends. Does not block.

        A fence is a firewall rule with a deadline, which this call moves to the lease's current expiry. Call this after
        each renewal, and regularly while there is no lease.
        """

    async def close(self) -> None:
        """Disconnect from the engine and end open streams. Containers keep running."""


@contextmanager
def log_and_suppress_errors(event: str) -> Iterator[None]:
    """Log and suppress any exception, for periodic work that will be retried anyway."""
    try:
        yield
    except ContainerRuntimeError as error:
        log.info(event, reason=str(error))
    except Exception:
        log.exception(event)


def identity_labels(cluster: str, node: NodeId, spec: ContainerSpec) -> dict[str, str]:
    """Return a container's labels: the template's, the spec's, and those that identify its task and node."""
    host_paths = {target: staged.host_path for target, staged in spec.staged_paths.items()}
    return {
        **spec.template.labels,
        **spec.labels,
        CLUSTER_LABEL: cluster,
        NODE_LABEL: node,
        TASK_LABEL: spec.task,
        SERVICE_LABEL: spec.service,
        # These labels are set even when empty, so that a service or an image cannot supply forged values.
        DEVICES_LABEL: ",".join(spec.devices),
        HEALTH_LABEL: spec.image_check.model_dump_json(exclude_defaults=True) if spec.image_check else "",
        LAYER_LABEL: spec.confinement.directory if spec.confinement else "",
        STAGED_PATHS_LABEL: json.dumps(host_paths) if host_paths else "",
    }


def staged_paths_from_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the host paths that were staged when a container was created, by target. Empty if the label is invalid."""
    try:
        return decode(labels.get(STAGED_PATHS_LABEL) or "{}", type=dict[str, str])
    except DecodeError:
        # Any container on the host can have this label, so its value may be malformed.
        return {}


def devices_from_labels(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the device names recorded in a container's labels."""
    return tuple(name for name in labels.get(DEVICES_LABEL, "").split(",") if name)


def health_check_from_labels(labels: Mapping[str, str]) -> HealthCheck | None:
    """Return the image HEALTHCHECK recorded in a container's labels, or None if missing or invalid."""
    try:
        return HealthCheck.model_validate_json(labels[HEALTH_LABEL])
    except (KeyError, ValueError):
        return None


def target_ports(template: TaskTemplate) -> tuple[int, ...]:
    """Return the distinct ports that a container listens on: declared, probe, metrics and ingress ports."""
    declared = [port.target for port in template.ports]
    checks = (template.health_check, template.readiness)
    declared += [check.probe.port for check in checks if check is not None and check.probe.kind != "command"]
    declared += (*template.scraped_ports, *template.ingress_ports)
    return tuple(dict.fromkeys(declared))
