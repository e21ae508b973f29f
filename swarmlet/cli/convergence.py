"""Wait until services have converged, or their tasks have stopped.

- A service change is followed to its end. The exit status is 0 only if every task of the requested revision became
  ready (or completed). The cluster's judge decides that (`ServiceView.convergence`), and when to give up. A rollback,
  or a rollout that waits for an operator, is reported as a failure.
- The wait for stopping tasks depends on their service's grace period, not on a fixed time. Tasks on unreachable nodes
  are not waited for.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from http import HTTPStatus
from typing import TypeVar

from swarmlet.api.common_endpoints import LIST_SERVICES
from swarmlet.api.schema.services import Convergence, RolloutView, ServiceView, TaskView
from swarmlet.api.schema.stacks import StackView
from swarmlet.cli.output import ProgressPrinter, format_count, format_task_count
from swarmlet.cli.service_progress import measure_services, show_services
from swarmlet.cli.targets import list_target_tasks
from swarmlet.cli.waiting import STALL_TIMEOUT_S, poll_until_timeout
from swarmlet.client import ApiClient, ApiError, is_transient_error
from swarmlet.errors import ActionFailed, SwarmletError

ConvergingT = TypeVar("ConvergingT", StackView, ServiceView)
TERMINAL_PHASES = ("stopped", "exited")
STOP_MARGIN_S = 30.0
"""Time allowed beyond the longest grace period, for open connections, the container engine and status reports."""
LOST_NODE_TIMEOUT_S = 10.0
"""A node that is silent for longer is not merely restarting. Its tasks stop when it returns."""


class NotConverged(SwarmletError):
    """A service or stack did not reach its desired state."""

    def __init__(self, cause: str, remedy: str = "") -> None:
        super().__init__(f"{cause}; {remedy}" if remedy else cause)
        self.cause = cause
        self.remedy = remedy


class RolloutEnded(NotConverged):
    """A service's rollout was rolled back, superseded or paused."""


class PausedAtCanaryStep(NotConverged):
    """A rollout has reached a canary step and waits for an operator to resume it."""

    def __init__(self, service: ServiceView, rollout: RolloutView) -> None:
        super().__init__(
            f"{service.name}: {rollout.canary_percent} % of its tasks are updated and ready, waiting to be resumed: "
            f"{_describe_next_steps(service)}"
        )
        self.service = service
        self.rollout = rollout


def wait_converged(
    poll: Callable[[], ConvergingT],
    timeout_s: float | None,
    progress: ProgressPrinter,
    requested: Mapping[str, str] | None = None,
) -> ConvergingT:
    """Wait until a service, or every service of a stack, has reached its desired state.

    `requested` maps services to their expected revisions. Other services must keep the revision of the first poll.

    Raises:
        NotConverged: On timeout, if a service has failed, or if a rollout is paused, rolled back or superseded.
    """
    expected_revisions = dict(requested or {})
    with progress.live():
        for view in poll_until_timeout(poll, timeout_s, progress):
            services = view.services if isinstance(view, StackView) else [view]
            show_services(services, progress)
            if removed := sorted(expected_revisions.keys() - {service.id for service in services}):
                raise RolloutEnded(f"{removed[0]} was removed by a rollback or by another deployment")
            for service in services:
                _require_verdict(service)
                _check_rollout_continues(service, expected_revisions.setdefault(service.id, service.revision))
            verdicts = {service.convergence.verdict for service in services}
            if verdicts <= {Convergence.READY}:
                return view
            if Convergence.FAILED in verdicts:
                break
    # The message must make clear that the cluster keeps trying after the command exits.
    unready = [service for service in services if service.convergence.verdict is not Convergence.READY]
    reasons = "; ".join(f"{service.name}: {service.convergence.reason}" for service in unready)
    remedy = "the cluster is still retrying where a restart policy allows it"
    raise NotConverged(f"not healthy after {progress.elapsed_s:.0f} s: {reasons}", remedy)


def summarize_health(services: Sequence[ServiceView], progress: ProgressPrinter) -> str:
    """Return the closing words for converged services, which are called healthy only if none has a problem."""
    elapsed = f"after {progress.elapsed_s:.1f} s"
    problems = [f"{service.name}: {service.problem}" for service in services if service.problem]
    return f"started {elapsed} with warnings ({'; '.join(problems)})" if problems else f"healthy {elapsed}"


def is_move_stalled(
    client: ApiClient, services: Collection[str], progress: ProgressPrinter, grace_s: float = 0
) -> bool:
    """Return whether a move of tasks has stalled, given that their replacements may be pulling or starting."""
    # Listing the services is costly, so it begins only halfway to the timeout. Most moves have ended by then.
    if progress.stalled_s < STALL_TIMEOUT_S / 2 + grace_s:
        return False
    try:
        moving = [view for view in client.latest.call(LIST_SERVICES) if view.id in services]
        allowed_quiet_s = measure_services(moving, progress)
    except SwarmletError as error:
        if not is_transient_error(error):
            raise
        return False
    return progress.stalled_s >= STALL_TIMEOUT_S + allowed_quiet_s + grace_s


