"""The store's objects, typed: what controllers, nodes and the API read instead of keys and bytes.

`ClusterState` is derived from the store and nothing else; a peer keeps one up to date by feeding it every
change. It is mutable for that reason and handed out for reading only. What kinds there are, and how their objects are
found, is in `kinds`.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec import Struct

from swarmlet.model import objects
from swarmlet.model.identity import IDENTITIES, NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, StackName, TaskId
from swarmlet.model.kinds import KINDS, Kind
from swarmlet.model.releases.features import FEATURES, FeatureLevel
from swarmlet.model.releases.reading import read, text_field
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.revisions import HISTORY, ROLLOUTS, Revision, RevisionOutcome, Rollout
from swarmlet.model.service.autoscale import AUTOSCALING, Autoscaling
from swarmlet.model.service.job import JOB_RUNS, JOBS, ONE_OFF_RUNS, Job, JobRun, OneOffRun, RunId
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.tables import REFERENCE, References, Table
from swarmlet.model.transaction import Versioned

__all__ = ["ClusterState", "Unreadable", "Unseal", "Versioned"]

Unseal = Callable[["ClusterState", ServiceId, TaskTemplate], Mapping[str, object]]
"""Gives an update of the template that opens those of its sealed fields to which this peer has the key."""


class Unreadable(Struct, frozen=True):
    """An object that has something which this version doesn't know: not to be decided about, nor taken for absent."""

    problem: str
    service: ServiceId | None
    """Whom it belongs to, if anyone."""


