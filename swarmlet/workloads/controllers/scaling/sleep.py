"""Services that sleep, without tasks, while nobody uses them (`ServiceSpec.idle_s`). Pure.

Rules:
- Nodes count how often their clients use such a service, and the leader goes by when it saw a count change: no other
  node's clock matters. Its term in office, and a task that has just become ready, count as uses.
- A service sleeps only as what it was rolled out to be: not while a rollout is under way, paused or judged.
- That it sleeps is an object of its own. So its number of replicas stays what people said, in its history, too; and
  where either changes, it is awake (`ClusterState.replicas_of`).
"""

from collections.abc import Collection

from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import Asleep, Desired, Service, Task
from swarmlet.model.observed import ObservedState
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, write
from swarmlet.workloads.controllers.changes.steps import pack
from swarmlet.workloads.controllers.isolation import deciding_on
from swarmlet.workloads.controllers.outcome import Situation


class Uses:
    """When each service was last used, as one leader has seen it."""

    def __init__(self, now: float) -> None:
        """`now`: monotonic, as below."""
        self._began = now
        self._counts: dict[tuple[NodeId, ServiceId], int] = {}
        self._ready: frozenset[TaskId] = frozenset()
        self._last: dict[ServiceId, float] = {}

    def observe(self, state: ClusterState, observed: ObservedState, now: float) -> dict[ServiceId, float]:
        """For how long nobody has used each service that may sleep, in seconds."""
        sleepers = [id_ for id_, each in state.services.items() if each.value.spec.idle_s]
        if not sleepers:
            return {}
        for node, uses in observed.uses.items():
            for service, count in uses.counts.items():
                if self._counts.get((node, service)) != count:
                    self._counts[node, service] = count
                    self._last[service] = now
        ready = {
            task.id: task.service for id_ in sleepers for task in _running(state, id_) if _is_ready(observed, task)
        }
        self._last |= {service: now for task, service in ready.items() if task not in self._ready}
        self._ready = frozenset(ready)
        return {id_: now - self._last.get(id_, self._began) for id_ in sleepers}


def _running(state: ClusterState, service: ServiceId) -> list[Task]:
    return [each.value for each in state.tasks_of(service) if each.value.desired is Desired.RUN]


def _is_ready(observed: ObservedState, task: Task) -> bool:
    status = observed.status(task.node, task.id)
    return status is not None and status.ready


def put_to_sleep(situation: Situation, written: Collection[str]) -> tuple[list[Transaction], list[float]]:
    """And when to look again. What others of the pass's transactions write (`written`) is left for the next one."""
    state, transactions, moments = situation.state, list[Transaction](), list[float]()
    awake = [each for id_, each in state.asleep.items() if id_ in state.services and not state.is_asleep(id_)]
    transactions += pack([each.deleted() for each in awake], "they are others than those that fell asleep")
    for id_, unused_s in sorted(situation.unused_s.items()):
        stored = state.services.get(id_)
        if stored is None or id_ in state.asleep or id_ in situation.aside or stored.key in written:
            continue
        with deciding_on(id_):
            if not _may_sleep(state, situation.observed, stored.value):
                continue
            idle_s = stored.value.spec.idle_s
            if unused_s < idle_s:
                moments.append(situation.now + idle_s - unused_s)
                continue
            asleep = Asleep(service=id_, revision=stored.value.revision, replicas=stored.value.spec.replicas)
            reason = f"{id_} sleeps: nobody has used it for {idle_s:g} s"
            transactions.append(write(asleep, None, reason).given(stored.compare))
    return transactions, moments


def _may_sleep(state: ClusterState, observed: ObservedState, service: Service) -> bool:
    running = _running(state, service.id)
    is_rolled_out = _is_rolled_out(state, service.id, service.revision)
    return is_rolled_out and bool(running) and all(_is_ready(observed, task) for task in running)


def _is_rolled_out(state: ClusterState, service: ServiceId, revision: RevisionHash) -> bool:
    rollout = state.rollouts.get(service)
    return rollout is not None and (rollout.value.state, rollout.value.revision) == (RolloutState.DONE, revision)


def is_woken(state: ClusterState, task: Task) -> bool:
    """Whether a new task runs what has served before, for a client who waits: it is not monitored.

    One with ports has to stand it all the same: whoever calls those may not learn that nobody listens yet.
    """
    stored = state.services.get(task.service)
    may_sleep = stored is not None and stored.value.spec.idle_s > 0 and not task.template.ports
    return may_sleep and _is_rolled_out(state, task.service, task.revision)


def woken(state: ClusterState, service: ServiceId) -> Transaction | None:
    """None where it does not sleep."""
    return state.asleep[service].deleted(f"{service} is used again") if service in state.asleep else None
