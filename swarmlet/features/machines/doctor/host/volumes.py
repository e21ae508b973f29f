"""Collects the facts about a host's volume storage."""

import os
import shutil
import subprocess
from pathlib import Path

from swarmlet.features.machines.doctor.host.basics import measure_disk_space
from swarmlet.features.machines.doctor.host.checks import VOLUME_PROGRAMS
from swarmlet.features.machines.doctor.host.facts import VolumeFacts
from swarmlet.features.volumes.storage.helper import IMAGE_NAME, POOL_NAME, SOCKET_NAME
from swarmlet.features.volumes.storage.helper.linux import PATH
from swarmlet.node.config import Config

TIMEOUT_S = 10.0
STAT_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


def collect_volume_facts(config: Config) -> VolumeFacts:
    """Examine the programs, kernel support, helper and pool that volumes need. Raises `OSError`."""
    directory = config.volumes.dir
    is_root = os.geteuid() == 0
    pool_file = directory / IMAGE_NAME
    pool = directory / POOL_NAME
    has_btrfs = "btrfs" in Path("/proc/filesystems").read_text().split()
    pool_missing_bytes = 0
    if pool_file.exists():
        allocated_bytes = pool_file.stat().st_blocks * STAT_BLOCK_BYTES
        pool_missing_bytes = max(0, config.volumes.pool_size - allocated_bytes)
    return VolumeFacts(
        disk=measure_disk_space(directory),
        missing_programs=tuple(program for program in VOLUME_PROGRAMS if not shutil.which(program, path=PATH)),
        is_root=is_root,
        # `_run` returns None for a command that fails, so these two test whether the command succeeds.
        has_btrfs=has_btrfs or _run("modprobe", "--dry-run", "btrfs") is not None,
        has_namespaces=is_root or _run("unshare", "--user", "--map-root-user", "--mount", "true") is not None,
        lacks_helper=is_root and _lacks_helper(config),
        pool_missing_bytes=pool_missing_bytes,
        pool=measure_disk_space(pool) if pool.is_mount() else None,
        is_pool_read_only=pool.is_mount() and bool(os.statvfs(pool).f_flag & os.ST_RDONLY),
    )


def _lacks_helper(config: Config) -> bool:
    """Return whether this node runs in the systemd sandbox, but no helper unit listens in its volumes directory."""
    service_command = _run("systemctl", "show", "--property=ExecStart", "swarmlet") or ""
    is_systemd_service = str(config.file.absolute()) in service_command
    if not is_systemd_service:
        return False
    unit = _run("systemctl", "show", "--property=ActiveState,Listen", "swarmlet-volumes.socket") or ""
    return "ActiveState=active" not in unit or str(config.volumes.dir / SOCKET_NAME) not in unit


def _run(*command: str) -> str | None:
    """Return a command's output, or None if it fails."""
    try:
        return subprocess.run(
            command, env={"PATH": PATH}, capture_output=True, text=True, timeout=TIMEOUT_S, check=True
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None
