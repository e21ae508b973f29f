"""Watch a deployment until it has an outcome or needs a person. The cluster goes on whether or not anyone watches."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Literal, NoReturn

import typer

from swarmlet.api.schema.services import ServiceState
from swarmlet.cli.convergence import NotConverged
from swarmlet.cli.failures import RISK_STATUS, print_error
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.options import confirm
from swarmlet.cli.output import ProgressPrinter, format_time, print_if_machine_readable
from swarmlet.cli.plan_output import format_risks
from swarmlet.cli.service_progress import show_services
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.endpoints import (
    APPROVE_DEPLOYMENT,
    GET_DEPLOYMENT,
    READ_LOG,
    ApprovalRequest,
    DeploymentView,
    LogQuery,
)
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.deployments import DeploymentStatus

SUCCESSES = (
    DeploymentStatus.HEALTHY,
    DeploymentStatus.UNCHANGED,
    DeploymentStatus.REHEARSED,
)
ANNOUNCED_STATUSES = (DeploymentStatus.REHEARSING, DeploymentStatus.ROLLING_BACK)
"""The other stages show in the lines about services and volumes."""


class Watcher:
    """Shows the progress of one deployment. `undo` names one that goes back, and that `cancel` is not meant for."""

    def __init__(
        self,
        client: ApiClient,
        stack: str,
        number: int,
        progress: ProgressPrinter,
        undo: Literal["rollback", "restore"] | None = None,
    ) -> None:
        self._undo = undo
        self._client = client
        self._stack = stack
        self._number = number
        self._path = (stack, str(number))
        self._progress = progress
        self._last_line_number = 0
        self._shown_texts: set[str] = set()

    def skip_earlier_lines(self) -> None:
        """Show only what is logged from now on."""
        with suppress(SwarmletError):
            lines = self._client.call(READ_LOG, *self._path, query=LogQuery()).lines
            self._last_line_number = max((line.number for line in lines), default=0)

    def wait(self, timeout_s: float | None) -> DeploymentView:
        """Return the deployment once it has ended or needs a person. Raises `NotConverged` after the timeout."""
        poll = partial(self._client.latest.call, GET_DEPLOYMENT, *self._path)
        HEARTBEAT.slow_down()  # a terminal shows the time in place, and a log has the stages
        with self._explain_interruption(), self._progress.live():
            for view in poll_until_timeout(poll, timeout_s, self._progress):
                self._show(view)
                if view.ended_at or view.awaits_resume or view.status is DeploymentStatus.HELD:
                    return view
        cause = f"deployment {self._number} is still {view.status} after {self._progress.elapsed_s:.0f} s"
        raise NotConverged("; ".join([cause, *self._list_problems()]), self._describe_next_steps())

    def _show(self, view: DeploymentView) -> None:
        """Show one line for each stage and each step of a service. A terminal has a row for each service instead."""
        has_rows = self._progress.is_live and bool(view.activated_at)
        if view.status in ANNOUNCED_STATUSES:
            self._show_once(f"{view.status}: {view.reason}" if view.reason else view.status)
        if view.progress and not view.awaits_resume:
            self._progress.update_row("data:", view.status, f"({view.progress})")

        # Progress is only a courtesy, so it must not fail the command, as it would during an election.
        with suppress(SwarmletError):
            if has_rows:
                show_services(self._client.call(GET_STACK, self._stack).services, self._progress)
                return

            # Without live rows, print the log's new lines. The caller reports `reason`, so that line is left out.
            query = LogQuery(after=self._last_line_number)
            for line in self._client.call(READ_LOG, *self._path, query=query).lines:
                self._last_line_number = line.number
                if line.kind is LineKind.PROGRESS:
                    self._progress.update(line.text)
                elif line.kind is LineKind.ERROR and line.text != view.reason and view.ended_at:
                    print(escape_unprintable(line.text), file=sys.stderr)

    def _show_once(self, text: str) -> None:
        if text not in self._shown_texts:
            self._shown_texts.add(text)
            self._progress.update(text)

    def _list_problems(self) -> list[str]:
        with suppress(SwarmletError):
            services = self._client.call(GET_STACK, self._stack).services
            unhealthy = [service for service in services if service.state is not ServiceState.HEALTHY]
            return [f"{service.name}: {service.problem or service.status}" for service in unhealthy]
        return []

    def _describe_next_steps(self) -> str:
        arguments = " ".join(self._path)
        watch = f"'swarmlet history {arguments} --follow'"
        if self._undo:
            return f"the {self._undo} continues: watch it with {watch}"
        return f"the deployment continues: watch it with {watch}, or stop it with 'swarmlet cancel {arguments}'"

    @contextmanager
    def _explain_interruption(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            print(f"\nswarmlet: {self._describe_next_steps()}", file=sys.stderr)
            raise


def ask_for_approval(client: ApiClient, view: DeploymentView) -> None:
    """Show a held deployment's risks on a terminal, and approve them if the user agrees. Raises `ActionFailed`."""
    for line in format_risks(view.risks):
        print(line, file=sys.stderr)
    risk_ids = [risk.id for risk in view.risks if not risk.approved_by]
    subject = "these risks" if len(risk_ids) > 1 else "this risk"
    try:
        confirm(f"Accept {subject}, and deploy {view.stack}?", yes=False)
    except ActionFailed as declined:  # its own advice, --yes, approves nothing here
        raise ActionFailed(declined.kind, "nothing was changed: answer y, or pass --accept-risk") from None
    except KeyboardInterrupt:
        arguments = f"{view.stack} {view.number}"
        next_steps = f"run 'swarmlet approve {arguments}' or 'swarmlet cancel {arguments}'"
        print(f"\nswarmlet: the deployment stays held: {next_steps}", file=sys.stderr)
        raise
    client.call(APPROVE_DEPLOYMENT, view.stack, str(view.number), body=ApprovalRequest(risks=risk_ids))


