"""What a node needs from whatever runs its containers: one small asynchronous interface, three implementations.

Rules that every implementation keeps (and the contract tests hold):
- A container is made by `create`, started by `start`, and may be started again once it ended (same id, same
  logs). It is never restarted by the engine itself: restarting is the node's decision.
- `list` and `events` know only containers that carry this cluster's and this node's labels.
- `events` begins with RESYNC and yields RESYNC again after any gap: whoever reads it lists then, and misses
  nothing. Between two RESYNCs each start and each exit is told at least once.
- An exit code is what a shell would show: 0–255, 128 + signal for one that a signal ended.
- Every error is a `ContainerRuntimeError`; each call ends within a bounded time, but for the pull of an image.
"""

from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import Literal, NewType, Protocol

import structlog
from msgspec import Struct, field

from swarmlet.errors import SwarmletError
from swarmlet.model.evidence import TaskGauges
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import HealthCheck, TaskTemplate

log = structlog.get_logger()

ContainerId = NewType("ContainerId", str)

CLUSTER_LABEL = "io.swarmlet.cluster"
NODE_LABEL = "io.swarmlet.node"
TASK_LABEL = "io.swarmlet.task"
SERVICE_LABEL = "io.swarmlet.service"
DEVICES_LABEL = "io.swarmlet.devices"
HEALTH_LABEL = "io.swarmlet.image-health-check"
NAME_SERVER_LABEL = "io.swarmlet.name-server"

LOOPBACK = "127.0.0.1"
"""Where what runs in its host's own network answers."""

LOG_BYTES_MAX = 10 * 1024 * 1024
"""What a container's logs may take on disk before the oldest part is dropped."""

LOG_LINE_CHARS_MAX = 64 * 1024
"""A longer line is told in pieces."""

EXEC_OUTPUT_BYTES_MAX = 64 * 1024
"""What `execute` keeps of a command's output (its beginning): probes and people need no more."""

LAPSED = 75
"""Exit code of an exclusive task's container when its lease has run out (EX_TEMPFAIL)."""


class ContainerState(StrEnum):
    CREATED = "created"
    RUNNING = "running"
    EXITED = "exited"


class EventKind(StrEnum):
    STARTED = "started"
    EXITED = "exited"
    RESYNC = "resync"
    """Events may have been missed: compare with `list`. Belongs to no container."""


class ContainerNetwork(Struct, frozen=True):
    """What a node gives to containers that have networks of their own."""

    name_server: str = ""
    """Whom they ask for names; empty: those whom their host asks."""
    subnet: str = ""
    """The range of addresses that is this node's alone in the whole cluster; empty: the engine's own choice."""
    link_prefix: str = ""
    """What their links' own addresses (MAC) begin with, by which the kernel knows them from their first packet on;
    empty: the engine's own choice."""


ENGINES_CHOICE = ContainerNetwork()


class ContainerSpec(Struct, frozen=True):
    """One container to be made for one task. The runtime adds the identity labels itself."""

    task: TaskId
    service: ServiceId
    name: str
    """Unique on the node: `swarmlet-SERVICE-SLOT` or `swarmlet-SERVICE-TASK`."""
    template: TaskTemplate
    labels: Mapping[str, str] = field(default_factory=dict)
    """Added to the template's."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Added to the template's, and stronger."""
    pod: str = ""
    """Containers of one pod share one network, where the runtime gives containers networks of their own."""
    devices: tuple[str, ...] = ()
    """What it is given of the node's devices, as the same path inside, beside those of its template: paths, or CDI
    names. Programs that share their host's devices anyhow are given nothing."""
    image_check: HealthCheck | None = None
    """Its image's own health check, where that counts. The engine makes none; it is kept with the container."""
    network: ContainerNetwork = ENGINES_CHOICE
    predecessors: tuple[TaskId, ...] = ()
    """Who had its place on this node before, the latest first: it goes on with the latest one's anonymous volumes."""
    files_dir: str = ""
    """Where its sealed secrets and configs lie opened (`secret_files`); empty where it has none."""


class Container(Struct, frozen=True):
    id: ContainerId
    task: TaskId
    state: ContainerState
    exit_code: int | None
    """Of its last run; None while it runs, never ran, or when nobody saw it end."""
    started_at: float | None
    """Wall time of the last start; None if it never was."""
    endpoints: tuple[Endpoint, ...]
    """One for each target port of its template, in their order, while it runs; empty otherwise."""
    image: str
    address: str = ""
    """Its own one, while it runs; empty where it has its host's."""
    devices: tuple[str, ...] = ()
    """What its spec named."""
    image_id: str = ""
    """What that name stood for when it was made, where the runtime's images have ids: 12 digits, as engines show it."""
    image_check: HealthCheck | None = None
    """Likewise."""
    exit_reason: str = ""
    """What is known of that run's end beside its exit code, as 'ran out of memory'."""


