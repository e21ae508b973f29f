"""Decide which workloads to apply next, and when to stop waiting for them."""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from swarmlet.features.kubernetes.commands.migration.core.readiness import Namespace
from swarmlet.model.kubernetes import ExportedWorkload

STUCK_S = 45.0
"""The kubelet repeats a failed pull or start after 10 s and 30 s, and a node autoscaler reacts within 10 s."""


class Outcome(Enum):
    """The state of a start."""

    WAITING = auto()
    READY = auto()
    FAILED = auto()
    """Kubernetes has given up on a workload."""
    STUCK = auto()
    """Every unready workload keeps failing, so none can be waiting for another."""
    TIMED_OUT = auto()


class Step(NamedTuple):
    """The result of looking at the namespace once."""

    outcome: Outcome
    unready: Sequence[str] = ()
    """The names of the workloads that the outcome is about."""
    to_apply: Sequence[str] = ()


class Startup:
    """Starts each workload once its dependencies meet their conditions, until all have been ready for `stable_s`."""

    def __init__(self, workloads: Sequence[ExportedWorkload], timeout_s: float, stable_s: float, now: float) -> None:
        """Begin a start. `timeout_s` limits the time in which no further workload is applied or becomes ready."""
        self._workloads = workloads
        self._timeout_s = timeout_s
        self._stable_s = stable_s
        self._applied_names = set[str]()
        self._once_ready_names = set[str]()
        self._last_progress_at = now
        self._last_unready_at = now
        self._last_step_at = now
        self._stuck_s = 0.0
        """The time since the last progress in which all unready workloads were stuck. A crash loop has gaps."""

    def advance(self, namespace: Namespace, now: float) -> Step:
        """Return the next step. The caller must apply its workloads before it calls again."""
        elapsed_s = now - self._last_step_at
        self._last_step_at = now
        applied = [workload for workload in self._workloads if workload.name in self._applied_names]
        failed_names = [workload.name for workload in applied if namespace.has_failed(workload.name)]
        if failed_names:
            return Step(Outcome.FAILED, failed_names)

        # A workload that alternates between ready and crashed counts as progress only once.
        ready_names = {workload.name for workload in applied if namespace.is_ready(workload)}
        startable_names = []
        for workload in self._workloads:
            if workload.name not in self._applied_names and namespace.may_start(workload, self._applied_names):
                startable_names.append(workload.name)
        if startable_names or not ready_names <= self._once_ready_names:
            self._last_progress_at = now
            self._stuck_s = 0.0
        self._once_ready_names |= ready_names
        self._applied_names.update(startable_names)

        unready_names = sorted(self._applied_names - ready_names)
        if len(ready_names) == len(self._workloads):
            is_stable = now - self._last_unready_at >= self._stable_s
            return Step(Outcome.READY if is_stable else Outcome.WAITING)
        self._last_unready_at = now

        # A program may crash until another one is up, without declaring that. So all of them must be stuck.
        if unready_names and not startable_names and all(map(namespace.is_stuck, unready_names)):
            self._stuck_s += elapsed_s
            if self._stuck_s >= STUCK_S:
                return Step(Outcome.STUCK, unready_names)
        if now - self._last_progress_at >= self._timeout_s:
            return Step(Outcome.TIMED_OUT, unready_names)
        return Step(Outcome.WAITING, unready_names, startable_names)
