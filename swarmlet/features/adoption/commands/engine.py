"""Query and control Docker through its own command, which honours the user's `DOCKER_HOST` and context."""

import glob
import os
import stat
import subprocess  # nosec B404 # runs docker, without a shell
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TypeVar

from msgspec import json

from swarmlet.errors import ActionFailed
from swarmlet.features.adoption.core import docker
from swarmlet.features.adoption.core.planning import Survey

COMMAND_TIMEOUT_S = 120.0
LISTING_RETRIES_MAX = 2
NAME_SEARCH_DEPTH = 3
"""How far below a mount point a host name is looked for. A mount may be a whole disk of media."""
T = TypeVar("T")


def run_docker(*arguments: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run `docker`, and return its output. Raises `ActionFailed`."""
    name = f"docker {arguments[0]}"
    try:
        process = subprocess.run(  # nosec B603 B607
            ["docker", *arguments], stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_s, check=False
        )
    except FileNotFoundError:
        raise ActionFailed("DockerFailed", "docker is not installed: run this on the project's server") from None
    except subprocess.TimeoutExpired:
        raise ActionFailed("DockerFailed", f"'{name}' did not finish in {timeout_s:g} s: see 'docker ps'") from None
    if process.returncode:
        cause = " ".join(process.stderr.decode(errors="replace").split()) or f"status {process.returncode}"
        raise ActionFailed("DockerFailed", f"'{name}' has failed: {cause}")
    return process.stdout.decode(errors="replace")


def describe_daemon() -> docker.Daemon:
    """Return the daemon's settings."""
    return json.decode(run_docker("info", "--format", "{{json .}}"), type=docker.Daemon)


def list_containers(project: str = "") -> list[docker.Container]:
    """Return the containers of a Compose project, or all of the host."""
    selection = [f"--filter=label={docker.LABEL_PREFIX}project={project}"] if project else []

    def list_and_inspect() -> list[docker.Container]:
        ids = run_docker("ps", "--all", "--quiet", "--no-trunc", *selection).split()
        return _inspect("container", ids, list[docker.Container])

    for _ in range(LISTING_RETRIES_MAX):
        with suppress(ActionFailed):  # a short-lived container can vanish between the two commands
            return list_and_inspect()
    return list_and_inspect()


def survey_project(project: str, containers: Sequence[docker.Container]) -> Survey:
    """Collect what planning needs to know about a project, given all containers of the host."""
    own = [container for container in containers if container.project == project]
    image_ids = {container.image_id for container in own}
    volume_names: set[str] = set()
    written_paths = {}
    contentless_paths = {}
    for container in own:
        volume_names.update(mount.name for mount in container.mounts if mount.type == "volume")
        written_paths[container.id] = list_written_paths(container.id)
        contentless_paths[container.id] = _find_contentless_paths(container, written_paths[container.id])
    real_paths: dict[str, str] = {}
    for container in containers:
        real_paths |= {mount.source: os.path.realpath(mount.source) for mount in container.mounts if mount.source}

    images = _inspect("image", image_ids, list[docker.Image])
    volumes = _inspect("volume", volume_names, list[docker.Volume])
    return Survey(
        containers,
        images=dict(zip(image_ids, images, strict=True)),
        volumes={volume.name: volume for volume in volumes},
        written_paths=written_paths,
        host_named_paths={container.id: find_host_named_path(container) for container in own},
        real_paths=real_paths,
        contentless_paths=contentless_paths,
    )


def list_written_paths(container_id: str) -> list[str]:
    """Return the paths that a container has added, changed or deleted outside its mounts, with their directories."""
    return [change[2:] for change in run_docker("diff", container_id).splitlines()]  # such as `A /tmp/file`


def find_host_named_path(container: docker.Container) -> str:
    """Return a path in a container's writable mounts that has its host name, such as RabbitMQ's `rabbit@NAME`."""
    if not container.config.hostname:
        return ""
    sources = [mount.source for mount in container.mounts if mount.is_writable and mount.source]
    for source in sources:
        for depth in range(NAME_SEARCH_DEPTH):
            pattern = f"{glob.escape(source)}/{'*/' * depth}*{glob.escape(container.config.hostname)}*"
            if paths := glob.glob(pattern):  # noqa: PTH207 # Path.glob fails on an unreadable directory
                return min(paths)
    return ""


def stop_containers(containers: Sequence[docker.Container]) -> None:
    """Stop containers at the same time, each with its own signal and grace period."""
    grace_s = max(container.config.stop_timeout or 0 for container in containers)
    run_docker("stop", *(container.id for container in containers), timeout_s=COMMAND_TIMEOUT_S + grace_s)


def _find_contentless_paths(container: docker.Container, paths: Sequence[str]) -> set[str]:
    """Return the paths that are neither files nor links in a running container. Any other path may have content."""
    contentless_paths = set()
    for path in paths if container.state.pid else ():
        with suppress(OSError):
            mode = os.lstat(f"/proc/{container.state.pid}/root{path}").st_mode
            if not (stat.S_ISREG(mode) or stat.S_ISLNK(mode)):
                contentless_paths.add(path)
    return contentless_paths


def _inspect(kind: str, names: Collection[str], result: type[list[T]]) -> list[T]:
    return json.decode(run_docker(kind, "inspect", "--", *names), type=result) if names else []
