"""The `Runtime` implementation for plain processes: a container's lifecycle without its isolation.

Each process runs in its own session with a small supervisor and survives the agent. A restarted agent finds both by the
pid and start time in the state directory. Exits are detected by pidfd, also for adopted processes.
"""

import asyncio
import os
import secrets
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncGenerator, Callable, Collection, Set
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, field

from swarmlet.model.evidence import TaskGauges
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.fanout import EventFanout
from swarmlet.node.runtime.gauges import read_process_session_gauges
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    LOG_BYTES_MAX,
    LOOPBACK,
    Container,
    ContainerEvent,
    ContainerFailed,
    ContainerId,
    ContainerSpec,
    ContainerState,
    ContainerUsage,
    EventKind,
    ExecResult,
    ImageCache,
    ImageCleanup,
    ImageDescription,
    ImageUnavailable,
    LogLine,
    NoSuchContainer,
    OnAddress,
    Pause,
    PeerLog,
    ProgramUnrunnable,
    RunDiagnostics,
    TrafficUnknown,
    raise_if_resources_exhausted,
    target_ports,
)
from swarmlet.node.runtime.lease_files import EXPIRY_FILE, LEASES_DIR, LeaseFiles
from swarmlet.node.runtime.listeners import free_ports
from swarmlet.node.runtime.log_files import read_lines
from swarmlet.node.runtime.process import supervisor
from swarmlet.node.runtime.process.command import (
    build_command,
    build_environment,
    image_directory,
    refuse_unsupported,
    resolve_uid_gid,
)
from swarmlet.node.runtime.process.exec import run_in_task_environment
from swarmlet.node.runtime.process.state_dir import ContainerStateDir, ProcessRun, format_ports, list_container_dirs
from swarmlet.node.runtime.process.supervisor import EXEC_FAILED, KEEP_CURRENT_ID, NO_LEASE
from swarmlet.node.runtime.processes import (
    ProcessExitWatcher,
    count_active_threads,
    iter_processes,
    list_session_threads,
)

SUPERVISOR = (sys.executable, "-I", "-S", "-E", supervisor.__file__)
START_TIMEOUT_S = 30.0
KILL_TIMEOUT_S = 30.0

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class _TrackedContainer(Struct):
    """In-memory state of a container. Its directory is the source of truth."""

    folder: ContainerStateDir
    spec: ContainerSpec
    run: ProcessRun | None = None
    running: bool = False
    exit_code: int | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    starting: asyncio.Task[str] | None = None
    """The start in progress. Its result is "ok" or an error message."""


