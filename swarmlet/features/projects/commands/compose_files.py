"""Find and read a Compose project on this machine: its files, its name, and the variables and files they refer to.

The files and the name follow Docker Compose's rules (https://docs.docker.com/compose/how-tos/project-name/). The stack
is parsed here once to record which variables and files it needs, so that they can be sent to the agent. The parser
decides whether a missing file is an error, since it may be declared optional.
"""

import base64
import os
import re
import stat
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from swarmlet._util import strict_paths
from swarmlet._util.text_files import UnreadableFile, read_exact_text
from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.schema.stacks import ComposeFileText, DeployRequest
from swarmlet.cli.completion import complete_names
from swarmlet.compose import (
    CONTENT_BYTES_MAX,
    STACK_VARIABLE,
    CachingLookup,
    ComposeInputs,
    ComposeSource,
    ParsedStack,
    check_stack,
    declared_name,
)
from swarmlet.compose.stored_env_file import format_stand_in, is_project_env_file
from swarmlet.errors import ActionFailed
from swarmlet.features.projects.commands.dot_env import (
    ProjectVariables,
    list_compose_files,
    load_project_variables,
    load_variables,
)
from swarmlet.features.projects.commands.origins import locate_project
from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.ids import NAME_CHARACTERS_MAX
from swarmlet.model.service.container import FileOwnership

if TYPE_CHECKING:
    from swarmlet.client import ApiClient

PROFILES_VARIABLE = "COMPOSE_PROFILES"
DEFAULT_FILES = "compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"
OVERRIDE_FILES = (
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
)
"""Like `DEFAULT_FILES`, in Compose's order of preference."""


def _reject_file_name(stack: str | None) -> str | None:
    if stack is not None and stack.endswith((".yaml", ".yml")):
        raise typer.BadParameter(f"expected a stack name; for a Compose file use -f {stack}")
    return stack


ProjectArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK",
        callback=_reject_file_name,
        help="The stack's name. Default: COMPOSE_PROJECT_NAME, the file's 'name:', or its directory's name.",
        autocompletion=complete_names(LIST_STACKS),
    ),
]
StackArgument = Annotated[
    str, typer.Argument(metavar="STACK", help="The stack's name.", autocompletion=complete_names(LIST_STACKS))
]
FilesOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--file",
        "-f",
        metavar="FILE",
        help="A Compose file, or - for standard input. Repeat to merge. Default: ./compose.yaml and its override file.",
    ),
]
ProfilesOption = Annotated[
    list[str] | None, typer.Option("--profile", metavar="NAME", help="Enable a Compose profile. Repeatable.")
]


class ComposeProject(NamedTuple):
    """A stack's name with its Compose files and the variables and files they refer to."""

    stack: str
    given: ComposeInputs


def find_default_compose_files(environment: Mapping[str, str] = os.environ) -> list[Path]:
    """Return the files of `COMPOSE_FILE`, or else the current directory's Compose file and its override file.

    Unlike Compose, this does not search parent directories: a deployment from the wrong directory must fail.

    Raises:
        BadParameter: If there is no Compose file.
    """
    if listed := list_compose_files(load_variables(Path(), environment)):
        return listed
    base = [Path(name) for name in DEFAULT_FILES if strict_paths.exists(Path(name))]
    override = [Path(name) for name in OVERRIDE_FILES if strict_paths.exists(Path(name))]
    if not base:
        raise typer.BadParameter("there is no compose.yaml in this directory: specify a Compose file with -f")
    return [base[0], *override[:1]]  # the preferred file of each kind; the override file is optional


def read_compose_files(
    paths: Sequence[Path],
    profiles: Sequence[str] = (),
    environment: Mapping[str, str] = os.environ,
    stack: str | None = None,
    *,
    is_name_enough: bool = False,
    is_commit: bool = False,
    fetch_stored: Callable[[str], Mapping[str, str]] = lambda _stack: {},
) -> ComposeProject:
    """Read Compose files, merged in this order, with the variables and files that they need.

    `profiles` default to `COMPOSE_PROFILES`. `stack` defaults to Compose's project name. `fetch_stored` returns the
    variables that the cluster stores for a stack. It is called when the files first need a variable that the
    environment lacks. The stored variables also stand in for a missing `.env` in `env_file`. With `is_name_enough`,
    only what the stack's name needs is loaded. `is_commit` says that Git tracks every file, although `.git` is gone.

    Raises:
        UnreadableFile: If a required file cannot be read.
        ComposeError: If `.env` is malformed, or contradicts a stored variable.
    """
    project, variables = _open_project(paths, profiles, environment, stack, is_commit, fetch_stored)
    if is_name_enough:
        return project
    loaded_project, _ = _load_references(project, variables)
    return loaded_project


