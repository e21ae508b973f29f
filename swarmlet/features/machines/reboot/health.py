"""The meaning of "healthy again": whatever worked before a node's turn works afterwards.

Demanding a cluster without any problem instead would let one broken service prevent every kernel update. So a
service is back if the judge (`controllers.convergence`) says that it has come up, or if it is no worse than before.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from math import isfinite
from typing import NamedTuple

from swarmlet.features.server_loss.impact import is_serving
from swarmlet.features.volumes.core.health import UNAVAILABLE_KINDS, FaultKind, find_faults
from swarmlet.model.ids import NodeId, ServiceId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.reboots import HealthBaseline
from swarmlet.model.volumes import MANAGED_CLASSES, CopyRole, Volume
from swarmlet.workloads.controllers.convergence import Judge, Ready, Waiting
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import has_role

MISSING_COPY_KINDS = (*UNAVAILABLE_KINDS, FaultKind.UNDER_REPLICATED)


class Regression(NamedTuple):
    """A part of the cluster that does not work again yet."""

    description: str
    is_starting: bool = False
    """Whether it is a service that is still within the time that its files give it for a start."""


def measure_baseline(inputs: ReconcileInput, node: NodeId) -> HealthBaseline:
    """Return the parts of the cluster that work now, as far as a node's reboot could break them."""
    volumes = []
    for name, stored in sorted(inputs.state.volumes.items()):
        volume = stored.value
        if inputs.state.is_temporary_clone(volume.stack):
            continue
        if node in (volume.node, *volume.replica_nodes) and not _find_missing_copy(inputs, volume):
            volumes.append(name)
    # A task that is only between two crashes cannot be expected to stay ready.
    stable_tasks = [task for task in _list_serving_tasks(inputs) if not _is_crash_looping(inputs, task)]
    return HealthBaseline(
        ready_counts=dict(_count_replicas(stable_tasks)),
        volumes=tuple(volumes),
        had_node_problems=bool(_list_node_problems(inputs, node)),
    )


def find_regressions(inputs: ReconcileInput, node: NodeId, baseline: HealthBaseline) -> Iterator[Regression]:
    """Yield each part that works less well than in the baseline, causes first."""
    if not baseline.had_node_problems:
        yield from map(Regression, _list_node_problems(inputs, node))
    for name in baseline.volumes:
        stored = inputs.state.volumes.get(name)
        if stored and (fault := _find_missing_copy(inputs, stored.value)):
            yield Regression(fault)
    yield from find_degraded_services(inputs, baseline)


def find_degraded_services(inputs: ReconcileInput, baseline: HealthBaseline) -> Iterator[Regression]:
    """Yield each service that has fewer ready tasks than in the baseline, and has not come up with that number."""
    judge = Judge(inputs)
    ready_counts = _count_replicas(_list_serving_tasks(inputs))
    for service, earlier_count in sorted(baseline.ready_counts.items()):
        stored = inputs.state.services.get(service)
        if stored is None or stored.value.is_stopped or ready_counts[service] >= earlier_count:
            continue
        verdict = judge.decide(stored.value)
        if not isinstance(verdict, Ready):
            # A wait without a deadline, as for a node, is left to the reboot's own time limit.
            is_starting = isinstance(verdict, Waiting) and isfinite(verdict.until)
            yield Regression(f"{service} has {ready_counts[service]} of {earlier_count} tasks ready", is_starting)


def _list_serving_tasks(inputs: ReconcileInput) -> list[Task]:
    """Return the ready replicas, except those of temporary clones, whose release or data may well be broken."""
    tasks = [stored.value for stored in inputs.state.tasks.values() if is_serving(inputs, stored.value)]
    return [task for task in tasks if not inputs.state.is_temporary_clone(stack_of(task.service))]


def _is_crash_looping(inputs: ReconcileInput, task: Task) -> bool:
    status = inputs.observed.status_of(task)
    return status is not None and status.crash_looping


def _count_replicas(tasks: Iterable[Task]) -> Counter[ServiceId]:
    """Return the number of replicas of each service among some tasks. A task and its replacement count once."""
    slots = {(task.service, task.slot or task.node) for task in tasks}  # all tasks of a global service have slot 0
    return Counter(service for service, _ in slots)


def _find_missing_copy(inputs: ReconcileInput, volume: Volume) -> str:
    """Return why a volume lacks its data or one of its copies, or "" if it has all."""
    for fault in find_faults(inputs, volume):
        if fault.kind in MISSING_COPY_KINDS:
            return fault.summary
    has_data = volume.is_provisioned and volume.volume_class in MANAGED_CLASSES
    if has_data and not has_role(inputs, volume.node, volume, CopyRole.PRIMARY):
        return f"volume {volume.name} has not been reported by its node"
    return ""


def _list_node_problems(inputs: ReconcileInput, node: NodeId) -> list[str]:
    observed = inputs.observed.nodes.get(node)
    if observed is None or observed.facts is None:
        return ["it has not reported its state"]
    problems = list(observed.node_problems.messages)
    for port, reason in sorted(observed.node_problems.ports.items()):
        problems.append(f"published port {port}: {reason}")
    return problems
