"""Keep a first deploy from starting empty beside the data that the project has under Docker."""

import os
import re
import shutil
import subprocess  # nosec B404 # runs docker, without a shell
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.client import ApiClient
from swarmlet.compose import ComposeInputs, check_stack
from swarmlet.errors import ActionFailed
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.model.deployments import RiskKind
from swarmlet.model.spec import MountKind

ADOPTION_LOCK = "adopt"
"""The token that locks the volumes which `swarmlet adopt` has not filled yet."""
DOCKER_TIMEOUT_S = 10.0
ROOT = Path("/")
DEFAULT_DATA_ROOTS = ("var/lib/docker", "var/snap/docker/common/var-lib-docker", "home/*/.local/share/docker")
"""The data directories of the package, the snap and rootless Docker, as patterns below `ROOT`."""
DAEMON_SETTINGS = (
    "etc/docker/daemon.json",
    "home/*/.config/docker/daemon.json",
    "etc/default/docker",
    "etc/systemd/system/docker.service",
    "etc/systemd/system/docker.service.d/*.conf",
    "lib/systemd/system/docker.service",
)
"""The files in which people move Docker's data to another disk, as patterns below `ROOT`."""
PATH_VALUE = r"""["]?[\s:=]+(?:["']/(?P<quoted>[^"']+)|/(?P<bare>[^\s"']+))"""
"""Matches the absolute path after both a JSON key and an option, also in a file with a syntax error."""


def check_docker_volumes(client: ApiClient, stack: str, project: ComposeInputs, accepted: Collection[str]) -> None:
    """Raise `ActionFailed` if a new stack lacks a volume that this node's Docker has, unless that risk is accepted.

    For a cluster elsewhere it only warns, because the Docker of a laptop usually has development data.
    """
    has_had_docker = shutil.which("docker") or _list_data_roots()
    if not has_had_docker:
        return
    names: set[str] = set()
    for spec in check_stack(stack, project).services.values():
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source and not mount.driver_options:
                names.add(mount.source)
    if names:
        names = find_docker_volumes(names)
    if not names or any(view.name == stack and view.deployment for view in client.call(LIST_STACKS)):
        return
    names -= {volume.name for volume in client.call(LIST_VOLUMES) if volume.lock != ADOPTION_LOCK}
    open_names = sorted(name for name in names if f"{RiskKind.DETACHES_DATA}:{name}" not in accepted)
    if not open_names:
        return

    cause = f"{stack} would start without the data that Docker has here in {', '.join(open_names)}"
    if client.addresses[0].socket_path is None:
        print(f"warning: {cause}. On a project's server, 'swarmlet adopt' takes it over.", file=sys.stderr)
        return
    options = " ".join(f"--accept-risk {RiskKind.DETACHES_DATA}:{name}" for name in open_names)
    raise ActionFailed(
        "DataInDocker", f"{cause}. Run 'swarmlet adopt' to take it over, or 'swarmlet deploy {options}'."
    )


def find_docker_volumes(names: set[str]) -> set[str]:
    """Return the `names` that are Docker volumes on this host, whether or not the daemon runs."""
    command = ["docker", "volume", "ls", "--quiet"]
    with suppress(OSError, subprocess.SubprocessError):
        listing = subprocess.run(command, capture_output=True, text=True, timeout=DOCKER_TIMEOUT_S, check=True)  # nosec B603
        return names & set(listing.stdout.split())

    # People stop or uninstall Docker to free its ports, and its data stays. Only root can look there, but on a server
    # only root can reach the agent's socket too.
    names_on_disk = set()
    for data_root in _list_data_roots():
        for name in names:
            if os.path.isdir(data_root / "volumes" / name):  # noqa: PTH112 (Path raises without access)
                names_on_disk.add(name)
    return names_on_disk


def _list_data_roots() -> list[Path]:
    """Return the directories in which Docker has kept data on this host, or was told to."""
    settings_files = _find_paths(DAEMON_SETTINGS)
    settings_files += _read_path_setting("config-file", settings_files)
    return _find_paths(DEFAULT_DATA_ROOTS) + _read_path_setting("data-root", settings_files)


def _read_path_setting(name: str, files: Iterable[Path]) -> list[Path]:
    """Return the paths that the readable `files` give for one of the daemon's settings."""
    paths = []
    for file in files:
        with suppress(OSError):
            for setting in re.finditer(name + PATH_VALUE, file.read_text(errors="replace")):
                paths.append(ROOT / (setting["quoted"] or setting["bare"]))
    return paths


def _find_paths(patterns: Iterable[str]) -> list[Path]:
    """Return the paths below `ROOT` that match a pattern and that this user can reach."""
    paths: list[Path] = []
    for pattern in patterns:
        with suppress(OSError):
            paths.extend(ROOT.glob(pattern))
    return paths