def check_compose_files(
    paths: Sequence[Path], profiles: Sequence[str], stack: str | None
) -> tuple[ComposeProject, ParsedStack]:
    """Do as `read_compose_files`, and also return the findings. They name the first file by its given path."""
    project, variables = _open_project(paths, profiles, os.environ, stack, False, lambda _stack: {})
    first, *others = project.given.sources
    inputs = replace(project.given, sources=(ComposeSource(str(paths[0]), first.text), *others))
    return _load_references(ComposeProject(project.stack, inputs), variables)


def _open_project(
    paths: Sequence[Path],
    profiles: Sequence[str],
    environment: Mapping[str, str],
    stack: str | None,
    is_commit: bool,
    fetch_stored: Callable[[str], Mapping[str, str]],
) -> tuple[ComposeProject, ProjectVariables]:
    """Read the Compose files and the stack's name. The variables and files that they need are loaded on demand."""
    first, *others = paths
    folder = first.parent
    sources = [ComposeSource(first.name, read_exact_text(first))]
    for path in others:
        sources.append(ComposeSource(os.path.relpath(path, folder), read_exact_text(path)))

    variables = load_project_variables(paths, environment)
    default_profiles = {name.strip() for name in variables.get(PROFILES_VARIABLE, "").split(",")} - {""}

    def locate(name: str) -> Path:
        return folder / os.path.expanduser(name)  # noqa: PTH111  (`Path.expanduser` fails where there is no home)

    def is_file(name: str) -> bool:
        with _wrap_read_errors(locate(name)):
            return strict_paths.is_file(locate(name))

    project = ProjectPaths(folder, is_commit=is_commit)
    # The parser does no I/O. It asks these lookups for what the files refer to, and they remember each answer.
    inputs = ComposeInputs(
        tuple(sources),
        variables=CachingLookup(variables.get),
        # /dev/null is not a regular file, but is accepted as an empty one.
        files=CachingLookup(
            lambda name: read_exact_text(locate(name)) if name == os.devnull or is_file(name) else None
        ),
        contents=CachingLookup(lambda name: _read_base64(locate(name)) if is_file(name) else None),
        executables=CachingLookup(lambda name: os.access(locate(name), os.X_OK)),
        owners=CachingLookup(lambda name: _read_ownership(locate(name), folder)),
        paths=CachingLookup(project.find_kind),
        bundles=CachingLookup(project.describe),
        profiles=frozenset(profiles or default_profiles),
        folder=str(folder.absolute()),
        is_commit=is_commit,
        is_name_implied=not (stack or environment.get(STACK_VARIABLE)),
    )
    stack = stack or variables.get(STACK_VARIABLE) or _project_name(inputs)

    # Now that the stack's name is known, extend the lookups with the variables that the cluster stores for it.
    all_variables = ProjectVariables(paths, environment, partial(fetch_stored, stack), is_commit=is_commit)
    files_on_disk = inputs.files

    def read_file(name: str) -> str | None:
        text = files_on_disk.get(name)
        if text is None and is_project_env_file(name) and all_variables.stored:
            return format_stand_in(all_variables.stored)
        return text

    inputs = replace(inputs, variables=CachingLookup(all_variables.find), files=CachingLookup(read_file))
    return ComposeProject(stack, inputs), all_variables


def _load_references(project: ComposeProject, all_variables: ProjectVariables) -> tuple[ComposeProject, ParsedStack]:
    """Load the variables and files that a project needs. Return it with them, and what the parser has found."""
    stack, inputs = project
    parsed = check_stack(stack, inputs)  # parsing makes the lookups load the variables and files that the stack needs
    while all_variables.drop_empty(parsed.variable_use.absent):
        inputs = replace(inputs, variables=CachingLookup(all_variables.find))
        parsed = check_stack(stack, inputs)
    if any(use.service and is_project_env_file(use.path) for use in parsed.variable_use.env_files):
        all_variables.note_env_file()
    own_variables = {name: bool(all_variables.find(name)) for name in _list_client_variables(parsed)}
    all_variables.require_sound_lines(stack)
    inputs = replace(inputs, indirect_variables=all_variables.list_references() | own_variables)
    return ComposeProject(stack, inputs), parsed


