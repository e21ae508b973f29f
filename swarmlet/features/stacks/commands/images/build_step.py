"""The build step of `deploy` and `plan`. It loads the builder only for a stack that needs it."""

import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.cli.output import ProgressPrinter
from swarmlet.client import ApiClient
from swarmlet.compose import ComposeInputs, check_stack, parse_stack
from swarmlet.errors import escape_unprintable
from swarmlet.model.images import NO_BUILD_DIGEST, UNBUILT_DIGEST
from swarmlet.model.quantities import format_name_list

RemoteOption = Annotated[
    bool, typer.Option("--remote", help="Build on a node, not with this machine's Docker or Podman.")
]
NoBuildOption = Annotated[
    bool, typer.Option("--no-build", help="Use the newest builds in the cluster, and do not read the sources.")
]
PullOption = Annotated[
    bool, typer.Option("--pull", help="Use the newest image of each upstream tag. By default a tag keeps its digest.")
]


def with_built_images(
    client: ApiClient,
    stack: str,
    given: ComposeInputs,
    progress: ProgressPrinter,
    record: Callable[[str], None] | None,
    *,
    is_dry_run: bool,
    is_remote: bool = False,
    secret_files: Sequence[Path] = (),
) -> ComposeInputs:
    """Build the images whose sources have changed, and return the inputs with the digests of all built images.

    Args:
        record: Gets each line that the builds print, for the deployment's log.
        secret_files: Files that are left out of every build context, besides those of build secrets.
    """
    # A stack without the word "build" in any file has nothing to build, and need not be parsed.
    file_contents = [source.text for source in given.sources]
    file_contents += given.files.values()
    if not any("build" in text for text in file_contents):
        return given
    parsed = check_stack(stack, given)
    if parsed.errors or not parsed.builds:  # the agent reports the errors when it receives the stack
        return replace(given, built=dict.fromkeys(parsed.builds, UNBUILT_DIGEST))
    parse_stack(stack, given)  # reports missing secrets and files now, not after minutes of building
    from swarmlet.features.stacks.commands.images.building import StackBuilder

    builder = StackBuilder(
        client, parsed, given, progress, record, is_remote=is_remote, is_dry_run=is_dry_run, secret_files=secret_files
    )
    with builder.cleanup, nullcontext() if is_dry_run else progress.live():
        pulled_services = [service for service in parsed.builds if builder.choose_pull(service)]
        built = {}
        for service in parsed.builds:
            built[service] = NO_BUILD_DIGEST if service in pulled_services else builder.update(service)
    if progress.is_quiet and builder.built_services and not sys.stderr.isatty():
        print(f"built {format_name_list(builder.built_services)} in {progress.elapsed_s:.1f} s", file=sys.stderr)
    progress.drop_withheld()
    if unbuilt := [service for service, digest in built.items() if digest == UNBUILT_DIGEST]:
        contexts = dict.fromkeys(parsed.builds[service].context for service in unbuilt)
        print(escape_unprintable(f"{', '.join(unbuilt)}: would be built from {', '.join(contexts)}"), file=sys.stderr)
    return replace(given, built=built)
