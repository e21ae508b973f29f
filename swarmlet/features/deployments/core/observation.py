"""Measure whether the services of a deployment have converged, are still getting there, or have stalled.

A rollout that can roll back judges itself (`controllers.services.rollout_progress`). This module covers the rest: a
first deploy, a changed replica count, a job, or tasks that fit on no node. It fails soon on evidence, and otherwise
waits for the service's own deadline.
"""

from collections.abc import Iterator, Sequence
from math import inf

from swarmlet.api.schema.services import ServiceState, ServiceView, TaskStep
from swarmlet.features.volumes.core.operations import find_failures
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import NodeStatus, Service
from swarmlet.model.quantities import format_size
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import claims_of, list_replicas
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.dependencies import EXIT_CODE_WAIT_S
from swarmlet.workloads.controllers.stacks.deployments import Verdict, is_migrating, list_services
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions

FAILING_S_MAX = 8.0
"""How long a service may be failing while nothing else advances. Restarts often cure a start in the wrong order."""
DEADLINE_MARGIN_S = 30.0
"""Added to a service's deadline, so that its rollout reaches its own verdict first."""
PULL_LINES_MAX = 10
"""A slow pull gets a line in the log for each tenth of it."""
PROBLEM_DELAY_S = 3.0
"""Problems are normal while tasks start (nothing listens yet), so they are logged only after this time."""


def list_observed_services(state: ClusterState, deployment: Deployment) -> list[Service]:
    """Return the services on which a deployment's outcome depends."""
    names = {*deployment.changed, *deployment.adjusted}
    return [service for service in list_services(state, deployment.stack) if service.spec.name in names]


