"""Derives a stack's state from the views of its services and the progress of its backups."""

from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.api.schema.services import ServiceState, ServiceView
from swarmlet.features.volumes.core.health import StalledStack, describe_stall

TROUBLED_JOB_STATUSES = ("failing", "missed")
REASONS_SHOWN_MAX = 3


class StackSummary(NamedTuple):
    """A stack's state, and why it is down or degraded."""

    state: ServiceState
    reason: str = ""


def summarize_stack(services: Sequence[ServiceView], stalls: Sequence[StalledStack], now: float) -> StackSummary:
    """Return the state of a stack, which follows the worst state among its services and its waits for repositories."""
    states = {view.state for view in services}
    # A service that finds no room without an absent node is failing too, but the absence is the cause to show.
    if any(view.state is ServiceState.FAILING and not view.is_affected_by_outage for view in services):
        return StackSummary(ServiceState.FAILING)
    if down := [view for view in services if view.is_down]:
        return StackSummary(ServiceState.DOWN, _explain(down))

    # A service that is scaled to 0 has reached its desired state, but its routes answer with an error.
    routed = [view for view in services if view.urls and not view.is_stopped]
    unserved = [view for view in routed if view.status == "scaled to 0"]
    if unserved and len(unserved) == len(routed):
        return StackSummary(ServiceState.DOWN, _explain(unserved))

    if affected := [view for view in services if view.is_affected_by_outage]:
        return StackSummary(ServiceState.DEGRADED, _explain(affected))
    if ServiceState.PROGRESSING in states:
        return StackSummary(ServiceState.PROGRESSING)
    troubled_jobs = [view for view in services if view.status in TROUBLED_JOB_STATUSES]
    if unserved or troubled_jobs:
        return StackSummary(ServiceState.DEGRADED, _explain([*unserved, *troubled_jobs]))
    if ServiceState.STOPPED in states:
        return StackSummary(ServiceState.STOPPED if len(states) == 1 else ServiceState.PARTLY_STOPPED)
    if stalls:
        reason = f"Its {stalls[0].activity} waits, since {describe_stall(stalls[0].stall, now)}."
        return StackSummary(ServiceState.DEGRADED, reason)
    return StackSummary(ServiceState.HEALTHY)


def _explain(services: Sequence[ServiceView]) -> str:
    sentences = []
    for view in services[:REASONS_SHOWN_MAX]:
        if view.status == "scaled to 0":
            sentences.append(f"{view.id} is scaled to 0, so nothing serves {view.urls[0]}.")
        else:
            sentences.append(f"{view.id}: {view.problem.rstrip('.') or 'no task is ready'}.")
    if len(services) > REASONS_SHOWN_MAX:
        sentences.append(f"{len(services)} services are affected in all.")
    return " ".join(sentences)
