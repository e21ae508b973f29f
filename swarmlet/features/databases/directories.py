"""The data directory that a service gives its database server, which a deploy must not change unnoticed."""

from itertools import pairwise
from posixpath import normpath

from swarmlet.features.databases.interface import Absent
from swarmlet.features.databases.table import ENGINES
from swarmlet.model.databases import DatabaseKind, identify_server, list_command_arguments
from swarmlet.model.spec import TaskTemplate

IMAGE_DEFAULT = "the image's default"
"""Stands for a data directory that is not known, and so differs from any that a file names."""
_DIRECTORIES = {kind: row.data_directory for kind, row in ENGINES.items() if not isinstance(row.data_directory, Absent)}


def find_declared_directory(template: TaskTemplate, kind: DatabaseKind | None) -> str:
    """Return the data directory that a decrypted template gives its database server, or "" if it names none."""
    directory = ""
    options = list(_DIRECTORIES[kind].ambiguous_options) if kind in _DIRECTORIES else []
    # The settings of every engine count, because a server's image may have any name.
    for settings in _DIRECTORIES.values():
        options += settings.options
        for variable in settings.variables:
            directory = directory or template.environment.get(variable, "")

    # An option overrides the variable. Its value follows `=`, or else is the next argument.
    for argument, next_argument in pairwise([*list_command_arguments(template), ""]):
        option, _, value = argument.partition("=")
        if option in options:
            directory = value or next_argument
    return normpath(directory) if directory else ""


def find_data_directory(template: TaskTemplate) -> str:
    """Return the directory in which a database server keeps its files, or "" if the template runs no known one."""
    kind = identify_server(template)
    if directory := find_declared_directory(template, kind):
        return directory
    if kind not in _DIRECTORIES:
        return ""
    # Images differ in their defaults. A mount at the usual directory shows that this image uses it.
    usual_directory = _DIRECTORIES[kind].usual_path
    is_mounted = any(normpath(mount.target) == usual_directory for mount in template.mounts)
    return usual_directory if is_mounted else IMAGE_DEFAULT
