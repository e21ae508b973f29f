"""Read the Compose project of a checkout, and refuse one that cannot be deployed from Git."""

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path

import typer

from swarmlet._util.text_files import read_text
from swarmlet.client import ApiClient
from swarmlet.compose import BuildSpec, CachingLookup, ComposeInputs, ParsedStack, check_stack, parse_stack
from swarmlet.errors import quote_for_message
from swarmlet.features.git.commands import checkout
from swarmlet.features.git.commands.checkout import ROOT, CommitRejected, require_inside, resolve_path
from swarmlet.features.git.commands.output import RunOutput
from swarmlet.features.git.core import web_service
from swarmlet.features.git.core.runs import RunRequest
from swarmlet.features.images.building.context import BuildContext
from swarmlet.features.projects.commands import compose_files, dot_env
from swarmlet.features.stacks.commands.variables import fetch_stored_variables
from swarmlet.model.written_values import WrittenValues

DOCKERFILES = ("Dockerfile", "Containerfile")
GENERATED_FILE = Path("compose.yaml")

FetchStored = Callable[[str], Mapping[str, str]]


def read_project(
    client: ApiClient, request: RunRequest, output: RunOutput, lfs_pointers: Sequence[Path]
) -> ComposeInputs:
    """Enter the project's directory, and return its inputs. Raises `CommitRejected` or `ComposeError`."""
    options = request.options
    stack = request.stack

    @cache
    def fetch_stored(name: str) -> Mapping[str, str]:
        variables = fetch_stored_variables(client, name)
        output.hide_variables(variables, name)
        return variables

    require_inside(ROOT, [options.path], stack)
    folder = ROOT / options.path
    if not folder.is_dir():
        raise CommitRejected(f"it has no directory {options.path}: see --path")
    os.chdir(folder)
    os.environ.clear()  # Compose files and builds could read any variable in it
    os.environ.update(request.variables, PWD=str(Path.cwd()))
    inputs = _read_files(folder, request, fetch_stored)

    # This parse only collects errors, so that the checks below can give their own, more specific ones first.
    parsed = check_stack(stack, inputs)

    # Hide the project's variables in the log. They include those of env files, which SOPS may have decrypted.
    private_variables = {name: value for name, value in inputs.variables.items() if name not in os.environ}
    output.hide_variables(private_variables, stack)
    written = WrittenValues(parsed.compose_texts)
    for service in parsed.services.values():
        environment = service.template.environment.items()
        output.hide_variables({name: value for name, value in environment if _is_private(name, value, written)}, stack)

    require_inside(Path(inputs.folder), _list_opened_paths(inputs, parsed), stack)
    checkout.require_decrypted(inputs, request)
    _require_no_lfs_pointer(inputs, parsed, lfs_pointers)
    parse_stack(stack, inputs)  # raises any error in the Compose files
    if parsed.builds and not options.builds:
        raise _refuse_build(f"{min(parsed.builds)} has 'build'", request)
    return inputs


def _is_private(name: str, value: str, written: WrittenValues) -> bool:
    """Return whether a service's variable came from neither its Compose file nor the run itself."""
    return value not in os.environ.values() and not written.has_setting(name, value)


def _read_files(folder: Path, request: RunRequest, fetch_stored: FetchStored) -> ComposeInputs:
    """Read the Compose files, or make one up for a Dockerfile. Each file is checked before it is opened."""
    stack = request.stack
    require_inside(folder, [".env"], stack)
    is_generated = False
    try:
        paths = [Path(name) for name in request.options.files] or compose_files.find_default_compose_files()
    except typer.BadParameter:  # there is no Compose file
        _write_web_service(folder, request, fetch_stored)
        paths = [GENERATED_FILE]
        is_generated = True

    require_inside(folder, [*paths, paths[0].parent / ".env"], stack)
    env_files = dot_env.load_variables(Path(), {}).get(dot_env.ENV_FILES_VARIABLE, "")
    require_inside(folder, env_files.split(","), stack)
    project = compose_files.read_compose_files(paths, stack=stack, is_commit=True, fetch_stored=fetch_stored)
    if is_generated:
        GENERATED_FILE.unlink()  # it is not one of the image's sources
    return project.given


