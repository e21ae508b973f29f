"""`swarmlet stack follow`, and the commands that show and control following."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.arguments import build_validated_request, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import format_age, print_result
from swarmlet.features.clones.commands.clone import split_service_command
from swarmlet.features.git import endpoints
from swarmlet.features.git.endpoints import ApprovalRequest, FollowDetails, FollowReply, FollowRequest
from swarmlet.features.projects.commands.compose_files import StackArgument, read_text
from swarmlet.model.git import FollowOptions, PreviewOptions

app = typer.Typer()
COMMAND = "'SERVICE COMMAND'"


@app.command()
def follow(
    stack: StackArgument,
    url: Annotated[str, typer.Argument(metavar="URL", help="The repository, over HTTPS or SSH.")],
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
    ca_file: Annotated[Path | None, typer.Option(metavar="FILE", help="The server's private CA, in PEM.")] = None,
    force: Annotated[bool, typer.Option("--force", help="Follow it even if it cannot be read now.")] = False,
    allow_builds: Annotated[
        bool,
        typer.Option("--allow-builds", help="Build on a node, which amounts to root. Needs the permission 'build'."),
    ] = False,
    rehearse: Annotated[bool, typer.Option("--rehearse", help="Try each commit on a clone first.")] = False,
    check: Annotated[str | None, typer.Option(metavar=COMMAND, help="With --rehearse: it must succeed.")] = None,
    redeploy_every: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Also deploy this often, to pick up moved image tags.")
    ] = None,
    previews: Annotated[bool, typer.Option("--previews", help="Deploy each pull request as STACK-pr-N.")] = False,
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
    preview_sanitize: Annotated[
        str | None, typer.Option(metavar=COMMAND, help="Remove personal data from that copy before routes open.")
    ] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Deploy a Git branch now, and after each push.

    The cluster polls the repository, so it needs no open port. Running this again replaces all options, and keeps the
    keys and the token.
    """
    if not previews and (previews_max or preview_ttl or preview_data or preview_sanitize):
        raise typer.BadParameter("the options for previews need --previews")
    preview_options = build_validated_request(
        PreviewOptions,
        count_max=previews_max,
        ttl_s=preview_ttl and parse_duration_s(preview_ttl),
        data_from=preview_data,
        sanitizer=tuple(split_service_command(preview_sanitize)),
    )
    options = build_validated_request(
        FollowOptions,
        url=url,
        branch=branch,
        path=path,
        files=tuple(files or ()),
        submodules=tuple(submodules or ()),
        builds=allow_builds,
        rehearses=rehearse,
        check=tuple(split_service_command(check)),
        redeploy_interval_s=redeploy_every and parse_duration_s(redeploy_every),
        previews=preview_options if previews else None,
        ca=ca_file and read_text(ca_file),
    )
    token = sys.stdin.read().strip() if token_stdin else None
    request = build_validated_request(
        FollowRequest, options=options, token=token, forge_url=forge_url, checks_access=not force
    )
    reply = connect().call(endpoints.FOLLOW, stack, body=request)
    if previews:
        exposed = f"the variables and secrets of {preview_data or stack}" + (", and its data" if preview_data else "")
        print(f"warning: anyone who can push a branch can read {exposed}; preview URLs are public", file=sys.stderr)
    print_result(reply, _format_setup(stack, url, reply))


@app.command()
def unfollow(stack: StackArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Stop deploying a stack from Git, and remove its previews. The stack keeps running."""
    confirm(f"Stop deploying {stack} from Git, and remove its previews with their data?", yes)
    print_result(connect().call(endpoints.UNFOLLOW, stack), f"{stack}: no longer follows a repository")


@app.command()
def pause(stack: StackArgument, _dry_run: DryRunOption = False) -> None:
    """Deploy nothing from Git until 'stack resume'. The stack keeps running; 'stack stop' stops it."""
    print_result(connect().call(endpoints.PAUSE, stack), f"{stack}: deploys from Git are paused")


@app.command()
def resume(stack: StackArgument, _dry_run: DryRunOption = False) -> None:
    """Deploy a stack's branch now and keep following it. This undoes a rollback or other changes by hand."""
    reply = connect().call(endpoints.RESUME, stack)
    print_result(reply, f"{stack}: deploying its branch; see 'swarmlet stack git {stack}'")


@app.command()
def approve(
    stack: StackArgument,
    commit: Annotated[str, typer.Argument(metavar="COMMIT", help="The commit's whole hash.")],
    _dry_run: DryRunOption = False,
) -> None:
    """Preview a fork's commit, which can then read the stack's secrets, or deploy one that is unsafe to roll back."""
    reply = connect().call(endpoints.APPROVE, stack, body=build_validated_request(ApprovalRequest, commit=commit))
    print_result(reply, f"{stack}: {commit} is approved; see 'swarmlet stack follows'")


@app.command()
@listing_command
def follows() -> None:
    """List the stacks that follow a Git branch, and their previews."""
    show_table(
        connect().call(endpoints.LIST_FOLLOWS),
        "stack branch=ref commit state age=started_at url remarks | repository",
        empty="no stack follows a repository: run 'swarmlet stack follow STACK URL'",
        branch=lambda view: view.ref.removeprefix("refs/heads/"),
        commit=lambda view: view.commit[:8],
        age=lambda view: format_age(view.started_at) if view.started_at else "",
        remarks=lambda view: "; ".join(view.remarks),
    )


@app.command("git")
def show_git(stack: StackArgument) -> None:
    """Show the repository of a stack or a preview, and the output of its last deploy."""
    view = connect().call(endpoints.GET_FOLLOW, stack)
    print_result(view, _format_details(view))


def _format_setup(stack: str, url: str, reply: FollowReply) -> Iterator[str]:
    yield f"{stack}: follows {url}; see 'swarmlet stack git {stack}'"
    if reply.host_keys:
        yield from ("The repository needs this deploy key, read-only:", f"  {reply.deploy_key}")
        yield "These keys of the server are trusted from now on. Compare them with those that it publishes:"
        yield from (f"  {key}" for key in reply.host_keys)
    if reply.forge:
        yield f"Commit statuses go to {reply.forge}."
    else:
        yield "No commit statuses are posted: they need a token for the API of GitHub, GitLab or Gitea."
    yield f"To deploy without delay, add a webhook to https://VOTER:8420{reply.webhook_path}"
    yield f"  with the secret {reply.webhook_secret}"
    yield f"Encrypt SOPS files for {reply.age_recipient}"


def _format_details(view: FollowDetails) -> Iterator[str]:
    yield f"{view.stack}: {view.state}"
    yield from (f"  {remark}" for remark in view.remarks)
    options = view.options.model_dump(exclude_defaults=True, exclude={"url", "ca", "previews"})
    if view.options.previews:
        options["previews"] = ", ".join(f"{name}={value}" for name, value in view.options.previews if value)
    fields = {
        "repository": view.repository,
        **options,
        "commit": view.commit and f"{view.commit} of {view.ref}",
        "url": view.url,
        "deploy key": view.deploy_key,
        "SOPS recipient": view.age_recipient,
    }
    yield from (f"{name}: {value}" for name, value in fields.items() if value)
    if view.output:
        yield from ("output:", *(f"  {line}" for line in view.output.splitlines()))
