"""`swarmlet plan`: preview a deployment."""

from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.plan_output import print_plan
from swarmlet.features.deployments.endpoints import DEPLOY_STACK
from swarmlet.features.projects.commands.compose_files import (
    FilesOption,
    ProfilesOption,
    ProjectArgument,
    build_encrypted_deploy_request,
)
from swarmlet.features.projects.commands.names import resolve_stack
from swarmlet.features.stacks.commands.images.build_step import NoBuildOption, PullOption, with_built_images
from swarmlet.features.stacks.commands.variables import read_project

CHANGES_STATUS = 2

app = typer.Typer()


@app.command()
def plan(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    no_build: NoBuildOption = False,
    pull: PullOption = False,
    detailed_exitcode: Annotated[
        bool, typer.Option("--detailed-exitcode", help="Exit with 2 if there are changes.")
    ] = False,
) -> None:
    """Preview the changes that 'deploy' would make.

    Shows the affected services, tasks, nodes, images and risks. Exits with 1 if the deployment would be rejected or
    would not converge.
    """
    stack, project = read_project(files, profile, resolve_stack(stack))
    client = connect()
    if not no_build:
        project = with_built_images(client, stack, project, ProgressPrinter(), None, is_dry_run=True)
    request = build_encrypted_deploy_request(client, stack, project)
    request.pulls = pull
    view = print_plan(client.plan(DEPLOY_STACK, stack, body=request))
    if detailed_exitcode and view.changes:
        raise typer.Exit(CHANGES_STATUS)
