"""Derive a plain process's user, command, environment and working directory from a task template.

The image `NAME:TAG` is the directory `IMAGES/NAME/TAG` (PATH entries cannot contain a colon). Its `bin` comes first in
PATH, and it is the default working directory. The image `scratch` always exists and is empty.

Unsupported settings are rejected by name rather than ignored: mounts, a read-only root, capabilities and most container
options. Harmless ones (`init`, logging, annotations, host namespaces) are accepted. Resource limits and shares count
for scheduling but are not enforced: the process has no cgroup, and RLIMIT_AS limits address space, not memory.
"""

import grp
import os
import pwd
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from swarmlet._util import strict_paths
from swarmlet.model.service.container import ContainerOptions, NetworkMode, SecurityOptions
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerFailed, ContainerSpec, ImageUnavailable

SCRATCH = "scratch"
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

_IGNORED_OPTIONS = frozenset({
    "init", "stop_signal", "logging", "annotations", "network", "host_namespaces", "stdin_open", "cpu_shares",
    "oom_score_adj",
})  # fmt: skip
"""The container options that are not refused merely because they differ from their defaults."""


def refuse_unsupported(template: TaskTemplate) -> None:
    """Raise `ContainerFailed` if the template uses settings that a plain process cannot have."""
    unsupported_values = {
        "mounts": template.mounts,
        "read_only": template.read_only,
        "cap_add": template.cap_add,
        "cap_drop": template.cap_drop,
    }
    setting_names = [key for key, value in unsupported_values.items() if value]

    # Any other option that differs from its default is unsupported. Privilege escalation may have either value.
    default_options = ContainerOptions(
        security=SecurityOptions(allow_privilege_escalation=template.options.security.allow_privilege_escalation)
    )
    for name in ContainerOptions.model_fields:
        if name not in _IGNORED_OPTIONS and getattr(template.options, name) != getattr(default_options, name):
            setting_names.append(name)
    if template.options.network is NetworkMode.NONE:
        setting_names.append("network_mode: none")

    if setting_names:
        raise ContainerFailed(
            f"the process runtime does not support {', '.join(setting_names)}: remove it, or use a node with Podman"
        )


def resolve_uid_gid(user: str) -> tuple[int, int] | None:
    """Resolve a Compose `user[:group]` to (uid, gid). Return None to keep the agent's identity."""
    if not user:
        return None
    name, _, group = user.partition(":")
    uid, primary_gid = _resolve_user(name)
    gid = _resolve_group(group) if group else primary_gid
    if (uid, gid) == (os.getuid(), os.getgid()):
        return None
    if os.geteuid() != 0:
        raise ContainerFailed(f"only an agent running as root can run a process as user {user}")
    return uid, gid


def _resolve_user(name: str) -> tuple[int, int]:
    """Return a user's uid and primary gid. A numeric user without an account gets group 0."""
    try:
        entry = pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
    except KeyError:
        if name.isdecimal():
            return int(name), 0
        raise ContainerFailed(f"this node has no user {name}") from None
    return entry.pw_uid, entry.pw_gid


def _resolve_group(name: str) -> int:
    try:
        return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        raise ContainerFailed(f"this node has no group {name}") from None


def image_directory(images: Path, image: str) -> Path | None:
    """Return an image's directory, or None for `scratch`. Raises `ImageUnavailable` if it is missing."""
    if image == SCRATCH:
        return None
    name = PurePosixPath(image.replace(":", "/"))
    if name.is_absolute() or ".." in name.parts:
        raise ImageUnavailable(image, f"the process runtime needs an image name under {images}, without '..'")
    folder = images / name
    if not strict_paths.is_dir(folder):
        raise ImageUnavailable(image, f"the process runtime needs the directory {folder}, which does not exist")
    return folder


def build_command(template: TaskTemplate) -> tuple[str, ...]:
    """Return the entrypoint followed by the command. Raises `ContainerFailed` if both are empty."""
    command = (*(template.entrypoint or ()), *(template.command or ()))
    if not command:
        raise ContainerFailed(f"a process needs a command, and image {template.image} has none: set `command`")
    return command


def build_environment(spec: ContainerSpec, image: Path | None, ports: Mapping[int, int]) -> dict[str, str]:
    """Build a process's environment.

    `PORT_<target>` is the local port to listen on for each target port, and `PORT` is that of the first.
    """
    environment = {"PATH": DEFAULT_PATH, "HOME": "/", "LANG": "C.UTF-8"}
    environment |= spec.template.environment
    environment |= spec.environment
    if spec.files_dir:
        environment["SWARMLET_FILES"] = spec.files_dir
    if image is not None:
        environment["PATH"] = f"{image / 'bin'}:{environment['PATH']}"
    environment |= {f"PORT_{target}": str(local) for target, local in ports.items()}
    if ports:
        environment["PORT"] = str(next(iter(ports.values())))
    return environment
