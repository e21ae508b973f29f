"""What a temporary container, which loads a dump or converts data, gets of its service's mounts and files.

It has no network, and of all volumes only a new directory or a copy. So it cannot change real data. It must still have
each file that the server reads at its start. If it cannot, no dump is made and no conversion begins.
"""

import re
from pathlib import PurePosixPath

from swarmlet.model.databases import list_command_arguments
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.spec import Mount, MountKind, TaskTemplate

INIT_SCRIPTS = PurePosixPath("/docker-entrypoint-initdb.d")
"""Database images run the scripts in this directory on an empty volume. A dump already contains their results."""
_FILE_VARIABLE = re.compile(r"(POSTGRES|POSTGRESQL|MYSQL|MARIADB)_\w+_FILE")
_FILE_SETTING = re.compile(
    r"(?:--|-c)?(?:(?:config|hba|ident|init|defaults|defaults.extra|ssl.\w+).file|ssl.(?:ca|cert|key))=(.*)"
)
"""Matches the options of PostgreSQL and MySQL that name a file to read, unlike those for logs and process ids."""
_CONFIGURATION_PATHS = tuple(map(PurePosixPath, ("/etc/mysql", "/etc/my.cnf", "/etc/my.cnf.d")))
"""MySQL reads these unasked. Some of their settings, such as the page size, are fixed when the data is created."""


def build_temporary_template(template: TaskTemplate, target: str, *, keeps_image_scripts: bool) -> TaskTemplate:
    """Return a service's decrypted template for a temporary container.

    Args:
        target: Where the service mounts the volume on which the container works.
        keeps_image_scripts: Whether the init scripts that are built into the image may run. Mounted ones never do.
    """
    mounts = [Mount(kind=MountKind.VOLUME, target=target)]
    needed_mounts = _find_needed_mounts(template)
    for mount in template.mounts:
        if _is_init_script(mount.target):
            continue
        if mount.kind is MountKind.TMPFS:
            mounts.append(mount)
        elif mount.kind is MountKind.BIND and (mount.read_only or mount in needed_mounts.values()):
            mounts.append(mount.model_copy(update={"read_only": True}))
    if not keeps_image_scripts:
        mounts.append(Mount(kind=MountKind.TMPFS, target=str(INIT_SCRIPTS), mode=0o755))

    files = tuple(file for file in template.files if not _is_init_script(file.target))
    settings = {"network": NetworkMode.NONE, "devices": (), "dns": (), "dns_search": (), "dns_options": ()}
    options = template.options.model_copy(update=settings)
    return template.model_copy(update={"mounts": tuple(mounts), "files": files, "options": options})


def explain_missing_file(template: TaskTemplate, copied_target: str = "") -> str:
    """Return why a temporary container of a decrypted template would not start, with the remedy, or else "".

    Args:
        copied_target: The mount point of the volume of which the container gets a copy. A load begins without data.
    """
    for path in _list_named_files(template):
        if path.is_relative_to(INIT_SCRIPTS):
            return f"The server needs {path}, but a temporary container has no init scripts. Mount that file elsewhere."
    for path, mount in _find_needed_mounts(template).items():
        is_copied = PurePosixPath(mount.target) == PurePosixPath(copied_target)
        if mount.kind is MountKind.VOLUME and not is_copied:
            return (
                f"The server needs {path}, but a temporary container does not get the volume at {mount.target}. "
                "Provide it as a secret or a config, or from a project directory that is mounted with ':ro'."
            )
    return ""


def _list_named_files(template: TaskTemplate) -> list[PurePosixPath]:
    """Return the files that a service's variables and command name for the server's start, including its program."""
    words = list_command_arguments(template)
    names = [value for name, value in template.environment.items() if _FILE_VARIABLE.fullmatch(name)]
    names += words[:1]
    for word in words:
        if setting := _FILE_SETTING.fullmatch(word):
            names.append(setting[1])
    return [PurePosixPath(name) for name in names if name.startswith("/")]


def _find_needed_mounts(template: TaskTemplate) -> dict[PurePosixPath, Mount]:
    """Return the mounts that the server reads at its start, each by a path that it provides."""
    mounts = {PurePosixPath(mount.target): mount for mount in template.mounts}
    targets = mounts.keys() | {PurePosixPath(file.target) for file in template.files}
    needed_mounts = {}
    for path in _list_named_files(template):
        innermost = next((place for place in (path, *path.parents) if place in targets), None)
        if innermost in mounts:
            needed_mounts[path] = mounts[innermost]
    for target, mount in mounts.items():
        if any(map(target.is_relative_to, _CONFIGURATION_PATHS)):
            needed_mounts[target] = mount
    return needed_mounts


def _is_init_script(target: str) -> bool:
    return PurePosixPath(target).is_relative_to(INIT_SCRIPTS)
