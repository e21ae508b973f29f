"""Keep a first deploy from starting empty beside the data that the project has under Docker."""

import os
import re
import subprocess  # nosec B404 # runs docker, without a shell
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.relay import SYSTEM_SOCKET
from swarmlet.cli.output import print_warnings
from swarmlet.client import ApiClient
from swarmlet.compose import ComposeInputs, check_stack
from swarmlet.errors import ActionFailed
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.model.deployments import RiskKind
from swarmlet.model.spec import MountKind
from swarmlet.model.warnings import WarningKind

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


class Search(NamedTuple):
    """The result of looking for volumes of Docker."""

    names: set[str]
    """The volumes that exist."""
    obstacle: str = ""
    """Why others may exist too."""


def check_docker_volumes(client: ApiClient, stack: str, project: ComposeInputs, accepted: Collection[str]) -> None:
    """Raise `ActionFailed` if a new stack lacks a volume that this node's Docker has, unless that risk is accepted.

    A volume counts as Docker's if that cannot be ruled out. On a computer that is no node it only warns, because the
    Docker of a laptop usually has development data.
    """
    names: set[str] = set()
    for spec in check_stack(stack, project).services.values():
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source and not mount.driver_options:
                names.add(mount.source)
    if not names:
        return
    search = find_docker_volumes(names)
    is_on_node = client.addresses[0].socket_path is not None or os.path.exists(SYSTEM_SOCKET)  # noqa: PTH110
    if not (search.obstacle and is_on_node):
        names = search.names
    if not names or any(view.name == stack and view.deployment for view in client.call(LIST_STACKS)):
        return
    names -= {volume.name for volume in client.call(LIST_VOLUMES) if volume.lock != ADOPTION_LOCK}
    open_names = sorted(name for name in names if f"{RiskKind.DETACHES_DATA}:{name}" not in accepted)
    if not open_names:
        return

    if search.names.issuperset(open_names):
        cause = f"{stack} would start without the data that Docker has here in {', '.join(open_names)}."
        remedy = "Run 'swarmlet adopt' to take it over"
    else:
        cause = f"Docker may have data for {stack} here in {', '.join(open_names)}, but {search.obstacle}."
        remedy = "Try again as root while Docker responds"
    if not is_on_node:
        print_warnings(
            WarningKind.DATA_IN_LOCAL_DOCKER.describe(f"{cause} On a project's server, 'swarmlet adopt' takes it over.")
        )
        return
    options = " ".join(f"--accept-risk {RiskKind.DETACHES_DATA}:{name}" for name in open_names)
    raise ActionFailed("DataInDocker", f"{cause} {remedy}, or 'swarmlet deploy {options}'.")


def find_docker_volumes(names: set[str]) -> Search:
    """Look for Docker volumes with these names on this host, whether or not the daemon runs."""
    obstacle = ""
    command = ["docker", "volume", "ls", "--quiet"]
    try:
        listing = subprocess.run(command, capture_output=True, text=True, timeout=DOCKER_TIMEOUT_S, check=True)  # nosec B603
    except subprocess.TimeoutExpired:
        obstacle = "its daemon does not respond"
    except (OSError, subprocess.SubprocessError):
        pass  # people stop or uninstall Docker to free its ports, and its data stays
    else:
        # The command may be set to another daemon than the one that has the data, so the disk counts too.
        return Search(names.intersection(listing.stdout.split()) | _search_disk(names).names)
    on_disk = _search_disk(names)
    return Search(on_disk.names, obstacle or on_disk.obstacle)


def _search_disk(names: set[str]) -> Search:
    """Look into the directories in which Docker has kept data on this host, or was told to."""
    errors: list[OSError] = []
    settings_files = _find_paths(DAEMON_SETTINGS, errors)
    settings_files += _read_path_setting("config-file", settings_files, errors)
    configured_roots = _read_path_setting("data-root", settings_files, errors)

    names_on_disk = set()
    for data_root in _find_paths(DEFAULT_DATA_ROOTS, errors) + configured_roots:
        with _collect(errors):
            names_on_disk.update(names.intersection(path.name for path in (data_root / "volumes").iterdir()))
    if errors:
        return Search(names_on_disk, f"{errors[0].filename} cannot be read ({errors[0].strerror})")
    return Search(names_on_disk)


def _read_path_setting(name: str, files: Iterable[Path], errors: list[OSError]) -> list[Path]:
    """Return the paths that `files` give for one of the daemon's settings."""
    paths = []
    for file in files:
        with _collect(errors):
            # Not a user's file: Docker reads it, and a file with any bytes may name its directory.
            for setting in re.finditer(name + PATH_VALUE, file.read_text(errors="replace")):
                paths.append(ROOT / (setting["quoted"] or setting["bare"]))
    return paths


def _find_paths(patterns: Iterable[str], errors: list[OSError]) -> list[Path]:
    """Return the paths below `ROOT` that may match a pattern. Unlike `glob`, this overlooks no unreadable directory."""
    paths: list[Path] = []
    for pattern in patterns:
        if "*" not in pattern:
            paths.append(ROOT / pattern)
            continue
        directory, _, rest = pattern.partition("/*")
        suffix, _, below = rest.partition("/")
        with _collect(errors):
            matches = [path for path in sorted((ROOT / directory).iterdir()) if path.name.endswith(suffix)]
            # Another user's private home has that user's own Docker, whose projects are not this user's.
            paths += [path / below for path in matches if not below or os.access(path, os.X_OK)]
    return paths


@contextmanager
def _collect(errors: list[OSError]) -> Iterator[None]:
    """Add an error to `errors`, unless it shows that a path does not exist."""
    try:
        yield
    except (FileNotFoundError, NotADirectoryError):
        pass
    except OSError as error:
        errors.append(error)
