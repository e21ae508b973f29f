"""`swarmlet git`: deploy a stack from a branch that the cluster follows."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal

import typer

from swarmlet._util.text_files import STANDARD_INPUT, read_text
from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.arguments import build_validated_request, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_age, is_machine_readable, print_result
from swarmlet.features.clones.commands.clone import split_service_command
from swarmlet.features.git import endpoints
from swarmlet.features.git.endpoints import (
    FollowDetails,
    FollowReply,
    FollowRequest,
    FollowView,
    ForkApprovalRequest,
    OptionChanges,
    PreviewChanges,
)
from swarmlet.features.projects.commands.default_stack import (
    AllStacksOption,
    DefaultStackArgument,
    LeadingStackArgument,
    choose_leading_stack,
)
from swarmlet.features.projects.commands.names import find_project, require_project
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.git import FollowOptions, PreviewOptions
from swarmlet.model.quantities import format_duration
from swarmlet.model.settings import OPEN_API_COMMAND

app = typer.Typer(name="git", no_args_is_help=True, help="Deploy a stack after each push to a Git branch.")
COMMAND = "'SERVICE COMMAND'"


@app.command("connect")
def follow(
    stack: DefaultStackArgument = None,
    url: Annotated[
        str | None, typer.Argument(metavar="URL", help="The repository, over HTTPS or SSH. Default: the present one.")
    ] = None,
    branch: Annotated[
        str | None, typer.Option(metavar="NAME", help="Default: the repository's default branch.")
    ] = None,
    path: Annotated[str | None, typer.Option(metavar="DIR", help="The project's directory in the repository.")] = None,
    files: Annotated[
        list[str] | None, typer.Option("--file", "-f", metavar="FILE", help="A Compose file in DIR. Repeat to merge.")
    ] = None,
    token_stdin: Annotated[
        bool, typer.Option("--token-stdin", help="Read TOKEN or USER:TOKEN, for HTTPS, statuses and previews.")
    ] = False,
    submodules: Annotated[
        list[str] | None,
        typer.Option(
            "--submodule",
            metavar="OWNER/NAME",
            help="Another repository on that server that gets the token and the deploy key. Repeatable.",
        ),
    ] = None,
    forge_url: Annotated[
        str | None, typer.Option(metavar="URL", help="The repository's web address, if URL does not imply it.")
    ] = None,
    ca_file: Annotated[str | None, typer.Option(metavar="FILE", help="The server's private CA, in PEM.")] = None,
    force: Annotated[bool, typer.Option("--force", help="Follow it even if it cannot be read now.")] = False,
    allow_builds: Annotated[
        bool | None,
        typer.Option(
            "--allow-builds/--no-allow-builds",
            show_default=False,
            help="Build on a node, which amounts to root. Needs the permission 'build'.",
        ),
    ] = None,
    rehearse: Annotated[
        bool | None,
        typer.Option("--rehearse/--no-rehearse", show_default=False, help="Try each commit on a clone first."),
    ] = None,
    check: Annotated[str | None, typer.Option(metavar=COMMAND, help="With --rehearse: it must succeed.")] = None,
    previews: Annotated[
        bool | None,
        typer.Option("--previews/--no-previews", show_default=False, help="Deploy each pull request as STACK-pr-N."),
    ] = None,
    previews_max: Annotated[int | None, typer.Option(min=1, help="The most previews at a time. Default: 5.")] = None,
    preview_ttl: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Remove a preview this long after its last push. Default: 7d."),
    ] = None,
    preview_data: Annotated[
        str | None,
        typer.Option(
            metavar="STACK",
            help="Give previews a copy of this stack's data and variables.",
            autocompletion=complete_names(LIST_STACKS),
        ),
    ] = None,
    preview_secrets: Annotated[
        bool | None,
        typer.Option(
            "--preview-secrets/--no-preview-secrets",
            show_default=False,
            help="Let previews, and so everyone who can push a branch, read this stack's secrets.",
        ),
    ] = None,
    preview_sanitize: Annotated[
        str | None, typer.Option(metavar=COMMAND, help="Remove personal data from that copy before routes open.")
    ] = None,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Deploy a Git branch now, and after each push.

    The cluster polls the repository, so it needs no open port. Running this again changes only the given options, and
    keeps the keys and the token. An empty value, as in --check '', restores an option's default.
    """
    # No stack's name has a colon, and every URL has one.
    if url is None and stack is not None and ":" in stack:
        stack, url = None, stack
    stack = stack or require_project()

    preview_changes = PreviewChanges(
        enables=previews is True,
        count_max=previews_max,
        ttl_s=_parse_duration_change(preview_ttl),
        data_from=preview_data,
        shares_secrets=preview_secrets,
        sanitizer=_parse_command_change(preview_sanitize),
    )
    changes = OptionChanges(
        url=url,
        branch=branch,
        path=path,
        files=_parse_list_change(files),
        submodules=_parse_list_change(submodules),
        builds=allow_builds,
        rehearses=rehearse,
        check=_parse_command_change(check),
        previews=_choose_preview_change(previews, preview_changes),
        ca=read_text(Path(ca_file)) if ca_file else ca_file,
    )
    token = read_text(STANDARD_INPUT).strip() if token_stdin else None
    request = build_validated_request(
        FollowRequest, options=changes, token=token, forge_url=forge_url, checks_access=not force
    )
    change = Destruction(endpoints.FOLLOW, stack, body=request)
    # Only switching the previews off loses something. Any other change needs no second contact with the repository.
    is_confirmed = yes or previews is not False
    reply = destroy(connect(), change, "Switch the previews off?", yes=is_confirmed, asks_if_lossless=False)
    print_result(reply, _format_setup(stack, reply))