def exit_as_held(view: DeploymentView) -> NoReturn:
    """Print a held deployment's risks and the command that approves them, and exit."""
    name = f"deployment {view.number} of {view.stack}"
    if not print_if_machine_readable(view):
        print("\n".join(format_risks(view.risks)), file=sys.stderr)
    risk_ids = " --accept-risk ".join(risk.id for risk in view.risks if not risk.approved_by)
    remedy = f"to deploy it anyway, run 'swarmlet approve {view.stack} {view.number} --accept-risk {risk_ids}'"
    print_error(ActionFailed("Held", f"{name} is held, and has changed nothing: {remedy}"))
    raise typer.Exit(RISK_STATUS)


def require_success(client: ApiClient, view: DeploymentView) -> None:
    """Return if a watched deployment has succeeded. Otherwise raise `SwarmletError`, or exit if it is held."""
    if view.status in SUCCESSES:
        return
    name = f"deployment {view.number} of {view.stack}"
    if view.status is DeploymentStatus.HELD:
        exit_as_held(view)  # never returns
    if view.awaits_resume:
        raise ActionFailed("AwaitsResume", view.progress)
    if view.status is DeploymentStatus.NOT_STARTED:
        raise NotConverged(f"{name} is not started ({view.reason})", f"run 'swarmlet start {view.stack}'")

    outcome = "has failed" if view.status is DeploymentStatus.FAILED else f"was {view.status}"
    cause = "; ".join([f"{name} {outcome}: {view.reason}", *view.notes])
    remedy = f"see 'swarmlet history {view.stack} {view.number}'"
    # Both paths raise. Only a failure that has reached the stack's services is worth a diagnosis of them.
    if not (view.status.is_failure and view.activated_at):
        raise NotConverged(cause, remedy)
    with diagnose_on_failure(client, view.stack, view.failed_task, view.changed):
        raise NotConverged(cause, remedy)


def describe_rollback(view: DeploymentView) -> str:
    """Describe what a rollback returns to; empty for any other deployment."""
    if view.refreshed_from:
        return f"the sanitized data of {view.refreshed_from} as of {format_time(view.data_at, 'second')}"
    if view.rolled_back_service:
        return f"a rollback of {view.rolled_back_service}"
    data = f" with the data of {format_time(view.data_at, 'second')}" if view.data_at else ""
    if data and not view.rollback_to:
        return f"back to a deployment from a backup{data}"
    return f"back to deployment {view.rollback_to}{data}" if view.rollback_to else ""