class Observer:
    """One leader's memory of the progress of one deployment. Times are monotonic."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._progress_at = now
        self._failing_since = inf
        """Since when some service has been failing without a break. Infinite while none is."""
        self._seen_states: set[int] = set()
        """Hashes of the states that the services have been in. A crash loop only repeats them, so it is no progress."""
        self._described_steps: set[tuple[str, str]] = set()
        """The (service id, step) pairs that have been logged."""
        self._described_problems: set[tuple[str, str]] = set()
        """The (service id, status) pairs for which a problem has been logged."""

    def observe(self, state: ClusterState, views: Sequence[ServiceView], now: float) -> Verdict:
        """Return the status that the observed services (`list_observed_services`) support."""
        self._note_progress(views, now)
        services = [state.services[ServiceId(view.id)].value for view in views]
        unfinished = [view for view in views if not view.is_stopped and not _has_converged(state, view)]

        # A volume that is converted to btrfs restarts its services, so they are not final before that.
        conversions = sorted(list_pending_conversions(state, services))
        for name in conversions:
            if failures := find_failures(state, OperationKind.MOVE, state.volumes[name].value):
                return Verdict(DeploymentStatus.FAILED, f"{name} was not converted to btrfs: {failures[-1].error}")

        if not unfinished and not conversions:
            if stopped_names := [view.name for view in views if view.is_stopped]:
                # The time for which they are stopped must not count against them once they are started.
                self._progress_at = now
                self._failing_since = inf
                return Verdict(DeploymentStatus.NOT_STARTED, f"stopped: {', '.join(stopped_names)}")
            return Verdict(DeploymentStatus.HEALTHY)
        if self._has_stalled(state, unfinished, now):
            return Verdict(DeploymentStatus.FAILED, "; ".join(map(_describe_shortfall, unfinished)))
        is_only_observing = bool(unfinished) and all(_is_in_observation(view) for view in unfinished)
        return Verdict(DeploymentStatus.OBSERVING if is_only_observing else DeploymentStatus.ROLLING_OUT)

    def describe_news(self, views: Sequence[ServiceView], now: float) -> Iterator[str]:
        """Yield a line for each step that a service has reached for the first time, and for its new problems."""
        for view in views:
            step = _name_step(view)
            if step and (view.id, step) not in self._described_steps:
                self._described_steps.add((view.id, step))
                yield f"{view.name}: {step}"
            if view.pull is not None and view.pull.total_bytes:
                part = f"part {PULL_LINES_MAX * view.pull.done_bytes // view.pull.total_bytes} of its pull"
                if (view.id, part) not in self._described_steps:
                    self._described_steps.add((view.id, part))
                    amount = f"{format_size(view.pull.done_bytes)} of {format_size(view.pull.total_bytes)}"
                    yield f"{view.name}: pulling [{amount}]"
            # The text of a problem changes with every restart, so a service gets one for each status.
            is_due = view.problem and now - self._began_at >= PROBLEM_DELAY_S
            if is_due and (view.id, view.status) not in self._described_problems:
                self._described_problems.add((view.id, view.status))
                yield f"{view.name}: {view.problem}"

    def _note_progress(self, views: Sequence[ServiceView], now: float) -> None:
        for view in views:
            canary_percent = view.rollout.canary_percent if view.rollout else None
            pulled_bytes = view.pull.done_bytes if view.pull else None
            counts = (view.ready, view.updated, view.outdated, view.stopping, canary_percent, pulled_bytes)
            service_state = hash((view.id, view.state, tuple(view.steps.items()), counts))
            if service_state not in self._seen_states:
                self._seen_states.add(service_state)
                self._progress_at = now

    def _has_stalled(self, state: ClusterState, unfinished: Sequence[ServiceView], now: float) -> bool:
        """Return whether waiting for these services is useless."""
        # Stopping tasks may still hold what the new ones lack. A rollout that will roll back gives the better reason.
        is_any_stopping = any(view.stopping for view in unfinished)
        is_any_failing = any(view.state is ServiceState.FAILING and not _will_roll_back(view) for view in unfinished)
        # A node that is away says nothing about the release, and the rollout continues as soon as it has rebooted.
        awaits_node = is_any_failing and any(_has_data_on_absent_node(state, view) for view in unfinished)
        if is_any_failing and not is_any_stopping and not awaits_node:
            # `inf` means "not failing", so `min` keeps the start of a failure that has already begun.
            self._failing_since = min(self._failing_since, now)
        else:
            self._failing_since = inf
        # A migration whose exit code was lost in a power failure runs again, but only after a wait for that code.
        has_migration = any(is_migrating(state, state.services[ServiceId(view.id)].value) for view in unfinished)
        failing_s_max = FAILING_S_MAX + (EXIT_CODE_WAIT_S if has_migration else 0.0)
        # Fail soon if the failure has lasted, and no service has advanced in that time.
        if now - max(self._failing_since, self._progress_at) >= failing_s_max:
            return True

        # Otherwise give up only when nothing has advanced for the longest time that any of the services allows.
        patience_s = max((_compute_patience_s(state, view) for view in unfinished), default=inf)
        if patience_s == inf:
            self._progress_at = now  # the time spent on open-ended work does not count against what follows it
        return now - self._progress_at >= patience_s


def _name_step(view: ServiceView) -> str:
    """Return the word for what a service is doing: the step of its slowest task, or "" between two steps."""
    if view.state is not ServiceState.PROGRESSING:
        return view.status
    if view.steps:
        return next(iter(view.steps))  # the steps are in the order in which a task passes them
    return TaskStep.PULLING if view.pull is not None else ""


def _has_converged(state: ClusterState, view: ServiceView) -> bool:
    # An init service counts as ready while it runs, but it must also succeed.
    return view.state is ServiceState.HEALTHY and not is_migrating(state, state.services[ServiceId(view.id)].value)


def _is_in_observation(view: ServiceView) -> bool:
    """Return whether all of a service's new tasks are ready, and only have to stay so."""
    return view.updated >= view.desired and set(view.steps) == {TaskStep.OBSERVING}


def _will_roll_back(view: ServiceView) -> bool:
    return view.rollout is not None and view.rollout.auto_rollback


def _has_data_on_absent_node(state: ClusterState, view: ServiceView) -> bool:
    """Return whether a service mounts a volume whose node is away, but is still a member of the cluster."""
    service = state.services[ServiceId(view.id)].value
    for replica in list_replicas(state, service):
        for claim in claims_of(state, service, replica.slot, replica.node):
            volume = state.volumes.get(claim.name)
            node = state.nodes.get(volume.value.node) if volume else None
            if node is not None and node.value.status is not NodeStatus.UP:
                return True
    return False


def _compute_patience_s(state: ClusterState, view: ServiceView) -> float:
    """Return how long a service may show no change. It is infinite for work that ends by itself, or by a person."""
    service = state.services[ServiceId(view.id)].value
    awaits_resume = view.rollout is not None and view.rollout.awaits_resume
    is_running_migration = is_migrating(state, service) and view.ready > 0
    if view.quiet_s is None or service.hold or awaits_resume or is_running_migration:
        return inf
    # `quiet_s` is how long a healthy rollout of this service may show no change.
    return service.spec.rollout.deadline_s + view.quiet_s + DEADLINE_MARGIN_S


def _describe_shortfall(view: ServiceView) -> str:
    count = f"{view.updated} of {view.desired} {'new tasks ' if view.outdated else ''}ready"
    node_reasons = "".join(f"; {node}: {reason}" for node, reason in sorted(view.per_node.items()))
    return f"{view.name}: {count}, {view.problem or 'still starting'}{node_reasons}"