def _list_client_variables(parsed: ParsedStack) -> list[str]:
    """Return the variables that the agent does not get: those of builds, and of secrets, which are sent encrypted."""
    names = [source.variable for source in parsed.content_sources.values()]
    for build in parsed.builds.values():
        names += [name for name, value in build.args.items() if value is None]
        names += [source.variable for source in build.secrets.values()]
    return sorted(set(names) - {"", STACK_VARIABLE})


def _project_name(given: ComposeInputs) -> str:
    """Return the top-level `name`, or else the directory's name, normalized as Compose does it."""
    directory = _normalize_stack_name(Path(os.path.normpath(given.folder)).name)
    name = _normalize_stack_name(declared_name(directory, given) or directory)
    if not name:
        raise ActionFailed("NoStackName", f"no stack name can be derived from {given.folder}: pass one as an argument")
    return name


def _normalize_stack_name(name: str) -> str:
    return re.sub(r"[^a-z0-9_-]", "", name.lower()).strip("-_")[:NAME_CHARACTERS_MAX].rstrip("-_")


def build_deploy_request(given: ComposeInputs) -> DeployRequest:
    """Build the API request that deploys the Compose files, without encrypting anything."""
    first, *others = given.sources
    overrides = [ComposeFileText(filename=source.filename, compose=source.text) for source in others]
    profiles = sorted(given.profiles)
    defaults = DeployRequest(compose=first.text, filename=first.filename)  # the options, which the caller sets
    if given.folder and not given.is_commit:
        defaults.repository = locate_project(Path(given.folder), is_name_implied=given.is_name_implied)
    return DeployRequest.from_sources(given, defaults, overrides=overrides, profiles=profiles, encrypted={})


def build_encrypted_deploy_request(client: "ApiClient", stack: str, given: ComposeInputs) -> DeployRequest:
    """Build the deploy request, with the contents of configs and secrets encrypted."""
    may_have_secret_values = bool(given.contents or given.variables)  # they come from files or from variables
    encryptable = check_stack(stack, given).encryptable_contents if may_have_secret_values else {}
    if not encryptable:
        return build_deploy_request(given)
    from swarmlet.features.secrets.client import encrypt_stack_secrets

    remaining_inputs, encrypted = encrypt_stack_secrets(client, stack, given, encryptable)
    return build_deploy_request(remaining_inputs).model_copy(update={"encrypted": encrypted})


@contextmanager
def _wrap_read_errors(path: Path) -> Iterator[None]:
    """Convert read errors into `UnreadableFile`, which names the path."""
    try:
        yield
    except OSError as error:
        raise UnreadableFile(path, error.strerror or str(error)) from error


def _read_ownership(path: Path, folder: Path) -> FileOwnership | None:
    """Return a file's owner and permissions if it was made private to a container's user or group, or else None.

    Docker Compose keeps them for every file, and Docker Swarm for none. A file of the project's own user gets Swarm's
    defaults, because that user's id means nothing in the cluster, and differs between the machines that deploy.
    """
    if sys.platform != "linux":  # Docker Desktop does not keep owners either
        return None
    try:
        status = path.stat()
        folder_status = folder.stat()
    except OSError:
        return None  # the parser reports a missing file when it reads the content
    has_other_owner = status.st_uid not in (os.geteuid(), folder_status.st_uid)
    has_other_group = status.st_gid not in (os.getegid(), folder_status.st_gid) and status.st_mode & stat.S_IRGRP
    is_private = not status.st_mode & stat.S_IROTH
    is_valid_in_container = max(status.st_uid, status.st_gid) < 2**31
    if not (is_private and is_valid_in_container and (has_other_owner or has_other_group)):
        return None
    return FileOwnership(uid=status.st_uid, gid=status.st_gid, mode=status.st_mode & 0o777)


def _read_base64(path: Path) -> str:
    """Return a file's content in base64, reading at most one byte beyond the size limit.

    The extra byte makes the parser reject the file, with its location in the Compose file.
    """
    with _wrap_read_errors(path), path.open("rb") as file:
        return base64.b64encode(file.read(CONTENT_BYTES_MAX + 1)).decode()
