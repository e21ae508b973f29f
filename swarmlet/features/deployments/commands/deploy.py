"""`swarmlet deploy`: build a project, send it to the cluster as a deployment, and watch that."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.schema.stacks import DeploymentIntent, DeployReply, DeployRequest, StackView
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health
from swarmlet.cli.failures import RISK_STATUS
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.options import DRY_RUN, AcceptRiskOption, DryRunOption, is_interactive
from swarmlet.cli.output import (
    ProgressPrinter,
    format_count,
    is_machine_readable,
    print_if_machine_readable,
    print_result,
    print_text,
    print_warnings,
)
from swarmlet.cli.plan_output import format_risks, format_saved_files, format_volume_changes, is_simply_unchanged
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import POLL_S, DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.client.blocking import limit_slow_responses
from swarmlet.compose import ComposeInputs
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.clones.commands.clone import split_service_command
from swarmlet.features.deployments.commands.arguments import MCP_VARIABLE
from swarmlet.features.deployments.commands.build_log import BuildLog, summarize_error
from swarmlet.features.deployments.commands.deploy_output import format_rehearsal, summarize_changes
from swarmlet.features.deployments.commands.docker_volumes import check_docker_volumes
from swarmlet.features.deployments.commands.sent_paths import (
    deploy_with_uploads,
    report_conflicts_on_failure,
    report_deliveries,
)
from swarmlet.features.deployments.commands.watching import Watcher, ask_for_approval, exit_as_held, require_success
from swarmlet.features.deployments.endpoints import (
    CANCEL_DEPLOYMENT,
    DEPLOY_STACK,
    GET_DEPLOYMENT,
    OPEN_DEPLOYMENT,
    PROMOTE_DEPLOYMENT,
    DeploymentView,
    PromotionRequest,
)
from swarmlet.features.projects.commands.compose_files import (
    FilesOption,
    ProfilesOption,
    ProjectArgument,
    build_encrypted_deploy_request,
)
from swarmlet.features.projects.commands.names import require_own_project, resolve_stack
from swarmlet.features.server_loss.client import describe_changed_loss, fetch_losses
from swarmlet.features.server_loss.schema import StackLossView
from swarmlet.features.stacks.commands.endpoints_output import format_endpoints, summarize_urls
from swarmlet.features.stacks.commands.images.build_step import (
    NoBuildOption,
    PullOption,
    RemoteOption,
    with_built_images,
)
from swarmlet.features.stacks.commands.variables import read_project
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.deployments import MESSAGE_CHARACTERS_MAX, DeploymentStatus, Origin
from swarmlet.model.redaction import Redactor, label_variables

GIT_TIMEOUT_S = 5.0
PORT_REPORT_DELAY_S = 4.0
"""How long a node may take to report a port as served. Its data plane and its agent each report once a second."""

app = typer.Typer()


@app.command()
def deploy(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    source: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="STACK",
            show_default=False,
            help="Promote the files and images of this stack's last healthy deployment. Variables stay your own.",
            autocompletion=complete_names(LIST_STACKS),
        ),
    ] = "",
    remote: RemoteOption = False,
    no_build: NoBuildOption = False,
    pull: PullOption = False,
    no_start: Annotated[
        bool, typer.Option("--no-start", help="Start no service that is new or stopped. Running ones are updated.")
    ] = False,
    snapshot: Annotated[
        bool | None,
        typer.Option(
            "--snapshot/--no-snapshot",
            show_default=False,
            help="Wait for the snapshot of the volumes even if it takes over two minutes, or take none.",
        ),
    ] = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse", help="Try the release on a clone of the stack, and leave the stack as it is.")
    ] = False,
    check: Annotated[
        str | None, typer.Option(metavar="'SERVICE COMMAND'", help="With --rehearse: a command that must succeed.")
    ] = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="With --rehearse: deploy the rehearsed images if they have passed.")
    ] = False,
    commit: Annotated[str, typer.Option(metavar="HASH", help="Record this Git commit in the stack's history.")] = "",
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    accept_risk: AcceptRiskOption = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Ask nothing. This approves no risk.")] = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Create or update a stack from Compose files.

    Builds the images whose sources have changed, changes only the services that differ, and waits until they are
    healthy. Without arguments it deploys ./compose.yaml under Compose's project name. If it fails, the whole
    stack is rolled back. Once the files are sent, the cluster continues without this command.

    A deployment that could lose data is held. A terminal asks for approval. Otherwise the command exits with 3, as it
    does if a rehearsal finds a risk or cannot be completed.
    """
    if (check is not None or apply) and not rehearse:
        raise typer.BadParameter("--check and --apply need --rehearse")
    if commit and not re.fullmatch("[0-9a-f]{7,64}", commit):
        raise typer.BadParameter("expected the output of 'git rev-parse HEAD'", param_hint="'--commit'")
    if rehearse and (no_start or DRY_RUN.get()):
        raise typer.BadParameter("--rehearse starts a clone, so omit --no-start and --dry-run")

    check_command = split_service_command(check)
    may_ask = is_interactive() and not yes
    follow = partial(_follow, waits=not (detach or no_start), is_rehearsed=rehearse, timeout_s=timeout, may_ask=may_ask)
    intent = DeploymentIntent(commit=commit, origin=Origin.MCP if MCP_VARIABLE in os.environ else Origin.USER)
    if rehearse:
        intent.rehearsal = "first" if apply else "only"

    # A rehearsal takes minutes, and the output of its check is a result. A pipeline's log needs only the report.
    is_routine = not rehearse or (apply and not check_command and not sys.stdout.isatty())
    progress = ProgressPrinter(is_quiet=is_routine)
    HEARTBEAT.slow_down()
    if source:
        if files or profile or remote or no_build or pull or commit:
            cause = "--from takes the files, the images and the commit from that stack"
            raise typer.BadParameter(f"{cause}, so omit -f, --profile, --remote, --no-build, --pull and --commit")
        promotion = build_validated_request(
            PromotionRequest,
            source=source,
            origin=intent.origin,
            rehearsal=intent.rehearsal,
            check=check_command,
            starts=not no_start,
            snapshot=snapshot,
            accepted_risks=accept_risk or [],
        )
        _promote(resolve_stack(stack) or require_own_project(), promotion, progress, follow, timeout)
        return

    stack, project = read_project(files, profile, resolve_stack(stack))
    client = connect()
    check_docker_volumes(client, stack, project, accept_risk or [])

    def build_request(log: BuildLog | None) -> DeployRequest:
        inputs = project
        if not no_build:
            record = log.add_or_stop if log else None
            inputs = with_built_images(
                client, stack, project, progress, record, is_dry_run=DRY_RUN.get(), is_remote=remote
            )
        request = build_encrypted_deploy_request(client, stack, inputs)
        request.starts = not no_start
        request.pulls = pull
        request.snapshot = snapshot
        request.check = check_command
        request.accepted_risks = accept_risk or []
        return request

    if DRY_RUN.get():
        client.call(DEPLOY_STACK, stack, body=build_request(None))  # prints the plan and exits
        return

    # The deployment is recorded before the build, so that the history has it even if that fails.
    opened = client.call(OPEN_DEPLOYMENT, stack, body=_with_commit_details(intent, project))
    number = opened.number

    # Build the images while their output goes to the deployment's log, and then send the files.
    log = BuildLog(client, stack, number)
    with log.sending(), _end_on_error(log, project), progress.explaining_failure():
        request = build_request(log)
        request.deployment = number
        request.opened_at = opened.opened_at
        log.flush()
        earlier_losses = [] if detach or no_start else fetch_losses(client, stack)
        with limit_slow_responses(timeout):
            reply = retry_after_remedies(client, stack, lambda: deploy_with_uploads(client, stack, request))

    follow(client, stack, reply, progress, earlier_losses)