def _write_web_service(folder: Path, request: RunRequest, fetch_stored: FetchStored) -> None:
    """Write the Compose file for a project that has only a Dockerfile."""
    require_inside(folder, DOCKERFILES, request.stack)
    dockerfile = next((name for name in DOCKERFILES if Path(name).is_file()), None)
    if dockerfile is None:
        raise CommitRejected(f"it has no compose.yaml or Dockerfile in {request.options.path}: see --path and --file")
    # A Compose file that was moved by mistake must not turn a stack into one public service with all its variables.
    if other_services := set(request.services) - {web_service.SERVICE}:
        cause = f"it has no compose.yaml, and its {dockerfile} alone would remove the service {min(other_services)}"
        raise CommitRejected(f"{cause}: add the file, or see --path and --file")
    if not request.options.builds:
        raise _refuse_build(f"it has only a {dockerfile}", request)

    stage = web_service.read_last_stage(read_text(Path(dockerfile)))
    if any("$" in path for path in stage.volumes):
        raise CommitRejected("a VOLUME depends on a variable of the base image: write its path, or add a compose.yaml")
    stored_variables = fetch_stored(request.stack)
    document = web_service.build_compose_document(stage, stored_variables, request.default_host)
    with GENERATED_FILE.open("x") as file:  # mode "x" does not follow a symbolic link
        json.dump(document, file, indent=2)

    port = web_service.choose_port(stage, stored_variables)
    print(f"There is no compose.yaml, so the {dockerfile} is deployed as the service web, with PORT={port}.")
    if not stage.ports:
        print(f"It has no EXPOSE. If the program does not listen on port {port}, add one.")
    if not request.default_host:
        print("It gets no route until the cluster has a domain: see 'swarmlet cluster settings set ingress.domain'.")


def _refuse_build(cause: str, request: RunRequest) -> CommitRejected:
    remedy = f"run 'swarmlet git connect {request.source} --allow-builds', or use images from CI"
    return CommitRejected(f"{cause}, and a build can become root on a node: {remedy}")


def _list_opened_paths(given: ComposeInputs, parsed: ParsedStack) -> Iterator[str | Path]:
    """Yield the paths that the parser has asked for, even missing ones, and those that builds will open."""
    for lookup in (given.files, given.contents, given.paths):
        if isinstance(lookup, CachingLookup):
            yield from sorted(lookup.requested)
    for build in parsed.all_builds.values():
        yield from checkout.list_build_contexts(build)
        yield from checkout.list_build_files(build)


def _require_no_lfs_pointer(given: ComposeInputs, parsed: ParsedStack, pointers: Sequence[Path]) -> None:
    """Raise `CommitRejected` if a Git LFS pointer would be deployed in place of the large file that it names."""
    if not pointers:
        return
    folder = Path(given.folder)
    used_paths: list[str | Path] = [*checkout.list_project_files(given), *given.paths]
    deployed_pointers = []
    for build in parsed.all_builds.values():
        used_paths += checkout.list_build_files(build)
        deployed_pointers += _list_pointers_in_contexts(given, build, pointers)
    for name in used_paths:
        path = resolve_path(folder, name)
        deployed_pointers += [pointer for pointer in pointers if pointer.is_relative_to(path)]

    if deployed_pointers:
        name = quote_for_message(str(min(deployed_pointers).relative_to(ROOT)))
        remedy = "move it out of LFS, list it in .dockerignore if no image needs it, or deploy from CI"
        raise CommitRejected(f"{name} is in Git LFS, whose files are not fetched: {remedy}")


def _list_pointers_in_contexts(given: ComposeInputs, build: BuildSpec, pointers: Sequence[Path]) -> list[Path]:
    """Return the LFS pointers that a build would get. Those that its ignore file excludes do no harm."""
    folder = Path(given.folder)
    main_context, *other_contexts = [resolve_path(folder, name) for name in checkout.list_build_contexts(build)]
    included = []
    for other_context in other_contexts:
        included += [pointer for pointer in pointers if pointer.is_relative_to(other_context)]
    if any(pointer.is_relative_to(main_context) for pointer in pointers):
        context = BuildContext(build, folder, given.variables, secret_files=())
        included += [pointer for pointer in pointers if context.contains(pointer)]
    return included
