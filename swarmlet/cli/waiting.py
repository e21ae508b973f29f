"""Commands that wait for something ask for it again and again, each by `polls`.

What was asked for goes on in the cluster, whether or not a peer answers now. So a poll that fails because an agent
restarts, or while a leader is elected, ends no waiting: it is made anew.

- A change of services is followed to its end. The exit status tells the truth: 0 only when every task was ready (or
  ended as declared), and of what was asked for. A service that was rolled back, or whose rollout waits for somebody,
  is a failure that says so.
- Tasks that were told to stop have the grace period that their service declares. So it is that, and no fixed time,
  which says how long to wait until nothing of them runs any more. A host that is lost is not waited for.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Annotated, TypeVar

import typer

from swarmlet.api.client import ApiClient, ApiError, may_pass
from swarmlet.api.schema.services import RolloutView, ServiceState, ServiceView, TaskView
from swarmlet.api.schema.stacks import StackView
from swarmlet.cli.output import ProgressLines, counted, is_scheduled, tasks_counted
from swarmlet.cli.words import tasks_of
from swarmlet.errors import Failed, SwarmletError

POLL_S = 0.2
AWAY_S = 60.0
"""Without any answer for so long, a command ends, however long it may wait: agents restart within seconds."""
PolledT = TypeVar("PolledT")
ConvergingT = TypeVar("ConvergingT", StackView, ServiceView)
STUCK_PATIENCE_S = 8.0
"""A change that says 'stuck' for so long won't be watched any longer: its reason is the answer."""
TIMEOUT_S = 120.0
USUAL_START_S = 3.0
"""What is wrong with tasks that have just begun (nothing listens yet) is worth no word before."""
TimeoutOption = Annotated[float, typer.Option("--timeout", help="Seconds to wait for the result.")]
DetachOption = Annotated[bool, typer.Option("--detach", "-d", help="Return as soon as the change is committed.")]
ENDED = ("stopped", "exited")
STOP_PATIENCE_S = 30.0
"""Beyond the longest grace period: for open connections, the engine, and the word of it to get here."""
LOST_PATIENCE_S = 10.0
"""A host that says nothing for longer is not being restarted. What it is to end ends when it is back."""


def polls(poll: Callable[[], PolledT], timeout_s: float | None, progress: ProgressLines) -> Iterator[PolledT]:
    """What each poll shows, at least one, until the time-out; None sets none. It counts since `progress` began.

    Raises what `poll` raised where that won't pass, or did not in time.
    """
    answered_s = progress.passed_s
    while True:
        try:
            seen = poll()
        except SwarmletError as error:
            if not may_pass(error) or progress.passed_s - answered_s >= AWAY_S or _is_over(timeout_s, progress):
                raise
            progress.say(f"trying again: {error}")
        else:
            yield seen
            answered_s = progress.passed_s
            if _is_over(timeout_s, progress):
                return
        time.sleep(POLL_S)


def _is_over(timeout_s: float | None, progress: ProgressLines) -> bool:
    return timeout_s is not None and progress.passed_s >= timeout_s


class NotConverged(SwarmletError):
    pass


class AtCanaryStep(NotConverged):
    """Some tasks are new, as declared, and somebody has to say that the others may follow."""

    def __init__(self, service: ServiceView, rollout: RolloutView) -> None:
        super().__init__(
            f"{service.name}: {rollout.canary_percent} % of its tasks are new and ready, and it waits for you: "
            f"{_go_on(service)}"
        )
        self.service, self.rollout = service, rollout


def wait_converged(
    poll: Callable[[], ConvergingT], timeout_s: float, progress: ProgressLines, wanted: Mapping[str, str] | None = None
) -> ConvergingT:
    """Until a service, or every one of a stack, is as declared. Raises `NotConverged` with the reason when it won't be.

    `wanted`: which revision a service is to become; others are to stay what they are at the first poll.
    """
    becomes = dict(wanted or {})
    stuck_since: float | None = None
    for seen in polls(poll, timeout_s, progress):
        services = seen.services if isinstance(seen, StackView) else [seen]
        problems = progress.passed_s >= USUAL_START_S
        progress.say("  ".join(_progress_of(each, problems) for each in services))
        for each in services:
            _check_still_wanted(each, becomes.setdefault(each.id, each.revision))
        if all(each.state is ServiceState.CONVERGED for each in services):
            return seen
        stuck_since = (stuck_since or progress.passed_s) if _is_stuck(services) else None
        if stuck_since is not None and progress.passed_s - stuck_since >= STUCK_PATIENCE_S:
            break
    # Whoever waits no longer should know that the cluster does.
    reasons = "; ".join(_reason(each) for each in services if each.state is not ServiceState.CONVERGED)
    raise NotConverged(f"not healthy after {progress.passed_s:.0f} s, and still tried: {reasons}")