class ContainerEvent(Struct, frozen=True):
    container_id: ContainerId
    task: TaskId
    kind: EventKind
    exit_code: int | None = None
    exit_reason: str = ""


RESYNC = ContainerEvent(ContainerId(""), TaskId(""), EventKind.RESYNC)

Stream = Literal["stdout", "stderr"]


class LogLine(Struct, frozen=True):
    at: float
    """Wall time at which the line was written."""
    stream: Stream | Literal["gap"]
    """`gap`: lines are missing before that time, and the text says why."""
    text: str
    """Without its line end."""


class ImageCache(Struct, frozen=True):
    images: tuple[str, ...]
    """By all their names."""
    volumes: tuple[str, ...]
    """Named ones, and paths of the host that tasks may have written to."""


class ExecResult(Struct, frozen=True):
    exit_code: int
    output: str
    """Standard output and error, mixed, at most `EXEC_OUTPUT_BYTES_MAX`."""


class Used(Struct, frozen=True):
    """What a container uses, all its processes together."""

    cpu_s: float
    """Processor time since it was started; it may fall where a process left without its parent taking note."""
    memory_bytes: int


class EndedProcess(Struct, frozen=True):
    """A container's first process, which had this pid between these monotonic times."""

    pid: int
    seen_at: float
    ended_at: float


class RunVitals(Struct, frozen=True):
    """Of a container's present run, or of its last one until it is started again."""

    started_at: float | None = None
    finished_at: float | None = None
    command: tuple[str, ...] = ()
    environment: tuple[str, ...] = ()
    """`NAME=value`, in clear: only for taking the values out of what is quoted."""
    gauges: TaskGauges = field(default_factory=TaskGauges)
    paths: Mapping[str, str] = field(default_factory=dict)
    """By `/` and the targets of its mounts: a path of the host on the same disk."""
    pid: int = 0
    """Of its first process, while that runs in namespaces of its own and this host sees it."""
    ended: EndedProcess | None = None
    """Where the agent saw it run and end."""


LACKS = ("broken pipe", "too many open files", "cannot allocate memory", "no space left on device")


class ContainerRuntimeError(SwarmletError):
    """Something that the runtime could not do."""


class RuntimeUnavailable(ContainerRuntimeError):
    """The engine can't be reached or did not answer in time: nothing is known of the containers now."""

    def __init__(self, runtime: str, message: str) -> None:
        super().__init__(f"{runtime} can't be reached: {message}")


class HostLacks(RuntimeUnavailable):
    """Descriptors, space on a disk, memory: the engine did nothing, and nobody's container is at fault."""

    def __init__(self, message: str) -> None:
        ContainerRuntimeError.__init__(self, f"this node lacks what that takes: {message}")


def check_lacks(message: str) -> None:
    """Raises `HostLacks` where these words say so, and it is nobody's command or container."""
    if any(lack in message.lower() for lack in LACKS):
        raise HostLacks(message)


class ImageUnavailable(ContainerRuntimeError):
    """The image is not here and can't be had; `message` is the engine's own words."""

    def __init__(self, image: str, message: str) -> None:
        super().__init__(f"image {image} can't be had: {message}")
        self.image = image
        self.message = message


class ImageUnknown(ImageUnavailable):
    """Its registry answers that it has no such image."""


class ContainerFailed(ContainerRuntimeError):
    """The engine refused to create, start, stop or look into a container, in its own words."""


class NetworkCut(ContainerRuntimeError):
    def __init__(self, runtime: str, why: str) -> None:
        super().__init__(
            "somebody removed the firewall rules by which containers here reach other hosts, and "
            f"{runtime} can't put them back: {why}"
        )


class ExecTimedOut(ContainerFailed):
    def __init__(self, argv: tuple[str, ...], timeout_s: float) -> None:
        super().__init__(f"{' '.join(argv)} did not end within {timeout_s:g} s")


class NoSuchContainer(ContainerRuntimeError):
    def __init__(self, container_id: ContainerId) -> None:
        super().__init__(f"there is no container {container_id[:12]}")


