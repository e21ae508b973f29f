"""Find the Docker project of this directory, and plan its adoption.

The files are read exactly as the next `swarmlet deploy` will read them. If Docker's project was started with another
name, other files or other variables, that deploy would change it, so the user is asked to record them first.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import typer

from swarmlet._util import strict_paths
from swarmlet._util.text_files import read_exact_text
from swarmlet.client import ApiClient
from swarmlet.compose import ComposeInputs, EnvValue, ParsedStack, evaluate_env_file, parse_stack
from swarmlet.errors import ActionFailed
from swarmlet.features.adoption.commands import engine
from swarmlet.features.adoption.core import docker
from swarmlet.features.adoption.core.planning import Plan, Survey, plan_adoption
from swarmlet.features.projects.commands.compose_files import find_default_compose_files
from swarmlet.features.projects.commands.dot_env import load_variables
from swarmlet.features.projects.commands.names import find_project
from swarmlet.features.stacks.commands.variables import fetch_stored_variables, read_project


class Project(NamedTuple):
    """A project's files, its state under Docker, and the plan that follows from both."""

    inputs: ComposeInputs
    parsed: ParsedStack
    survey: Survey
    plan: Plan
    docker_root: Path

    @property
    def stack(self) -> str:
        """The name of the project and of its stack."""
        return self.parsed.name


def examine_project(client: ApiClient) -> Project:
    """Read this directory's project and its containers. Raises `SwarmletError` unless they belong together."""
    containers = engine.list_containers()
    files = _list_default_files()
    newest = _find_newest_container(containers, files)
    docker_root = _require_local_daemon(newest)
    _require_same_options(client, newest, files)

    stack, inputs = read_project(None, None, None)
    parsed = parse_stack(stack, inputs)
    survey = engine.survey_project(stack, containers)
    # Docker has the path by which the user came here, which may lead through a symbolic link.
    folder = newest.get_label("project.working_dir")
    return Project(inputs, parsed, survey, plan_adoption(parsed, folder, survey), docker_root)


def _list_default_files() -> list[Path]:
    try:
        return list(map(_resolve_directory, find_default_compose_files()))
    except typer.BadParameter:
        return []


def _resolve_directory(file: Path) -> Path:
    """Resolve the links that lead to a Compose file. If it is a link itself, its project is still beside the link."""
    return file.parent.resolve() / file.name


def _find_newest_container(containers: Sequence[docker.Container], files: Sequence[Path]) -> docker.Container:
    """Return the project's newest container, whose labels have the options of the last `docker compose up`."""
    directories = {Path.cwd(), *(path.parent for path in files[:1])}
    candidates = []
    for container in containers:
        if container.service and Path(container.get_label("project.working_dir")).resolve() in directories:
            candidates.append(container)
    running_projects = {container.project for container in candidates if container.state.running}
    if not running_projects:
        remedy = "change to its directory, which 'docker compose ls' shows, or start it with 'docker compose up -d'"
        raise ActionFailed("NoProject", f"Docker runs no Compose project from {Path.cwd()}: {remedy}")

    # Several projects can run from one directory. The name that a deploy would use selects one of them.
    name = find_project()
    if name not in running_projects:
        name = min(running_projects)
    own = [container for container in candidates if container.project == name]
    return max(own, key=lambda container: container.created)


def _require_local_daemon(container: docker.Container) -> Path:
    """Return Docker's data directory. Raises `ActionFailed` unless its volumes can be copied from here as they are."""
    daemon = engine.describe_daemon()
    root = Path(daemon.docker_root_dir)
    if not strict_paths.is_dir(root / "containers" / container.id):
        raise ActionFailed("NotLocal", "this Docker runs on another machine: run 'swarmlet adopt' there")
    if any(option in ("name=rootless", "name=userns") for option in daemon.security_options or ()):
        remedy = "use 'swarmlet volume import', which keeps the owners that containers see"
        raise ActionFailed("NotLocal", f"this Docker maps user ids, so its files have other owners: {remedy}")
    return root


def _require_same_options(client: ApiClient, container: docker.Container, files: Sequence[Path]) -> None:
    """Raise `ActionFailed` unless a plain deploy has the name, files and variables that created a container."""
    stack = container.project
    docker_files = [_resolve_directory(Path(path)) for path in container.list_paths("project.config_files")]
    settings = []
    if docker_files != list(files):
        settings.append(f"COMPOSE_FILE={os.pathsep.join(map(os.path.relpath, docker_files))}")
    if files and find_project() != stack:
        settings.append(f"COMPOSE_PROJECT_NAME={stack}")
    if settings:
        cause = f"Docker runs {stack} with options that 'swarmlet deploy' would lack"
        raise ActionFailed("OtherOptions", f"{cause}: add {' and '.join(settings)} to .env")

    folder = files[0].parent
    if Path(container.get_label("project.working_dir")).resolve() != folder:
        cause = f"Docker runs {stack} with --project-directory, so its relative paths would change"
        raise ActionFailed("OtherOptions", f"{cause}: move {files[0].name} there, and run 'docker compose up -d'")

    variables = load_variables(folder, {**fetch_stored_variables(client, stack), **os.environ})
    # Docker runs with these values even if a deploy would refuse their lines.
    lines: dict[str, EnvValue] = {}
    for path in container.list_paths("project.environment_file"):
        lines |= evaluate_env_file(read_exact_text(Path(path)), path, os.environ, earlier=lines)
    for name, line in lines.items():
        if variables.get(name) != line.value and name not in os.environ:
            origin = line.place.filename
            cause = f"Docker runs {stack} with {name} from {origin}, which 'swarmlet deploy' would not use"
            raise ActionFailed("OtherOptions", f"{cause}: run 'swarmlet env set --file {origin}'")
