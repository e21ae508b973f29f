"""The variables of a project: those of the shell, those that the cluster stores, and those of `.env`, in that order.

A fault in a line of `.env` is reported only if the stack uses that variable, since other programs read the file too.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet._util.text_files import UnreadableFile, read_exact_text
from swarmlet.compose import ComposeError, EnvValue, evaluate_env_file
from swarmlet.compose.parse_context import AbsentVariable
from swarmlet.errors import SwarmletError
from swarmlet.features.projects.commands.origins import list_tracked_paths

FILES_VARIABLE = "COMPOSE_FILE"
ENV_FILES_VARIABLE = "COMPOSE_ENV_FILES"
SETTING_PREFIX = "COMPOSE_"
"""These variables select a project's name and files. They cannot be stored."""


class ProjectVariables:
    """Looks up the variables of a project. The cluster is asked only for a variable that the shell lacks."""

    def __init__(
        self,
        paths: Sequence[Path],
        environment: Mapping[str, str],
        fetch_stored: Callable[[], Mapping[str, str]],
        *,
        is_commit: bool,
    ) -> None:
        """`paths` are the Compose files. `is_commit` says that Git tracks every file, although `.git` is gone."""
        self._paths = paths
        self._environment = environment
        self._fetch_stored = fetch_stored
        self._is_commit = is_commit
        self._used_names: set[str] = set()

    @cached_property
    def stored(self) -> Mapping[str, str]:
        """The variables that the cluster stores for the stack."""
        return self._fetch_stored()

    @cached_property
    def _lines(self) -> dict[str, EnvValue]:
        return _evaluate_project_files(self._paths, {**self.stored, **self._environment})

    def find(self, name: str) -> str | None:
        """Return the value of a variable, or None if it is not set."""
        if self._environment.get(name):
            return self._environment[name]
        self._used_names.add(name)
        line = self._lines.get(name)
        return self._environment.get(name, self.stored.get(name, line.value if line else None))

    def drop_empty(self, references: Iterable[AbsentVariable]) -> bool:
        """Unset the shell's empty variables for which the files need a value, and return whether there were any.

        A CI system passes a secret that it lacks like that. Only the parsed files tell where empty is a value, as in
        `${NAME:-}`, and they must be parsed again afterwards.
        """
        needed_names = {reference.name for reference in references if reference.is_plain or reference.default}
        empty_names = {name for name in needed_names if self._environment.get(name) == ""}
        if empty_names:
            self._environment = {name: value for name, value in self._environment.items() if name not in empty_names}
            vars(self).pop("_lines", None)  # the cached lines may refer to them
        return bool(empty_names)

    def note_env_file(self) -> None:
        """Take note that a service gets all of `.env`, whose lines must then agree with the stored variables."""
        self._used_names.update(self._lines.keys() & self.stored.keys())

    def require_sound_lines(self, stack: str) -> None:
        """Raise `ComposeError` if a line that was used is cut at a `$`, or contradicts a stored variable."""
        errors = []
        for name, line in self._list_used_lines():
            if name not in self.stored:
                errors += [line.fault] if line.fault else []
            elif line.value and line.value != self.stored[name] and not self._is_committed(Path(line.place.filename)):
                errors.append(_refuse_conflict(stack, name, line))
        if errors:
            errors[0].others = tuple(errors[1:])
            raise errors[0]

    def list_references(self) -> dict[str, bool]:
        """Return the variables that the used lines refer to, and whether each has a value."""
        references: dict[str, bool] = {}
        for name, line in self._list_used_lines():
            if name not in self.stored:
                references |= line.references
        return references

    def _list_used_lines(self) -> list[tuple[str, EnvValue]]:
        """Return the lines of the variables that were looked up, and of those that these lines refer to."""
        if not self._used_names:
            return []
        names = set(self._used_names)
        for name in self._used_names & (self._lines.keys() - self.stored.keys()):
            names.update(self._lines[name].references)
        return [(name, line) for name, line in self._lines.items() if name in names and name not in self._environment]

    def _is_committed(self, path: Path) -> bool:
        """Return whether Git tracks an env file. It then has the defaults of all stacks, and not those of this one."""
        return self._is_commit or path.name in list_tracked_paths(path.absolute().parent)[1]


def _refuse_conflict(stack: str, name: str, line: EnvValue) -> ComposeError:
    file = line.place.filename
    message = (
        f"this line and the variable that is stored with the stack {stack} have different values. To deploy the "
        f"line's value, run 'swarmlet env set --stack {stack} --file {file}'. To keep the stored one, delete the line."
    )
    return ComposeError(line.place, name, message)


def load_variables(folder: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of the folder's `.env` or of `COMPOSE_ENV_FILES`, overridden by the environment.

    The values are those that Docker Compose would use. Only `ProjectVariables` knows which of them a deploy refuses.
    """
    return _merge(_evaluate_files(folder, environment), environment)


def load_project_variables(paths: Sequence[Path], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for some Compose files like `load_variables`, before the stack's name is known."""
    return _merge(_evaluate_project_files(paths, environment), environment)


def list_compose_files(variables: Mapping[str, str]) -> list[Path]:
    """Return the files that `COMPOSE_FILE` selects."""
    separator = variables.get("COMPOSE_PATH_SEPARATOR") or os.pathsep
    return [Path(name) for name in variables.get(FILES_VARIABLE, "").split(separator) if name]


def _evaluate_project_files(paths: Sequence[Path], environment: Mapping[str, str]) -> dict[str, EnvValue]:
    """Return the lines of the `.env` next to the first Compose file."""
    # If the current directory's `.env` has selected these files with `COMPOSE_FILE`, its variables override them too.
    selecting_lines: dict[str, EnvValue] = {}
    with suppress(SwarmletError):
        local_lines = _evaluate_files(Path(), environment)
        if list_compose_files(_merge(local_lines, environment)) == list(paths):
            selecting_lines = local_lines
    return _evaluate_files(paths[0].parent, _merge(selecting_lines, environment)) | selecting_lines


def _evaluate_files(folder: Path, environment: Mapping[str, str]) -> dict[str, EnvValue]:
    lines: dict[str, EnvValue] = {}
    for path in _list_env_files(folder, environment):
        lines |= evaluate_env_file(read_exact_text(path), str(path), environment, earlier=lines)
    for name, line in lines.items():
        if line.fault and name.startswith(SETTING_PREFIX) and name not in environment:
            raise line.fault
    return lines


def _list_env_files(folder: Path, environment: Mapping[str, str]) -> Iterable[Path]:
    paths = [Path(name) for name in environment.get(ENV_FILES_VARIABLE, "").split(",") if name]
    if paths or environment.get("COMPOSE_DISABLE_ENV_FILE", "").lower() in ("1", "t", "true"):
        return paths
    dot_env = folder / ".env"
    try:
        return [dot_env] if strict_paths.exists(dot_env) and not strict_paths.is_dir(dot_env) else []
    except OSError as error:
        raise UnreadableFile(dot_env, error.strerror or str(error)) from error


def _merge(lines: Mapping[str, EnvValue], environment: Mapping[str, str]) -> dict[str, str]:
    values = {name: line.value for name, line in lines.items()}
    return {**values, **environment}