class ProcessRuntime:
    """A `Runtime` that runs tasks as supervised host processes."""

    name = "process"

    def __init__(self, state_dir: Path, images_dir: Path, cluster: str, node_id: NodeId) -> None:
        self._containers_dir = state_dir / "containers"
        self._leases = LeaseFiles(state_dir / LEASES_DIR)
        self._images_dir = images_dir
        self._cluster = cluster
        self._node_id = node_id
        self._tracked: dict[ContainerId, _TrackedContainer] = {}
        self._are_containers_loaded = False
        self._fanout = EventFanout(connected=True)
        self._agent_instance_id = uuid.uuid4().hex
        """Identifies this agent process, so that its own stop requests can be told from those of an earlier agent."""
        self._exit_watcher = ProcessExitWatcher(self._on_supervisor_exited)

    async def ping(self) -> None:
        """Do nothing, since there is no engine to check."""

    async def ensure_image(self, source: ImageProvider, image: str, policy: PullPolicy = PullPolicy.MISSING) -> str:
        """Check that the image's directory exists. Nothing is pulled, whatever the policy."""
        image_directory(self._images_dir, image)
        return ""

    async def ensure_signed_image(self, source: ImageProvider, image: str, key_pem: str) -> None:
        """Raise `ImageUnavailable`, since this runtime cannot verify signatures."""
        raise ImageUnavailable(image, "the process runtime can't verify a signature: use a node with Podman")

    async def check_engine(self, image: str) -> None:
        """Do nothing, since there is no engine to check."""

    async def maintain_storage(self) -> tuple[str, ...]:
        """Return no problems, since nothing is pulled."""
        return ()

    async def remove_unused_images(self, needed: Callable[[], Collection[str]], cleanup: ImageCleanup) -> int:
        """Do nothing, since nothing is pulled."""
        return 0

    async def describe_image(self, image: str) -> ImageDescription:
        """Return an empty description, since image directories have no HEALTHCHECK or VOLUME."""
        return ImageDescription()

    async def chown_to_user(self, directory: str, template: TaskTemplate) -> None:
        """Do nothing, since processes have no mounts."""

    async def find_cgroup_manager(self) -> str:
        """Return an empty string, since processes have no cgroups."""
        return ""

    async def open_peer_log(self, container_id: ContainerId) -> PeerLog:
        """Raise `TrafficUnknown`, since processes share the host's network."""
        raise TrafficUnknown("it shares the host's network")

    async def find_freezer_cgroup(self, container_id: ContainerId) -> Path | None:
        """Return None, since processes have no volumes to freeze them for."""
        return None

    async def remove_disposable_volumes(self, keep: Collection[str]) -> None:
        """Do nothing, since processes have no mounts."""

    async def create(self, spec: ContainerSpec) -> ContainerId:
        """Validate the spec and create the container's state directory."""
        self._load_containers_once()
        refuse_unsupported(spec.template)
        resolve_uid_gid(spec.template.user)  # raises if the user is unknown or not permitted
        if any(container.spec.name == spec.name for container in self._tracked.values()):
            raise ContainerFailed(f"the container name {spec.name} is already in use")

        folder = ContainerStateDir(self._containers_dir / secrets.token_hex(8))
        try:
            folder.create(spec, self._cluster, self._node_id)
        except OSError as error:
            folder.remove()
            message = f"its directory {folder.path} can't be created: {error.strerror}"
            raise_if_resources_exhausted(message)
            raise ContainerFailed(message) from None
        self._tracked[folder.id] = _TrackedContainer(folder, spec)
        return folder.id

    async def start(
        self, container_id: ContainerId, staged_targets: Collection[str] = (), on_address: OnAddress = None
    ) -> None:
        """Start the process. A start continues if its caller is cancelled, and the next caller waits for it."""
        container = self._find(container_id)
        if container.running:
            return
        if container.starting is None:
            container.starting = asyncio.create_task(self._start(container, *self._supervisor_command(container)))
        if (startup_result := await asyncio.shield(container.starting)) != "ok":
            raise_if_resources_exhausted(startup_result)
            if startup_result.startswith(EXEC_FAILED):
                _, exit_code, message = startup_result.split(" ", 2)
                raise ProgramUnrunnable(message, int(exit_code))
            raise ContainerFailed(startup_result)

    async def _start(self, container: _TrackedContainer, argv: tuple[str, ...], environment: dict[str, str]) -> str:
        """Launch the supervisor, begin tracking the run, and return "ok" or an error message."""
        startup_result = await asyncio.to_thread(_launch_supervisor, argv, environment)
        container.starting = None
        if startup_result == "ok":
            self._on_started(container)
        return startup_result

    async def stop(self, container_id: ContainerId, grace_s: float) -> None:
        """Send the stop signal to the process group, then SIGKILL after `grace_s`, and wait for the exit."""
        container = self._find(container_id)
        if container.starting is not None:
            await asyncio.wait([container.starting])
        if container.running and container.run is not None:
            # Record the stop on disk, so that a restarted agent does not take the resulting exit code for a success.
            await asyncio.to_thread(container.folder.record_stop, container.run, self._agent_instance_id)
        if not container.running:
            return

        # `_on_supervisor_exited` reports the exit for which `_ended_within` waits.
        if grace_s > 0:
            _signal_group(container, container.spec.template.options.stop_signal or signal.SIGTERM)
            if await _ended_within(container, grace_s):
                return

        _signal_group(container, signal.SIGKILL)
        if not await _ended_within(container, KILL_TIMEOUT_S):
            raise ContainerFailed(f"the process of {container_id} did not exit within {KILL_TIMEOUT_S:g} s of SIGKILL")

    async def find_writable_layer(self, container_id: ContainerId) -> None:
        """Return None, since processes use the host's file system."""

    async def send_signal(self, container_id: ContainerId, number: int) -> None:
        """Send a signal to the main process, if it is running."""
        container = self._find(container_id)
        if container.running and container.run is not None and container.run.process.alive:
            with suppress(ProcessLookupError):
                os.kill(container.run.process.pid, number)

    async def remove(self, container_id: ContainerId) -> None:
        """Kill the process and delete its state directory."""
        self._load_containers_once()
        container = self._tracked.get(container_id)
        if container is None:
            return
        await self.stop(container_id, grace_s=0)
        self._tracked.pop(container_id, None)
        await asyncio.to_thread(container.folder.remove)

    async def list(self) -> list[Container]:
        """List this node's containers."""
        self._load_containers_once()
        return [_to_container(container) for container in self._tracked.values()]

    def events(self) -> AsyncGenerator[ContainerEvent, None]:
        """Stream process starts and exits, beginning with RESYNC."""
        self._load_containers_once()
        return self._fanout.subscribe()

    async def logs(
        self, container_id: ContainerId, tail: int | None, follow: bool, pause: Pause = None
    ) -> AsyncGenerator[LogLine, None]:
        """Stream lines from the supervisor's log file."""
        container = self._find(container_id)
        async for line in read_lines(container.folder.path / "log", tail, follow, lambda: container.running, pause):
            yield line

    async def execute(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        """Run a command with the environment and user of a running task."""
        container = self._find(container_id)
        if not container.running or container.run is None:
            raise ContainerFailed(f"container {container_id} is not running")
        image = image_directory(self._images_dir, container.spec.template.image)
        environment = build_environment(container.spec, image, container.run.ports)
        return await run_in_task_environment(
            argv, environment, self._working_dir(container, image), container.spec.template.user, timeout_s
        )

    async def is_listening_on_port(self, container_id: ContainerId, port: int) -> bool:
        """Return True, since each process is given ports that were free."""
        return True

    async def read_diagnostics(self, container_id: ContainerId) -> RunDiagnostics:
        """Return diagnostic data for a process's current or last run."""
        container = self._tracked.get(container_id)
        if container is None or (run := container.run) is None:
            return RunDiagnostics()
        if container.running:
            gauges = await asyncio.to_thread(read_process_session_gauges, run.process.pid)
        else:
            gauges = TaskGauges()
        environment = tuple(f"{name}={value}" for name, value in container.spec.template.environment.items())
        return RunDiagnostics(run.started_at, environment=environment, gauges=gauges)

    async def usage(self, *, with_io: bool = False) -> dict[TaskId, ContainerUsage]:
        """Return the CPU and memory usage of each running task's session."""
        self._load_containers_once()
        task_by_leader = {}
        for container in self._tracked.values():
            if container.run and container.running:
                task_by_leader[container.run.process.pid] = container.spec.task
        if not task_by_leader:
            return {}
        usages = await asyncio.to_thread(usage_by_process_session, frozenset(task_by_leader))
        return {task_by_leader[pid]: usage for pid, usage in usages.items()}

    async def count_active_threads(self, tasks: Collection[TaskId]) -> int:
        """Count the threads in some tasks' sessions that run, or wait for a CPU or a disk."""
        self._load_containers_once()
        leaders = set()
        for container in self._tracked.values():
            if container.run and container.running and container.spec.task in tasks:
                leaders.add(container.run.process.pid)
        thread_ids = await asyncio.to_thread(list_session_threads, leaders)
        return await asyncio.to_thread(count_active_threads, thread_ids)

    async def image_cache(self) -> ImageCache:
        """List the images in use. Nothing is ever pulled."""
        self._load_containers_once()
        return ImageCache(tuple(sorted({container.spec.template.image for container in self._tracked.values()})))

    async def repair_firewall_rules(self) -> bool:
        """Return False, since processes use the host network and need no firewall rules."""
        return False

    def move_fences(self) -> None:
        """Do nothing, since processes have no network of their own to cut off."""

    async def close(self) -> None:
        """Stop watching processes and end event streams. The processes keep running."""
        self._exit_watcher.close()
        self._fanout.close()

    def _load_containers_once(self) -> None:
        """On first use, load the containers that a previous agent left on disk."""
        if self._are_containers_loaded:
            return
        self._are_containers_loaded = True
        for folder in list_container_dirs(self._containers_dir):
            if (spec := folder.read_spec(self._cluster, self._node_id)) is not None:
                container = _TrackedContainer(folder, spec, folder.read_run())
                self._tracked[folder.id] = container
                # Assume that the last run is alive. Watching its supervisor corrects this at once if it has exited.
                if container.run is not None:
                    container.running = True
                    self._watch_supervisor(container, container.run)

    def _find(self, container_id: ContainerId) -> _TrackedContainer:
        self._load_containers_once()
        if container_id not in self._tracked:
            raise NoSuchContainer(container_id)
        return self._tracked[container_id]

    def _supervisor_command(self, container: _TrackedContainer) -> tuple[tuple[str, ...], dict[str, str]]:
        """Return the command line and environment that start a container's next run under its supervisor."""
        template = container.spec.template
        image = image_directory(self._images_dir, template.image)
        uid, gid = resolve_uid_gid(template.user) or (KEEP_CURRENT_ID, KEEP_CURRENT_ID)
        ports = free_ports((*target_ports(template), *(port.target for port in template.exposed_ports)))
        run_number = container.run.number + 1 if container.run else 1
        lease = str(self._leases.directory_for(container.spec.task) / EXPIRY_FILE) if template.needs_lease else NO_LEASE
        argv = (
            *SUPERVISOR,
            str(container.folder.path),
            str(run_number),
            str(uid),
            str(gid),
            self._working_dir(container, image),
            format_ports(ports),
            str(LOG_BYTES_MAX),
            lease,
            *build_command(template),
        )
        return argv, build_environment(container.spec, image, ports)

    def _working_dir(self, container: _TrackedContainer, image: Path | None) -> str:
        """Return the task's working directory: the configured one, the image's directory, or a scratch directory."""
        template = container.spec.template
        return template.working_dir or str(image or container.folder.ensure_working_dir(resolve_uid_gid(template.user)))

    def _on_started(self, container: _TrackedContainer) -> None:
        """Load the run that the supervisor has just recorded, announce the start, and watch for the exit."""
        container.run = container.folder.read_run()
        if container.run is None:
            raise ContainerFailed(f"its directory {container.folder.path} no longer exists")
        container.running = True
        container.exit_code = None
        container.ended.clear()
        self._fanout.broadcast(ContainerEvent(container.folder.id, container.spec.task, EventKind.STARTED))
        self._watch_supervisor(container, container.run)

    def _watch_supervisor(self, container: _TrackedContainer, run: ProcessRun) -> None:
        """Watch for the supervisor's exit, by which time the task's exit has been recorded."""
        # `alive` also compares the start time, which detects a pid that another process has reused.
        if not self._exit_watcher.add(container.folder.id, run.supervisor.pid) or not run.supervisor.alive:
            self._exit_watcher.drop(container.folder.id)
            self._on_supervisor_exited(container.folder.id)

    def _on_supervisor_exited(self, name: str) -> None:
        """Read the exit code of the container with the id `name`, and announce its exit."""
        container = self._tracked.get(ContainerId(name))
        if container is None or container.run is None:
            return
        container.running = False
        container.exit_code = container.folder.read_exit_code(container.run, self._agent_instance_id)
        if container.exit_code is None:
            # The supervisor was killed, so nothing would read the process's output or record its exit.
            _signal_group(container, signal.SIGKILL)
        container.ended.set()
        self._fanout.broadcast(
            ContainerEvent(container.folder.id, container.spec.task, EventKind.EXITED, container.exit_code)
        )


def usage_by_process_session(leaders: Set[int]) -> dict[int, ContainerUsage]:
    """Return the total CPU and memory usage of each process session, keyed by its leader's pid.

    One scan serves all tasks. Exited processes count once their parent has reaped them; processes that started their
    own session are missed. Shared memory counts once per process.
    """
    usage_by_session: dict[int, ContainerUsage] = {}
    for process in iter_processes(leaders):
        total = usage_by_session.get(process.session, ContainerUsage(0.0, 0))
        cpu_s = process.cpu_ticks / _TICKS_PER_S
        memory_bytes = process.memory_pages * _PAGE_BYTES
        usage_by_session[process.session] = ContainerUsage(total.cpu_s + cpu_s, total.memory_bytes + memory_bytes)
    return usage_by_session


def _launch_supervisor(argv: tuple[str, ...], environment: dict[str, str]) -> str:
    """Start the supervisor and return `ok` or an error message. It keeps running after closing its stdout."""
    try:
        result = subprocess.run(
            argv,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=START_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"its supervisor can't be started: {error}"
    return " ".join(result.stdout.decode(errors="replace").split()) or "its supervisor exited without an error message"


def _signal_group(container: _TrackedContainer, number: int) -> None:
    """Send a signal to a task's process group, if its main process is still alive."""
    if container.run is not None and container.run.process.alive:
        try:
            os.killpg(container.run.process.pid, number)
        except ProcessLookupError:
            return


async def _ended_within(container: _TrackedContainer, timeout_s: float) -> bool:
    try:
        async with asyncio.timeout(timeout_s):
            await container.ended.wait()
    except TimeoutError:
        return False
    return True


def _to_container(container: _TrackedContainer) -> Container:
    if container.running:
        state = ContainerState.RUNNING
    elif container.run:
        state = ContainerState.EXITED
    else:
        state = ContainerState.CREATED
    ports = container.run.ports if container.run and container.running else {}
    return Container(
        id=container.folder.id,
        task=container.spec.task,
        state=state,
        exit_code=container.exit_code,
        started_at=container.run.started_at if container.run else None,
        endpoints=tuple(Endpoint(target_port=target, host=LOOPBACK, port=port) for target, port in ports.items()),
        image=container.spec.template.image,
        devices=container.spec.devices,
    )