@contextmanager
def diagnosed_on_failure(client: ApiClient, stack: str) -> Iterator[None]:
    """Adds the cause to the error of a stack that does not converge."""
    try:
        yield
    except AtCanaryStep:
        raise
    except NotConverged as failed:
        try:
            findings = client.diagnosis.get(stack).findings
        except SwarmletError as error:  # the failed rollout matters more than a failed diagnosis
            raise failed from error
        if not findings or findings[0].cause in ("unknown", "stop-signal-ignored"):
            raise
        raise NotConverged(f"{failed}; diagnosis: {findings[0].verdict}; see 'swarmlet diagnose {stack}'") from None


def _is_stuck(services: list[ServiceView]) -> bool:
    """One that would be rolled back by itself gets its time: what becomes of it says more. And as long as tasks are
    stopping, within their grace periods, what is missing may be what they still hold."""
    if any(each.stopping for each in services):
        return False
    stuck = [each for each in services if each.state is ServiceState.STUCK]
    return any(each.rollout is None or not each.rollout.goes_back for each in stuck)


def _check_still_wanted(service: ServiceView, wanted: str) -> None:
    rollout = service.rollout
    if service.revision != wanted:
        if rollout is not None and rollout.rollback and rollout.undoes == wanted:
            raise NotConverged(f"{service.name}: rolled {rollout.reason}")
        raise NotConverged(f"{service.name}: something else was deployed in the meantime")
    if rollout is not None and rollout.waits:
        if rollout.canary_percent is not None and rollout.state != "paused":
            raise AtCanaryStep(service, rollout)
        raise NotConverged(f"{service.name}: its rollout is paused: {rollout.reason}; {_go_on(service)}")


def _go_on(service: ServiceView) -> str:
    return f"see 'swarmlet service rollout resume {service.id}' and 'swarmlet service rollout abort {service.id}'"


def _reason(service: ServiceView) -> str:
    reasons = "".join(f"; {node}: {reason}" for node, reason in sorted(service.per_node.items()))
    count = f"{service.updated} of {service.wanted} {'new tasks ' if service.outdated else ''}ready"
    return f"{service.name}: {count}, {service.problem or 'still starting'}{reasons}"


def _progress_of(service: ServiceView, problems: bool) -> str:
    rest = f", {service.outdated} of an earlier revision" if service.outdated else ""
    problem = f" ({service.problem})" if service.problem and problems else ""
    count = "-" if is_scheduled(service) else f"{service.ready}/{service.wanted}"
    return f"{service.name} {count}{rest}{problem}"


def wait_removed(client: ApiClient, stack: str, timeout_s: float | None, progress: ProgressLines) -> None:
    """Until nothing of a removed stack runs any more."""

    def left() -> Sequence[TaskView]:
        try:
            return [task for task in tasks_of(client, stack, everything=True, latest=True) if task.phase not in ENDED]
        except ApiError as error:
            if error.problem.status == HTTPStatus.NOT_FOUND:
                return ()
            raise

    _wait(stack, left, timeout_s, progress)


def wait_scaled_down(client: ApiClient, service: str, timeout_s: float | None, progress: ProgressLines) -> None:
    """Until what a service has too many has ended."""

    def left() -> Sequence[TaskView]:
        told = (task for task in tasks_of(client, service, everything=True, latest=True) if task.desired == "stop")
        return [task for task in told if task.phase not in ENDED]

    _wait(service, left, timeout_s, progress)


def _wait(
    target: str, left: Callable[[], Sequence[TaskView]], timeout_s: float | None, progress: ProgressLines
) -> None:
    started_s = heard_s = progress.passed_s
    grace_s = 0.0
    for tasks in polls(left, timeout_s, progress):
        if not tasks:
            return
        if any(task.phase != "unknown" for task in tasks):
            heard_s = progress.passed_s
        elif progress.passed_s - heard_s >= LOST_PATIENCE_S:
            nodes = ", ".join(sorted({task.node for task in tasks}))
            progress.say(f"{nodes} can't be reached: {counted(len(tasks), 'task')} there will end later")
            return
        grace_s = max(grace_s, *(task.stop_grace_s for task in tasks))
        counts = Counter(task.service for task in tasks)
        what = ", ".join(tasks_counted(count, service) for service, count in sorted(counts.items()))
        progress.say(f"stopping: {what} (each has up to {grace_s:g} s to end)")
        if timeout_s is None and progress.passed_s - started_s > grace_s + STOP_PATIENCE_S:
            break
    what = f"{target}: {counted(len(tasks), 'task')} {'is' if len(tasks) == 1 else 'are'} still stopping"
    raise Failed("StillStopping", f"{what} after {progress.passed_s:.0f} s; see 'swarmlet ps --all {target}'")
