"""Containers for syft and grype: no network, no capabilities, a read-only root, and limits on memory, CPU and time."""

import asyncio
import signal
import textwrap
from contextlib import suppress

from swarmlet._util.child_process import run_child
from swarmlet.features.scanning.tools import TOOL_TMP, ScanFailed, ScannerUnavailable, ToolRun
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.quantities import format_size
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import Resources, TaskTemplate
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    NODE_LABEL,
    ContainerRuntimeError,
    ContainerSpec,
    NoSuchContainer,
    Runtime,
)
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.defaults import EngineHost, apply_container_defaults
from swarmlet.node.runtime.podman.image_checks import check_created_container, declared_annotations_label
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from swarmlet.node.runtime.podman.short_names import resolve_image_name
from swarmlet.node.runtime.podman.streams import log_lines

RUN_TIMEOUT_S = 900
IONICE_TIMEOUT_S = 10
CPU_SHARES = 256
"""The scan's CPU weight: at most a quarter of a task's. At the minimum weight, a busy task could starve all scans."""
OUTPUT_LINES = 20
KILLED_EXIT_CODE = 128 + signal.SIGKILL


async def _pull_tool(runtime: Runtime, image_source: ImageProvider, image: str) -> None:
    """Pull a tool's image unless it is present. Raises `ScannerUnavailable`."""
    try:
        async with asyncio.timeout(RUN_TIMEOUT_S):
            await runtime.ensure_image(image_source, image)
    except (ContainerRuntimeError, TimeoutError) as error:
        # The cause is shortened, because every deploy repeats this message in a warning.
        cause = textwrap.shorten(str(error), 300, placeholder=" …") or f"pulling {image} timed out"
        raise ScannerUnavailable(
            f"the scanner is unavailable ({cause}): add its image with 'swarmlet image load', "
            "or name another with 'swarmlet cluster settings set'"
        ) from error


async def run_tool(
    runtime: PodmanRuntime, image_source: ImageProvider, node: NodeId, run: ToolRun, memory_bytes: int
) -> str:
    """Run a tool to its end, and return its last lines. Raises `ScanFailed` or `ScannerUnavailable`."""
    await _pull_tool(runtime, image_source, run.image)
    engine = runtime.engine
    name = f"swarmlet-scan-{node}"
    local_image = await resolve_image_name(engine, run.image)
    try:
        with suppress(NoSuchContainer):
            await engine.remove_container(name)  # left by an agent that crashed
        payload = _build_payload(name, run, local_image, memory_bytes, await EngineHost.detect(engine))
        try:
            container = await engine.create_container(payload)
            await check_created_container(engine, container)
            await engine.start_container(container)
            await _lower_io_priority((await engine.inspect_container(container)).state.pid)
            async with asyncio.timeout(RUN_TIMEOUT_S):
                exit_code = await engine.streams.wait(container)
                async with engine.streams.logs(container, OUTPUT_LINES) as reader:
                    output = "\n".join([line.text async for line in log_lines(reader)])
        finally:
            with suppress(ContainerRuntimeError):  # the next run tries again
                await engine.remove_container(name)
    except TimeoutError:
        raise ScanFailed(f"{run.image} did not finish within {RUN_TIMEOUT_S} s") from None
    except ContainerRuntimeError as error:
        raise ScannerUnavailable(f"{run.image} did not run ({error}): see 'swarmlet doctor'") from error

    if exit_code == KILLED_EXIT_CODE:
        # `run.memory_bytes` is what the node can spare. Only the setting `scanning.memory` makes the limit lower.
        is_limited_by_setting = memory_bytes < run.memory_bytes
        cause = "scanning.memory" if is_limited_by_setting else "all that the node could spare"
        raise ScanFailed(f"{run.image} was killed, probably at its limit of {format_size(memory_bytes)} ({cause})")
    if exit_code:
        raise ScanFailed(f"{run.image} exited with {exit_code}: {' '.join(output.split())[-300:]}")
    return output


async def _lower_io_priority(pid: int) -> None:
    """Put all threads of a container's process into the idle I/O class, if possible. Podman has no such option."""
    # The pid is 0 if the process has exited already. To ionice, 0 would mean the agent's own process group.
    if pid:
        with suppress(OSError):
            await run_child(("ionice", "--class", "idle", "--pgid", str(pid)), IONICE_TIMEOUT_S)


def _build_payload(name: str, run: ToolRun, image: str, memory_bytes: int, host: EngineHost) -> dict[str, object]:
    """Build Podman's request to create the sandboxed container for one run of a tool."""
    # The host's default memory limit is 0 if it cannot enforce one. The container then gets no limit either.
    enforced_bytes = min(memory_bytes, host.limits.memory_bytes)
    allowed_bytes = enforced_bytes or memory_bytes  # for GOMEMLIMIT, which also works without an enforced limit
    shares = 0 if host.is_rootless else CPU_SHARES
    template = TaskTemplate(
        image=image,
        command=run.arguments,
        # The tools are Go programs. Near GOMEMLIMIT they collect garbage more often, which keeps them below the
        # container's memory limit.
        environment={**run.environment, "HOME": TOOL_TMP, "GOMEMLIMIT": str(allowed_bytes * 3 // 4), "NO_COLOR": "1"},
        user="0",  # the owner of the mounts
        working_dir="/",
        read_only=True,
        cap_drop=("ALL",),
        # Rootless Podman usually lacks the CPU controller, and may lack the one for memory.
        limits=Resources(cpus=0 if host.is_rootless else 1, memory_bytes=enforced_bytes),
        options=ContainerOptions(network=NetworkMode.NONE, oom_score_adj=1000, cpu_shares=shares),
    )

    mounts: list[dict[str, object]] = []
    for access, directories in (("ro", run.read_only), ("rw", run.writable)):
        for target, source in directories.items():
            options = ["bind", "noexec", "z", access]
            mounts.append({"type": "bind", "source": str(source), "destination": target, "options": options})

    # The container belongs to no task, service or cluster, so those ids are empty.
    spec = ContainerSpec(TaskId(""), ServiceId(""), name, apply_container_defaults(template, host.limits))
    # A container inherits its image's labels. Blank the labels that identify a task's container, so that an image
    # cannot make the agent mistake this container for a task.
    labels = {CLUSTER_LABEL: "", NODE_LABEL: "", **declared_annotations_label(template)}
    # With `timeout`, Podman itself kills the container if the agent has not removed it long after its time limit.
    overrides = {"labels": labels, "image_volume_mode": "ignore", "timeout": 2 * RUN_TIMEOUT_S}
    return container_payload(spec, "", NodeId(""), "", mounts) | overrides
