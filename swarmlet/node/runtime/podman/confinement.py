"""Apply a `Confinement` to a container.

Podman can limit a writable layer only on XFS with project quotas. So before the first start, the layer's two empty
directories are replaced by links into a limited file system. Without that file system, the container cannot start.
"""

import asyncio
import os
import stat
from pathlib import Path

import structlog
from msgspec.structs import replace

from swarmlet._util import strict_paths
from swarmlet.node.runtime.interface import LAYER_LABEL, LOG_BYTES_MAX, ContainerFailed, ContainerSpec
from swarmlet.node.runtime.podman.defaults import DefaultLimits
from swarmlet.node.runtime.podman.responses import ContainerInspection

log = structlog.get_logger()


def lower_limits(spec: ContainerSpec, defaults: DefaultLimits) -> ContainerSpec:
    """Cap a confined container's own limits, after the defaults were applied. Rootless Podman has no others."""
    if spec.confinement is None:
        return spec
    template = spec.template
    memory_bytes = min(template.limits.memory_bytes, spec.confinement.memory_bytes)
    pids = template.limits.pids if 0 < template.limits.pids < defaults.pids else defaults.pids
    limits = template.limits.model_copy(update={"memory_bytes": memory_bytes, "pids": pids})
    log_bytes = min(template.options.logging.size_bytes_max, LOG_BYTES_MAX)
    logging = template.options.logging.model_copy(update={"size_bytes_max": log_bytes})
    options = template.options.model_copy(update={"logging": logging})
    return replace(spec, template=template.model_copy(update={"limits": limits, "options": options}))


async def move_writable_layer(container: ContainerInspection) -> None:
    """Move the layer of a container that has never run to the directory in its label, if any."""
    directory = container.labels.get(LAYER_LABEL)
    if not directory:
        return
    if not container.upper_dir:
        log.warning("podman.layer_not_limited", container=container.id, hint="use the storage driver 'overlay'")
        return
    try:
        for original in (Path(container.upper_dir), Path(container.work_dir)):
            await asyncio.to_thread(_replace_with_link, original, Path(directory, container.id, original.name))
    except OSError as error:
        # Without the system's words for a full disk, since the host has not run out of anything.
        raise ContainerFailed(f"its files cannot be kept within its disk limit (error {error.errno})") from None


def _replace_with_link(original: Path, target: Path) -> None:
    if strict_paths.is_symlink(original):
        return
    if strict_paths.exists(original):  # an interrupted attempt may have removed it
        status = original.stat()
        target.mkdir(parents=True, exist_ok=True)
        os.chown(target, status.st_uid, status.st_gid)
        target.chmod(stat.S_IMODE(status.st_mode))
        if strict_paths.exists(original / "work"):  # the kernel leaves it if Podman has mounted the layer already
            (original / "work").rmdir()
        original.rmdir()
    original.symlink_to(target)