def _require_verdict(service: ServiceView) -> None:
    """Raise `NotConverged` if the agent has not judged the service, since the wait would never end."""
    if "convergence" not in service.model_fields_set:
        cause = "the change is committed, but cannot be followed, because the agent is older than this CLI"
        raise NotConverged(cause, "run 'swarmlet cluster upgrade'")


def _check_rollout_continues(service: ServiceView, requested: str) -> None:
    """Raise `NotConverged` if a service cannot reach the `requested` revision without a person's action."""
    rollout = service.rollout
    if service.is_stopped:
        raise NotConverged(f"{service.name} is stopped: changes take effect after 'swarmlet start {service.id}'")
    if service.revision != requested:
        if rollout is not None and rollout.rollback and rollout.reverts == requested:
            # The reason of a rollback begins with "back", as in "back to revision 3".
            raise RolloutEnded(f"{service.name}: rolled {rollout.reason}")
        raise RolloutEnded(f"{service.name}: superseded by another deployment")
    if rollout is not None and rollout.awaits_resume:
        # A rollout that waits at a canary step is still in the state "running".
        if rollout.canary_percent is not None and rollout.state != "paused":
            raise PausedAtCanaryStep(service, rollout)
        raise RolloutEnded(f"{service.name}: its rollout is paused: {rollout.reason}", _describe_next_steps(service))


def _describe_next_steps(service: ServiceView) -> str:
    return f"see 'swarmlet service resume {service.id}' and 'swarmlet rollback {service.id}'"


def wait_removed(client: ApiClient, stack: str, timeout_s: float | None, progress: ProgressPrinter) -> None:
    """Wait until all tasks of a removed stack have stopped."""

    def list_remaining() -> Sequence[TaskView]:
        try:
            tasks = list_target_tasks(client, stack, everything=True, latest=True)
            return [task for task in tasks if task.phase not in TERMINAL_PHASES]
        except ApiError as error:
            if error.problem.status == HTTPStatus.NOT_FOUND:
                return ()
            raise

    _wait_tasks_stopped(stack, list_remaining, timeout_s, progress)


def wait_stopped(
    client: ApiClient, stack: str, services: Sequence[str], timeout_s: float | None, progress: ProgressPrinter
) -> None:
    """Wait until the tasks of stopped services have ended. One-off commands continue."""

    def list_remaining() -> Sequence[TaskView]:
        tasks = list_target_tasks(client, stack, everything=True, latest=True)
        service_tasks = [task for task in tasks if task.service in services and not task.is_one_off]
        return [task for task in service_tasks if task.phase not in TERMINAL_PHASES]

    _wait_tasks_stopped(stack, list_remaining, timeout_s, progress)


def wait_scaled_down(client: ApiClient, service: str, timeout_s: float | None, progress: ProgressPrinter) -> None:
    """Wait until a service's surplus tasks have stopped."""

    def list_remaining() -> Sequence[TaskView]:
        tasks = list_target_tasks(client, service, everything=True, latest=True)
        return [task for task in tasks if task.desired == "stop" and task.phase not in TERMINAL_PHASES]

    _wait_tasks_stopped(service, list_remaining, timeout_s, progress)


def _wait_tasks_stopped(
    target: str, list_remaining: Callable[[], Sequence[TaskView]], timeout_s: float | None, progress: ProgressPrinter
) -> None:
    last_report_s = progress.elapsed_s  # when a node last reported one of the tasks
    grace_s = 0.0  # the tasks' longest stop grace period so far
    for tasks in poll_until_timeout(list_remaining, timeout_s, progress):
        if not tasks:
            return
        is_any_node_reporting = any(task.phase != "unknown" for task in tasks)
        if is_any_node_reporting:
            last_report_s = progress.elapsed_s
        elif progress.elapsed_s - last_report_s >= LOST_NODE_TIMEOUT_S:
            nodes = ", ".join(sorted({task.node for task in tasks}))
            progress.update(f"{nodes} can't be reached: {format_count(len(tasks), 'task')} there will stop later")
            return

        grace_s = max(grace_s, *(task.stop_grace_s for task in tasks))
        counts = Counter(task.service for task in tasks)
        summary = ", ".join(format_task_count(count, service) for service, count in sorted(counts.items()))
        progress.update(f"stopping: {summary} (grace period {grace_s:g} s)")
        if timeout_s is None and progress.stalled_s > grace_s + STOP_MARGIN_S:
            break
    summary = f"{target}: {format_count(len(tasks), 'task')} {'is' if len(tasks) == 1 else 'are'} still stopping"
    raise ActionFailed("StillStopping", f"{summary} after {progress.elapsed_s:.0f} s; see 'swarmlet ps --all {target}'")