def _promote(
    stack: str,
    request: PromotionRequest,
    progress: ProgressPrinter,
    follow: Callable[..., None],
    timeout_s: float | None,
) -> None:
    """Have the cluster deploy another stack's release, and follow that deployment. A dry run exits with its plan."""
    client = connect()
    earlier_losses = [] if DRY_RUN.get() else fetch_losses(client, stack)
    with limit_slow_responses(timeout_s):
        reply = retry_after_remedies(client, stack, partial(client.call, PROMOTE_DEPLOYMENT, stack, body=request))
    follow(client, stack, reply, progress, earlier_losses)


def _follow(
    client: ApiClient,
    stack: str,
    reply: DeployReply,
    progress: ProgressPrinter,
    earlier_losses: Sequence[StackLossView] | None,
    *,
    waits: bool,
    is_rehearsed: bool,
    timeout_s: float | None,
    may_ask: bool,
) -> None:
    """Print the plan of an accepted deploy, have it approved if it is held, and watch it."""
    _print_plan(stack, reply)
    number = reply.deployment
    if reply.status is DeploymentStatus.HELD:
        _approve_or_exit(client, client.latest.call(GET_DEPLOYMENT, stack, str(number)), may_ask=may_ask)
    if waits:
        watch_deployment(client, stack, reply, progress, timeout_s, may_ask=may_ask, earlier_losses=earlier_losses)
    else:
        outcome = "rehearsing" if is_rehearsed else "committed"
        print_result(reply, f"{stack}: {outcome}, {summarize_changes(reply)} (deployment {number})")