class Runtime(Protocol):
    name: str
    """What `NodeFacts.runtime` says: `podman` or `process`."""

    async def ping(self) -> None:
        """Return as soon as the engine answers, however busy it is. Raises `RuntimeUnavailable`."""

    async def ensure_image(self, image: str, policy: PullPolicy = PullPolicy.MISSING) -> str:
        """Return when the image is here, fetched as the policy says. Raises `ImageUnavailable`.

        `ImageUnknown` where the registry was asked and has no such image: another attempt would do no better.

        The answer is the digest by which its registry gives exactly this one; empty where none was asked.
        """

    async def ensure_signed_image(self, image: str, key_pem: str) -> None:
        """Return when the image is here and this host has verified its signature. Raises `ImageUnavailable`."""

    async def image_check(self, image: str) -> HealthCheck | None:
        """The HEALTHCHECK of an image that is here, where it has one."""

    async def create(self, spec: ContainerSpec) -> ContainerId:
        """Make a container, without starting it. Raises `ContainerFailed` when its name is taken."""

    async def start(self, container_id: ContainerId) -> None:
        """Start one that was created or has ended; nothing to do for one that runs."""

    async def stop(self, container_id: ContainerId, grace_s: float) -> None:
        """Its stop signal (SIGTERM unless it has another), then SIGKILL after the grace period, at once without one.

        Returns when it ended. One that ended is left alone.
        """

    async def send_signal(self, container_id: ContainerId, number: int) -> None:
        """To its first process. One that has ended is left alone."""

    async def remove(self, container_id: ContainerId) -> None:
        """Remove it and its logs and anonymous volumes, killed first if it runs; one that is gone is no error."""

    async def list(self) -> list[Container]:
        """All containers of this cluster and node, in whatever state."""

    def events(self) -> AsyncGenerator[ContainerEvent, None]:
        """Starts and exits as they happen, RESYNC first and after each gap. Never ends by itself, never raises."""

    def logs(self, container_id: ContainerId, tail: int | None, follow: bool) -> AsyncGenerator[LogLine, None]:
        """The last `tail` lines (None: all that is kept), then new ones if `follow`, until the container ends."""

    async def execute(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        """Run a command inside a running container. Raises `ExecTimedOut` after `timeout_s`."""

    async def listens(self, container_id: ContainerId, port: int) -> bool:
        """Whether it is this container that has a port of its host; True where that can't be known."""

    async def vitals(self, container_id: ContainerId) -> RunVitals:
        """Without asking the engine, so that it delays no restart. Empty for a container that is not known."""

    async def usage(self) -> Mapping[TaskId, Used]:
        """Of each running container, cheaply; one whose figures can't be read is left out."""

    async def image_cache(self) -> ImageCache:
        """The images and volumes that are here, whoever brought them."""

    async def mend_network(self) -> bool:
        """Put back the rules by which containers reach others, where somebody removed them. Whether that was so.

        Raises `NetworkCut` where they can't be put back.
        """

    async def close(self) -> None:
        """Let go of the engine. Containers keep running; streams that are still read end."""


@contextmanager
def faults_logged(event: str) -> Iterator[None]:
    """For who asks again anyhow: what a runtime can't do now, and its defects, stop nothing else."""
    try:
        yield
    except ContainerRuntimeError as error:
        log.info(event, reason=str(error))
    except Exception:
        log.exception(event)


def identity_labels(cluster: str, node: NodeId, spec: ContainerSpec) -> dict[str, str]:
    """All labels of a container: the template's, the spec's, and those by which the node knows its own."""
    return {
        **spec.template.labels,
        **spec.labels,
        CLUSTER_LABEL: cluster,
        NODE_LABEL: node,
        TASK_LABEL: spec.task,
        SERVICE_LABEL: spec.service,
        # Also where they are empty, or a service or its image could write them.
        DEVICES_LABEL: ",".join(spec.devices),
        HEALTH_LABEL: spec.image_check.model_dump_json(exclude_defaults=True) if spec.image_check else "",
    }


def devices_in(labels: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(name for name in labels.get(DEVICES_LABEL, "").split(",") if name)


def image_check_in(labels: Mapping[str, str]) -> HealthCheck | None:
    """Of the image that a container with these labels was made from; none where it was written in another way."""
    try:
        return HealthCheck.model_validate_json(labels[HEALTH_LABEL])
    except (KeyError, ValueError):
        return None


def target_ports(template: TaskTemplate) -> tuple[int, ...]:
    """The ports that the container itself listens on, each once: declared, then probed, scraped and asked by the
    ingress."""
    declared = [port.target for port in template.ports]
    checks = (template.health_check, template.readiness)
    declared += [check.probe.port for check in checks if check is not None and check.probe.kind != "command"]
    declared += (*template.scraped_ports, *template.ingress_ports)
    return tuple(dict.fromkeys(declared))
