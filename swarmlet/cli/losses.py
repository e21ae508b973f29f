"""Show what a destructive command loses, ask for confirmation, and send its requests.

The agent computes the losses (`model/losses.py`). Commands only pass them on:

    reply = destroy(client, Destruction(REMOVE_SECRET, name), f"Delete {name}?", yes=yes, force=force)

Without a terminal, such a command needs `--yes`. The only copy of anything needs `--force` as well.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import Annotated, Generic, TypeVar

import typer

from swarmlet.api.endpoint import BodyT, DryRun, Endpoint, QueryT
from swarmlet.api.queries import LossQuery
from swarmlet.api.schema import LossReport, ProblemType
from swarmlet.cli.options import DRY_RUN, confirm, is_interactive
from swarmlet.cli.output import format_losses, print_losses
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed
from swarmlet.model.losses import Loss, check_losses, fingerprint_losses

ForceOption = Annotated[bool, typer.Option("--force", help="Go ahead even if that loses the only copy of something.")]
ReportT = TypeVar("ReportT", bound=LossReport)


class NotConfirmed(ActionFailed):
    """A destructive command has neither `--yes` nor a terminal to ask on."""

    def __init__(self, losses: Sequence[Loss]) -> None:
        super().__init__("NotConfirmed", "nothing was changed: pass --yes, because there is no terminal to ask on")
        self.losses = list(losses)


class Destruction(Generic[ReportT]):
    """A request to an endpoint that `destroys`, with the arguments of `ApiClient.call`."""

    def __init__(
        self,
        endpoint: Endpoint[BodyT, QueryT, ReportT],
        *path: str,
        body: BodyT | None = None,
        query: QueryT | None = None,
    ) -> None:
        self._endpoint = endpoint
        self._path = path
        self._body = body
        self._query = query

    def plan(self, client: ApiClient, consent: LossQuery) -> LossReport:
        """Return the dry run's reply. Raises whatever the real request would raise."""
        if self._endpoint.dry_run is DryRun.PLAN:
            return client.plan(self._endpoint, *self._path, body=self._body, query=self._query, consent=consent)
        return client.call(
            self._endpoint, *self._path, body=self._body, query=self._query, dry_run=True, consent=consent
        )

    def send(self, client: ApiClient, consent: LossQuery) -> ReportT:
        """Carry the request out."""
        return client.call(self._endpoint, *self._path, body=self._body, query=self._query, consent=consent)


def destroy(
    client: ApiClient,
    request: Destruction[ReportT],
    question: str,
    *,
    yes: bool,
    force: bool = False,
    asks_if_lossless: bool = True,
) -> ReportT:
    """Show the losses of a request, ask for confirmation, and send it. With `--dry-run`, print its plan instead.

    Args:
        asks_if_lossless: False for a command that usually loses nothing, and then needs no confirmation.
    """
    consent = LossQuery(force=force)
    if yes or DRY_RUN.get():
        reply = request.send(client, consent)  # the client of a dry run prints a plan and exits
        print_losses(reply.lost)
        return reply
    losses = request.plan(client, consent).lost
    if losses or asks_if_lossless:
        confirm_losses(losses, question, yes=False, force=force)
    return request.send(client, LossQuery(force=force, confirmed=fingerprint_losses(losses)))


def destroy_all(
    client: ApiClient, requests: Sequence[Destruction[ReportT]], question: str, *, yes: bool, force: bool = False
) -> Iterator[ReportT]:
    """Plan all requests and ask once, so that a refusal comes before any deletion. Then send one per iteration.

    With `--dry-run`, print the losses of all requests and exit.
    """
    plans = []
    losses = list[Loss]()
    for request in requests:
        try:
            plans.append(request.plan(client, LossQuery(force=force)))
            request_losses = plans[-1].lost
        except ApiError as error:
            if error.problem.type != ProblemType.ONLY_COPY:
                raise
            request_losses = error.problem.lost or []  # the refusal below lists those of all requests
        losses += [loss for loss in request_losses if loss not in losses]
    if DRY_RUN.get():
        check_losses(losses, is_forced=force)
        _print_plans(plans, losses)
        raise typer.Exit
    confirm_losses(losses, question, yes=yes, force=force)
    # An earlier request can turn a later one's loss into the only copy, which the agent then refuses.
    return (request.send(client, LossQuery(force=force)) for request in requests)


def confirm_losses(losses: Sequence[Loss], question: str, *, yes: bool, force: bool, in_cluster: bool = True) -> None:
    """Show losses and ask for confirmation. A dry run only shows them. Prefer `destroy` for a single request.

    Raises:
        OnlyCopyRefused: If a loss is the only copy and `force` is not set, in a dry run too.
        ActionFailed: If the user declines, or there is neither `yes` nor a terminal.
    """
    check_losses(losses, is_forced=force)
    if yes or DRY_RUN.get():
        print_losses(losses)
        return
    if not is_interactive():
        raise NotConfirmed(losses)
    for line in format_losses(losses):
        print(line, file=sys.stderr)
    confirm(question, yes=False, in_cluster=in_cluster)


def _print_plans(plans: Sequence[LossReport], losses: Sequence[Loss]) -> None:
    """Print the dry run of several requests. That of a single request is its plan."""
    from swarmlet.api.schema.stacks import PlanView
    from swarmlet.cli.plan_output import print_plan

    views = [plan for plan in plans if isinstance(plan, PlanView)]
    combined = views[0].model_copy(deep=True, update={"lost": list(losses)})
    combined.summary = "; ".join(view.summary for view in views if view.summary)
    for view in views[1:]:
        combined.changes |= view.changes
        combined.settled &= view.settled
        combined.services += view.services
        combined.tasks += view.tasks
        combined.volumes += view.volumes
        combined.warnings += view.warnings
    print_plan(combined)