def _with_commit_details(intent: DeploymentIntent, project: ComposeInputs) -> DeploymentIntent:
    """Return what the history shows of a deployment, with the commit's author and message if Git knows them."""
    intent = intent.model_copy()
    if intent.commit:
        command = ["git", "log", "--max-count=1", "--no-show-signature", "--format=%an%n%s", intent.commit, "--"]
        with suppress(OSError, subprocess.SubprocessError):
            git_log = subprocess.run(
                command, cwd=project.folder or None, capture_output=True, timeout=GIT_TIMEOUT_S, check=True
            )
            author, _, message = git_log.stdout.decode(errors="replace").strip().partition("\n")
            intent.commit_author = author[:MESSAGE_CHARACTERS_MAX]
            intent.message = message[:MESSAGE_CHARACTERS_MAX]
    return intent


@contextmanager
def _end_on_error(log: BuildLog, project: ComposeInputs) -> Iterator[None]:
    """Record in the history why a deployment has ended, if the block that builds and sends it raises an error.

    The cluster ignores `log.end` if it has accepted the files after all, as when only its reply was lost.
    """
    try:
        yield
    except KeyboardInterrupt:
        log.end(DeploymentStatus.CANCELLED, "it was interrupted before its files were sent")
        raise
    except SwarmletError as error:
        # An error may quote a variable, and others can read the log.
        redactor = Redactor(label_variables(project.variables.items()))
        for line in redactor.redact(str(error)).splitlines():
            log.add(line)
        log.end(DeploymentStatus.FAILED, summarize_error(error))
        raise


def _print_plan(stack: str, reply: DeployReply) -> None:
    """Print what is new about a deploy."""
    print_warnings(*(warning for warning in reply.warnings if warning not in reply.repeated_warnings))
    if reply.repeated_warnings:
        amount = format_count(len(reply.repeated_warnings), "earlier warning")
        print(f"{amount} again: see 'swarmlet history {stack} {reply.deployment}'", file=sys.stderr)
    if not is_machine_readable():
        for note in reply.notes:
            print_text(note)
        sent_names = {path.volume for path in reply.sent_paths if not is_simply_unchanged(path)}
        volumes = [
            volume for volume in reply.volumes if volume.action != "keep" or volume.name.partition("~")[0] in sent_names
        ]
        for line in (*format_volume_changes(volumes, reply.sent_paths), *format_saved_files(reply.saved_files)):
            print(line)
        sys.stdout.flush()  # or a log would get these lines only with the outcome
    for line in format_risks(risk for risk in reply.risks if risk.approved_by):
        print(line, file=sys.stderr)