@dataclass(init=False, repr=False)
class ClusterState:
    revision: int
    tables: Mapping[str, Table]
    """By the kind's prefix. Those that are read everywhere have names of their own, too."""
    references: References
    unreadable: dict[str, Unreadable]
    """Objects that a newer agent has written, by key. What could be read of them is in its table, like any other."""

    def __init__(self, unseal: Unseal | None = None, local_node_name: str = "") -> None:
        self.local_node_name = local_node_name
        """The node that holds this copy, for errors about what that node lacks. It is not replicated."""
        self.unseal = unseal
        """For policies, which judge commands and labels wherever a change is made of this state."""
        self.revision, self.unreadable, self.references = 0, {}, References()
        self.tables = {prefix: Table(kind) for prefix, kind in KINDS.items()}
        self.stacks: Mapping[StackName, Versioned[objects.Stack]] = self.tables[objects.STACKS].objects
        self.services: Mapping[ServiceId, Versioned[objects.Service]] = self.tables[objects.SERVICES].objects
        self.tasks: Mapping[TaskId, Versioned[objects.Task]] = self.tables[objects.TASKS].objects
        self.nodes: Mapping[NodeId, Versioned[objects.Node]] = self.tables[objects.NODES].objects
        self.data_locations: Mapping[str, Versioned[objects.DataLocation]] = self.tables[objects.DATA_LOCATIONS].objects
        self.rollouts: Mapping[ServiceId, Versioned[Rollout]] = self.tables[ROLLOUTS].objects
        self.history: Mapping[ServiceId, Mapping[int, Versioned[Revision]]] = self.tables[HISTORY].by["service"]
        """By number; of services that have none there is no entry."""
        self.autoscaling: Mapping[ServiceId, Versioned[Autoscaling]] = self.tables[AUTOSCALING].objects
        self.asleep: Mapping[ServiceId, Versioned[objects.Asleep]] = self.tables[objects.ASLEEP].objects
        self.jobs: Mapping[ServiceId, Versioned[Job]] = self.tables[JOBS].objects
        self.job_runs: Mapping[RunId, Versioned[JobRun]] = self.tables[JOB_RUNS].objects
        self.one_off_runs: Mapping[RunId, Versioned[OneOffRun]] = self.tables[ONE_OFF_RUNS].objects
        self.identities: Mapping[NodeId, Versioned[NodeIdentity]] = self.tables[IDENTITIES].objects

    def role_of(self, node: NodeId) -> NodeRole | None:
        """Return the node's role, or None if it is unknown or removed."""
        found = self.identities.get(node)
        return None if found is None or found.value.is_removed else found.value.role

    def put(self, key: str, value: bytes, revision: int, created: int = 0) -> bool:
        """Take over one written object. Keys of unknown kinds are left alone: a newer agent may have written them.

        What a newer agent wrote in a way that can't be read whole is taken as far as it can be, or stays as it was; it
        is in `unreadable` then. `created`: the revision at which it was made, where that is told; else it is as known,
        or new now. Returns whether it is of a known kind, so that this state is another one now.
        """
        self.revision = max(self.revision, revision)
        prefix, name = _parts(key)
        table = self.tables.get(prefix)
        if table is None:
            return False
        refers: list[str] = []
        found = read(table.kind.model, value, partial(self._referred, refers))
        self.references.note(key, refers)
        if found.value is not None:
            known = table.objects.get(name)
            table.put(name, Versioned(found.value, revision, created or (known.created if known else revision)))
        problem = next(filter(None, map(self._fault_of_part, refers)), found.problem)
        if problem:
            self.unreadable[key] = Unreadable(problem, _service_of(table.kind, name, value))
        else:
            self.unreadable.pop(key, None)
        return True

    def delete(self, key: str, revision: int) -> bool:
        """Returns whether it is of a known kind."""
        self.revision = max(self.revision, revision)
        prefix, name = _parts(key)
        table = self.tables.get(prefix)
        if table is None:
            return False
        self.unreadable.pop(key, None)
        self.references.note(key, ())
        table.delete(name)
        return True

    def referred(self, code: int, key: bytes) -> object:
        """What a reference in an object's bytes stands for (`reading.Refer`); None where that is not there."""
        found = self._find(key.decode()) if code == REFERENCE else None
        return found.value if found else None

    def _referred(self, refers: list[str], code: int, key: bytes) -> object:
        if code == REFERENCE:
            refers.append(key.decode())
        return self.referred(code, key)

    def _fault_of_part(self, key: str) -> str:
        """Whoever refers to what can't be read can't be read whole itself."""
        if key in self.unreadable:
            return self.unreadable[key].problem
        return "" if self._find(key) else f"{key} is not there"

    def _find(self, key: str) -> Versioned[Any] | None:
        prefix, name = _parts(key)
        table = self.tables.get(prefix)
        return table.objects.get(name) if table else None

    def revision_of(self, key: str) -> int:
        """What a `Compare` for an object of a known kind must say."""
        found = self._find(key)
        return found.revision if found else 0

    @classmethod
    def of(cls, objects: Iterable[tuple[str, bytes, int]], revision: int) -> "ClusterState":
        """A state from all of a store's (key, value, modification revision)."""
        state = cls()
        order = {prefix: place for place, prefix in enumerate(KINDS)}
        for key, value, modified in sorted(objects, key=lambda each: order.get(_parts(each[0])[0], len(order))):
            state.put(key, value, modified)
        state.revision = revision
        return state

    def copy(self) -> "ClusterState":
        """One that may be changed."""
        other = ClusterState(self.unseal, self.local_node_name)
        other.revision = self.revision
        other.unreadable.update(self.unreadable)
        other.references.take_over(self.references)
        for prefix, table in self.tables.items():
            other.tables[prefix].take_over(table)
        return other

    @property
    def voter_list(self) -> Versioned[objects.VoterList] | None:
        return self._only(objects.VOTERS)

    @property
    def ports_taken(self) -> Versioned[objects.PortsTaken] | None:
        return self._only(objects.PORTS)

    @property
    def feature_level(self) -> Versioned[FeatureLevel] | None:
        return self._only(FEATURES)

    def _only(self, prefix: str) -> Versioned[Any] | None:
        """Of a kind with one object in all."""
        return next(iter(self.tables[prefix].objects.values()), None)

    @property
    def level(self) -> int:
        """What is newer than that is not to be written: some member could not read it."""
        return self.feature_level.value.level if self.feature_level else FIRST_LEVEL

    def tasks_on(self, node: NodeId) -> list[objects.Task]:
        return [each.value for each in self.tables[objects.TASKS].by["node"].get(node, {}).values()]

    def data_on(self, node: NodeId) -> list[objects.DataLocation]:
        return [each.value for each in self.tables[objects.DATA_LOCATIONS].by["node"].get(node, {}).values()]

    def unreadable_tasks(self) -> dict[TaskId, str]:
        """And what of each is not understood."""
        return {
            TaskId(key.removeprefix(objects.TASKS)): found.problem
            for key, found in self.unreadable.items()
            if key.startswith(objects.TASKS)
        }

    def tasks_of(self, service: ServiceId) -> list[Versioned[objects.Task]]:
        """Return the service's tasks, without those of one-off commands, which must get no traffic."""
        return [task for task in self.all_tasks_of(service) if not task.value.is_one_off]

    def one_off_runs_of(self, service: ServiceId) -> list[Versioned[OneOffRun]]:
        return [run for _, run in sorted(self.tables[ONE_OFF_RUNS].by["service"].get(service, {}).items())]

    def all_tasks_of(self, service: ServiceId) -> list[Versioned[objects.Task]]:
        return list(self.tables[objects.TASKS].by["service"].get(service, {}).values())

    def address_of(self, service: ServiceId) -> str | None:
        """Its virtual one; None while it has none (yet)."""
        return next(iter(self.tables[objects.ADDRESSES].by["service"].get(service, ())), None)

    def subnet_of(self, node: NodeId) -> str | None:
        """Of its containers; None while it has none (yet)."""
        return next(iter(self.tables[objects.SUBNETS].by["node"].get(node, ())), None)

    def is_asleep(self, service: ServiceId) -> bool:
        """Whoever deploys or scales it has woken it."""
        asleep, stored = self.asleep.get(service), self.services.get(service)
        if asleep is None or stored is None:
            return False
        as_it_was = asleep.value.revision, asleep.value.replicas
        return stored.value.spec.idle_s > 0 and as_it_was == (stored.value.revision, stored.value.spec.replicas)

    def replicas_of(self, service: objects.Service) -> int:
        """How many tasks a replicated service is to have now."""
        return 0 if self.is_asleep(service.id) else service.spec.replicas

    def last_healthy(self, service: ServiceId, but: RevisionHash) -> Revision | None:
        """Its youngest revision that was rolled out to its end and is another than this one."""
        healthy = (
            each.value
            for each in self.history.get(service, {}).values()
            if each.value.outcome is RevisionOutcome.HEALTHY and each.value.revision != but
        )
        return max(healthy, key=lambda each: each.number, default=None)

    def runs_of(self, service: ServiceId) -> list[Versioned[JobRun]]:
        """The oldest first."""
        found = self.tables[JOB_RUNS].by["service"].get(service, {})
        return sorted(found.values(), key=lambda run: (run.value.number, run.value.id))


def _parts(key: str) -> tuple[str, str]:
    """The prefix with its slash, and what follows it."""
    prefix, slash, name = key.partition("/")
    return prefix + slash, name


def _service_of(kind: Kind, name: str, value: bytes) -> ServiceId | None:
    """The service that an object is or belongs to, also where it can't be read; None for stacks, nodes and the like."""
    if kind.prefix == objects.SERVICES:
        return ServiceId(name)
    fields = (owner.field for owner in kind.owners if owner.prefix == objects.SERVICES)
    return next((ServiceId(text_field(value, field)) for field in fields), None)
