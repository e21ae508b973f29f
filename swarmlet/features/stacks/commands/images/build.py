"""`swarmlet image build`: build the images of a Compose project and push them to the cluster."""

from dataclasses import replace
from typing import Annotated

import typer

from swarmlet.api.schema import ApiModel
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DRY_RUN, DryRunOption
from swarmlet.cli.output import ProgressPrinter, print_result
from swarmlet.compose import BUILT_TAG, check_stack
from swarmlet.errors import ActionFailed
from swarmlet.features.projects.commands.compose_files import FilesOption, ProfilesOption, ProjectArgument
from swarmlet.features.stacks.commands.images.build_step import RemoteOption
from swarmlet.features.stacks.commands.variables import read_project


class BuildResult(ApiModel):
    """A service's built image."""

    service: str
    image: str
    """`REPOSITORY:TAG@DIGEST`, or without the digest after a dry run."""


app = typer.Typer()


@app.command()
def build(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    services: Annotated[
        list[str] | None, typer.Option("--service", metavar="NAME", help="Build only this service. Repeatable.")
    ] = None,
    remote: RemoteOption = False,
    pull: Annotated[bool, typer.Option("--pull", help="Check for newer base images.")] = False,
    no_cache: Annotated[bool, typer.Option("--no-cache", help="Run every step again.")] = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Build and push the images of the Compose services that have 'build'.

    Builds even if the sources are unchanged. The next 'deploy' of the same sources rolls out the result.
    """
    from swarmlet.features.stacks.commands.images.building import StackBuilder

    stack, inputs = read_project(files, profile, stack)
    parsed = check_stack(stack, inputs)
    if parsed.errors:
        raise parsed.errors[0]
    if not parsed.builds:
        raise ActionFailed("NothingToBuild", "no service has 'build': add 'build: DIRECTORY' to one")
    if unknown := sorted(set(services or ()) - parsed.builds.keys()):
        raise ActionFailed("NothingToBuild", f"{unknown[0]} has no 'build': choose from {', '.join(parsed.builds)}")

    builder = StackBuilder(connect(), parsed, inputs, ProgressPrinter(), record=None, is_remote=remote)
    results = []
    chosen = {service: parsed.builds[service] for service in services or parsed.builds}
    # Mark all chosen services as forced first, because building one (`update`) also builds its base images.
    for service, spec in chosen.items():
        builder.force(service, replace(spec, pull=pull or spec.pull, no_cache=no_cache or spec.no_cache))
    with builder.cleanup:
        for service, spec in chosen.items():
            digest = "" if DRY_RUN.get() else f"@{builder.update(service)}"
            results.append(BuildResult(service=service, image=f"{spec.repository}:{BUILT_TAG}{digest}"))

    prefix = "dry run: would build " if DRY_RUN.get() else ""
    print_result(results, (prefix + result.image for result in results))