def _approve_or_exit(client: ApiClient, view: DeploymentView, *, may_ask: bool) -> None:
    """Ask for the approval of a held deployment, and cancel it if the user declines. Without asking, it stays held."""
    if view.status is not DeploymentStatus.HELD:
        return  # another user has decided meanwhile
    if not may_ask:
        exit_as_held(view)  # never returns
    try:
        ask_for_approval(client, view)
    except ActionFailed:  # the user has declined
        client.call(CANCEL_DEPLOYMENT, view.stack, str(view.number))
        print(f"deployment {view.number} of {view.stack} is cancelled", file=sys.stderr)
        raise


def watch_deployment(
    client: ApiClient,
    stack: str,
    reply: DeployReply,
    progress: ProgressPrinter,
    timeout_s: float | None,
    *,
    may_ask: bool,
    earlier_losses: Sequence[StackLossView] | None = (),
) -> None:
    """Watch a deployment to its outcome, and print that. Raises `SwarmletError` unless it has succeeded.

    It also prints what the loss of a server would do, unless `earlier_losses` says the same or is None.
    """
    watcher = Watcher(client, stack, reply.deployment, progress)
    with progress.explaining_failure():
        view = watcher.wait(timeout_s)

    # `wait` also returns when the deployment is held for approval. After an approval, the watch continues.
    is_report_shown = False
    while True:
        if view.rehearsal is not None and not is_report_shown and not is_machine_readable():
            print_text("\n".join(format_rehearsal(stack, view.rehearsal, is_brief=True)))
            is_report_shown = True
        if view.status is not DeploymentStatus.HELD:
            break
        _approve_or_exit(client, view, may_ask=may_ask)
        with progress.explaining_failure():
            view = watcher.wait(timeout_s)

    if view.is_only_rehearsal:
        _report_rehearsal(client, view)
        return
    with report_conflicts_on_failure(client, stack, reply), progress.explaining_failure():
        require_success(client, view)
    stack_view = _fetch_settled_stack(client, stack)
    changes = summarize_changes(reply, undelivered=report_deliveries(reply, stack_view.deliveries))
    summary = f"{stack}: {summarize_health(stack_view.services, progress)}, {changes}"
    if earlier_losses is not None and not is_machine_readable():
        for line in describe_changed_loss(client, stack, earlier_losses):
            print_text(line)
    # `status` reports the DNS records and certificates of the addresses that the stack has had before.
    is_brief = progress.is_quiet and not reply.changes_addresses
    addresses = summarize_urls(stack_view) if is_brief else format_endpoints(client, stack_view)
    print_result(stack_view, chain([summary], addresses))


def _fetch_settled_stack(client: ApiClient, stack: str) -> StackView:
    """Return a stack that has just been deployed, after a short wait if a service with a route has a warning.

    An old task that publishes an ingress port keeps it until the rollout ends, and its node's report of that lags.
    """
    deadline = time.monotonic() + PORT_REPORT_DELAY_S
    while True:
        view = client.latest.call(GET_STACK, stack)
        may_be_stale = any(service.urls and service.problem for service in view.services)
        if not may_be_stale or time.monotonic() >= deadline:
            return view
        time.sleep(POLL_S)


def _report_rehearsal(client: ApiClient, view: DeploymentView) -> None:
    """End the command for a deployment that was only to be rehearsed."""
    print_if_machine_readable(view)
    if view.status is not DeploymentStatus.NOT_REHEARSED:
        require_success(client, view)
    open_risks = [risk for risk in view.risks if not risk.approved_by]
    for line in format_risks(open_risks):
        print(line, file=sys.stderr)
    if open_risks and view.origin is Origin.MCP:  # its tools have neither that option nor approvals
        print("To deploy it anyway, ask the user to run 'swarmlet deploy --rehearse --apply'.", file=sys.stderr)
    elif open_risks:
        print("To deploy it anyway, add --apply, and then approve its risks.", file=sys.stderr)
    if open_risks or view.status is DeploymentStatus.NOT_REHEARSED:
        raise typer.Exit(RISK_STATUS)
