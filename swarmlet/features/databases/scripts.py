"""The commands that run in a server's container: any engine's guard, start check or flush, and the examination."""

import shlex
from collections.abc import Sequence

from swarmlet.features.databases.directories import find_declared_directory
from swarmlet.features.databases.interface import Absent
from swarmlet.features.databases.shell import CHECK_FUNCTIONS
from swarmlet.features.databases.table import ENGINES
from swarmlet.model.databases import DatabaseKind, list_command_arguments
from swarmlet.model.spec import TaskTemplate

# The container's first process and its children are its programs. Sessions and health checks have another parent.
# `set --` splits what follows the name in /proc/PID/stat into the state and the parent.
_LIST_OTHER_PROGRAMS = r"""
list_other_programs() {
  servers=$1
  for file in /proc/[0-9]*/stat; do
    read -r line 2>/dev/null <"$file" || continue
    name=${line#*\(} && name=${name%\)*} && set -- ${line##*\) }
    case " $servers " in *" $name "*) continue ;; esac
    case "${line%% *} $name" in
      "1 podman-init" | "1 catatonit" | "1 tini" | "1 dumb-init" | "1 sh" | "1 bash") ;;
      "1 "*) echo "writer the program $name" ;;
      *) [ "$2" != 1 ] || [ "$1" = Z ] || echo "writer the program $name" ;;
    esac
  done
}
unexamined() { echo "error $*"; exit 1; }
"""


def _build_examination() -> str:
    branches = []
    for engine in ENGINES.values():
        if not isinstance(engine.examiner, Absent):
            pattern = shlex.quote(engine.examiner.process_pattern)
            branches.append(f"is_running {pattern}; then {engine.examiner.script}")

    engines = [ENGINES[kind] for kind in DatabaseKind]
    *names, last_name = [engine.name for engine in engines if not isinstance(engine.examiner, Absent)]
    lines = [
        _LIST_OTHER_PROGRAMS,
        "if " + "\nelif ".join(branches),
        f'else unexamined "it runs no {", ".join(names)} or {last_name} server"',
        "fi",
        "echo examined\n",
    ]
    return "\n".join(lines)


EXAMINE = _build_examination()
"""Asks whichever server runs in a container what a start from a snapshot would lose, and what writes without a client.

Each finding is a line that begins with `volatile` or `writer`. They are complete only if a line `examined` follows.
"""


def build_guard(template: TaskTemplate, image_environment: Sequence[str]) -> str:
    """Return the script that must run before a container's command, or "" if it starts no server that needs one.

    Args:
        template: The decrypted template, with the image's entry point and command where it has none of its own.
        image_environment: The image's `NAME=value` entries.
    """
    variables = {}
    for entry in image_environment:
        name, _, value = entry.partition("=")
        variables[name] = value

    words = list_command_arguments(template)
    for kind, engine in ENGINES.items():
        if isinstance(engine.build_guard, Absent):
            continue
        if script := engine.build_guard(words, find_declared_directory(template, kind), variables):
            return script
    return ""


def build_argv(script: str, template: TaskTemplate) -> tuple[str, ...]:
    """Return the command that runs a script in a container of a decrypted template."""
    return ("sh", "-c", CHECK_FUNCTIONS + script, "swarmlet", *list_command_arguments(template))