@app.command()
def disconnect(
    stack: DefaultStackArgument = None,
    yes: YesOption = False,
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Stop deploying a stack from Git, and remove its previews. The stack keeps running."""
    stack = stack or require_project()
    reply = destroy(
        connect(), Destruction(endpoints.UNFOLLOW, stack), f"Stop deploying {stack} from Git?", yes=yes, force=force
    )
    print_result(reply, f"{stack}: no longer follows a repository")


@app.command()
def pause(stack: DefaultStackArgument = None, _dry_run: DryRunOption = False) -> None:
    """Deploy nothing from Git until 'git resume'. The stack keeps running; 'stop' stops it."""
    stack = stack or require_project()
    print_result(connect().call(endpoints.PAUSE, stack), f"{stack}: deploys from Git are paused")


@app.command()
def resume(stack: DefaultStackArgument = None, _dry_run: DryRunOption = False) -> None:
    """Deploy a stack's branch now and keep following it. This undoes a rollback or other changes by hand."""
    stack = stack or require_project()
    reply = connect().call(endpoints.RESUME, stack)
    print_result(reply, f"{stack}: deploying its branch; see 'swarmlet git status {stack}'")


@app.command()
def approve(
    stacks: LeadingStackArgument = None,
    *,
    commit: Annotated[str, typer.Argument(metavar="COMMIT", help="The commit's whole hash.")],
    _dry_run: DryRunOption = False,
) -> None:
    """Preview a fork's commit, which can then read the stack's secrets.

    A deployment that is held for its risks needs 'swarmlet approve' instead.
    """
    stack = choose_leading_stack(stacks)
    reply = connect().call(endpoints.APPROVE, stack, body=build_validated_request(ForkApprovalRequest, commit=commit))
    print_result(reply, f"{stack}: a fork's pull request with {commit} may get a preview; see 'swarmlet git status -A'")


@app.command()
@listing_command
def status(stack: DefaultStackArgument = None, all_stacks: AllStacksOption = False) -> None:
    """Show a stack's repository, previews and last commit, or list all stacks that follow a Git branch."""
    client = connect()
    if not (stack or all_stacks):
        stack = find_project()
    if stack is None:
        _show_follows(client.call(endpoints.LIST_FOLLOWS))
        return

    details = client.call(endpoints.GET_FOLLOW, stack)
    print_result(details, _format_details(details))
    if details.options.previews is not None and not is_machine_readable():
        views = client.call(endpoints.LIST_FOLLOWS)
        if previews := [view for view in views if view.source == stack and view.stack != stack]:
            print()
            _show_follows(previews)


def _show_follows(views: list[FollowView]) -> None:
    show_table(
        views,
        "stack branch=ref commit state age=started_at url remarks | deployment repository",
        empty="no stack follows a repository: run 'swarmlet git connect STACK URL'",
        branch=lambda view: view.ref.removeprefix("refs/heads/"),
        commit=lambda view: view.commit[:8],
        age=lambda view: format_age(view.started_at) if view.started_at else "",
        remarks=lambda view: "; ".join(view.remarks),
    )


# In a change of an option, None keeps the present value, and an empty value (0 or []) restores the default.


def _parse_duration_change(argument: str | None) -> float | None:
    if argument is None:
        return None
    return parse_duration_s(argument) if argument else 0.0


def _parse_command_change(argument: str | None) -> list[str] | None:
    if argument is None:
        return None
    return split_service_command(argument) if argument else []


def _parse_list_change(arguments: list[str] | None) -> list[str] | None:
    if not arguments:
        return None
    return [argument for argument in arguments if argument]


def _choose_preview_change(previews: bool | None, changes: PreviewChanges) -> PreviewChanges | Literal[False] | None:
    """Return the changes to the options for previews, False to switch previews off, or None to leave them alone."""
    if changes == PreviewChanges(enables=False):  # neither --previews nor any option for previews was passed
        return False if previews is False else None
    if previews is False:
        raise typer.BadParameter("--no-previews excludes the other options for previews")
    return changes


def _format_setup(stack: str, reply: FollowReply) -> Iterator[str]:
    yield f"{stack}: follows {reply.options.url}; see 'swarmlet git status {stack}'"
    for line in _format_options(reply.options):
        yield f"  {line}"
    if reply.host_keys:
        yield "The repository needs this deploy key, read-only:"
        yield f"  {reply.deploy_key}"
        yield "These keys of the server are trusted from now on. Compare them with those that it publishes:"
        for key in reply.host_keys:
            yield f"  {key}"

    if reply.forge:
        yield f"Commit statuses go to {reply.forge}."
    else:
        yield "No commit statuses are posted: they need a token for the API of GitHub, GitLab or Gitea."
    if reply.webhook_url:
        yield f"To deploy without delay, add a webhook to {reply.webhook_url}"
    else:
        yield f"To deploy without delay, run '{OPEN_API_COMMAND}', and add a webhook to {reply.webhook_path}"
    yield f"  with the secret {reply.webhook_secret}"
    yield f"Encrypt SOPS files for {reply.age_recipient}"


def _format_details(view: FollowDetails) -> Iterator[str]:
    yield f"{view.stack}: {view.state}"
    for remark in view.remarks:
        yield f"  {remark}"
    yield f"repository: {view.repository}"
    yield from _format_options(view.options)
    if view.commit:
        yield f"commit: {view.commit} of {view.ref}"
    if view.url:
        yield f"url: {view.url}"
    yield f"deploy key: {view.deploy_key}"
    yield f"SOPS recipient: {view.age_recipient}"
    if view.deployment:
        yield f"deployment {view.deployment} (see 'swarmlet history {view.stack} {view.deployment}')"
    # The log explains a failure. After a success it would only push the previews off the screen.
    if view.state != DeploymentStatus.HEALTHY:
        for line in view.output.splitlines():
            yield f"  {line}"


def _format_options(options: FollowOptions) -> Iterator[str]:
    """Yield a line for each option that differs from its default."""
    if options.branch:
        yield f"branch: {options.branch}"
    if options.path != ".":
        yield f"path: {options.path}"
    if options.files:
        yield f"files: {', '.join(options.files)}"
    if options.submodules:
        yield f"submodules that get the token and the key: {', '.join(options.submodules)}"
    if options.ca:
        yield "CA: a private one"
    if options.builds:
        yield "builds: allowed"
    if options.rehearses:
        yield "rehearsal: before each deploy"
    if options.check:
        yield f"check: {shlex.join(options.check)}"
    if options.previews is not None:
        yield from _format_preview_options(options.previews)


def _format_preview_options(previews: PreviewOptions) -> Iterator[str]:
    yield f"previews: at most {previews.count_max}, kept for {format_duration(previews.ttl_s)} after their last push"
    if previews.data_from:
        yield f"preview data: a copy of {previews.data_from} with its secrets, for everyone who can push a branch"
    if previews.shares_secrets:
        yield "preview secrets: this stack's own, for everyone who can push a branch"
    if previews.sanitizer:
        yield f"preview sanitizer: {shlex.join(previews.sanitizer)}"
