"""Allocations: what each task has of its node, kept from pass to pass, and the scheduler's ledgers that come of them.

Rules: what runs, and what was told to stop and is not gone yet, takes its room; what is about to be replaced is no part
of the spread, so that a rollout ends as evenly as a fresh start. A task that ended keeps its part in the spread, but
nothing of its node.

The account of a node is booked anew, always in the same order, when anything on it changed: so it is, to the last bit,
what it would be if nothing had been kept.

They also tell people where a task would go if it were placed now, rule by rule and node by node. That is no second
truth: nodes, tasks and rules are what the leader's next pass would see. A task that is there is looked at as if it were
not, so that its own node is judged like any other.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.spec import TaskTemplate
from swarmlet.workloads.controllers.isolation import isolated
from swarmlet.workloads.controllers.nodes.records import NodeRecord, node_account, request_of
from swarmlet.workloads.controllers.outcome import Situation
from swarmlet.workloads.controllers.plans import Plans
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing, TaskRecord
from swarmlet.workloads.scheduler import ClusterCapacity, NodeAccount, NodeVerdict, PlacementRequest, explain


class Allocation(Struct, frozen=True):
    task: TaskRecord
    request: PlacementRequest
    leaving: bool
    is_planned: bool
    """Its service or run is decided about in this pass: it is declared, and not set aside."""

    @property
    def node(self) -> NodeId:
        return self.task.task.node


class Allocations:
    def __init__(self) -> None:
        self._of: dict[ServiceId, list[Allocation]] = {}
        self._on_node: dict[NodeId, dict[ServiceId, list[Allocation]]] = defaultdict(dict)
        self._accounts: dict[NodeId, NodeAccount] = {}
        self._outdated: dict[ServiceId, ServicePlan | None] = {}

    def outdate(self, plans: Plans, services: Iterable[ServiceId]) -> None:
        """The tasks of these services are others now, or it was decided about them anew. Most passes place nothing, and
        so need to know no more."""
        self._outdated |= {id_: plans.services.get(id_) for id_ in services}

    def all(self, view: ClusterView) -> list[Allocation]:
        self._update(view)
        return [each for _, found in sorted(self._of.items()) for each in found]

    def ledger(self, view: ClusterView, without: Iterable[Allocation] = ()) -> ClusterCapacity:
        """One that may be changed."""
        self._update(view)
        left_out: dict[NodeId, set[int]] = defaultdict(set)
        for each in without:
            left_out[each.node].add(id(each))
        return ClusterCapacity(self._account(view, each, left_out.get(each.node.id)) for each in view.nodes.values())

    def _update(self, view: ClusterView) -> None:
        while self._outdated:
            id_, plan = next(iter(self._outdated.items()))
            with view.deciding_on(id_):
                found = list(_of_service(view, id_, plan))
            del self._outdated[id_]
            after: dict[NodeId, list[Allocation]] = {each.node: [] for each in self._of.pop(id_, ())}
            if found:
                self._of[id_] = found
            for each in found:
                after.setdefault(each.node, []).append(each)
            for node, there in after.items():
                if not _is_alike(self._on_node[node].pop(id_, ()), there):
                    self._accounts.pop(node, None)
                if there:
                    self._on_node[node][id_] = there

    def _account(self, view: ClusterView, record: NodeRecord, without: Collection[int] | None) -> NodeAccount:
        id_, empty = record.node.id, node_account(record.node, record.observed, view.voters, view.now, view.state.level)
        if without or id_ not in self._accounts:
            account = replace(empty).with_tasks_of(empty)
            for _, found in sorted(self._on_node[id_].items()):
                for each in found:
                    if not without or id(each) not in without:
                        account.book(each.request, 1, each.leaving)
            if without:
                return account
            self._accounts[id_] = account
        return empty.with_tasks_of(self._accounts[id_])


def _is_alike(before: Sequence[Allocation], after: Sequence[Allocation]) -> bool:
    """Whether they come to the same account."""
    return len(before) == len(after) and all(
        one.leaving == other.leaving and one.request == other.request for one, other in zip(before, after, strict=True)
    )


def _of_service(view: ClusterView, service: ServiceId, plan: ServicePlan | None) -> Iterator[Allocation]:
    stored = view.state.services.get(service)
    spec, is_aside = stored.value.spec if stored else None, service in view.aside
    declared = stored.value if stored and stored.value.spec.job is None else None
    revision, stopping = declared.revision if declared else None, plan.stops if plan else {}
    requests: dict[RevisionHash, PlacementRequest] = {}
    for each in view.tasks_of(service):
        if takes_nothing(view, each):
            continue
        request = PlacementRequest(service)
        if each.standing is not Standing.ENDED:
            if each.task.revision not in requests:
                requests[each.task.revision] = request_of(service, each.task.template, spec if declared else None)
            request = _with_its_own(each, requests[each.task.revision])
        stays = each.task.revision == revision and each.runs and not each.eviction_reason and each.id not in stopping
        yield Allocation(each, request, not stays, declared is not None and not is_aside)
    for each in view.run_tasks_of(service):
        # One that has ended is no part of the spread: the next may well run in its place.
        if not (each.standing is Standing.ENDED or each.is_gone or view.is_dead(each)):
            is_planned = spec is not None and spec.job is not None and each.task.run in view.state.job_runs
            request = _with_its_own(each, request_of(service, each.task.template, spec))
            yield Allocation(each, request, not each.runs or each.task.is_one_off, is_planned and not is_aside)


def takes_nothing(view: ClusterView, each: TaskRecord) -> bool:
    return each.is_gone or view.is_dead(each) or (not each.runs and each.standing is Standing.ENDED)


def _with_its_own(each: TaskRecord, request: PlacementRequest) -> PlacementRequest:
    """Of a revision's tasks each has its own."""
    return replace(request, allocated=each.task.devices) if each.task.devices else request


def allocations_of(view: ClusterView, plans: Plans) -> Allocations:
    """Of all services, from nothing."""
    found = Allocations()
    found.outdate(plans, view.with_tasks())
    return found


class PlacementVerdicts(Struct, frozen=True):
    nodes: list[NodeVerdict]
    """The best first, those that refuse last."""
    eviction_reason: str = ""
    """Of a task: why it is to leave its node."""


def _next_slot(view: ClusterView, service: Service) -> int:
    """Return the lowest slot that has no task of the current revision."""
    tasks = view.tasks_of(service.id)
    filled = {each.task.slot for each in tasks if each.runs and each.task.revision == service.revision}
    return min(set(range(1, len(filled) + 2)) - filled)


def explain_place(
    situation: Situation, service: ServiceId, template: TaskTemplate, task: TaskId | None = None
) -> PlacementVerdicts:
    """Of a task that is there, or of one more."""
    stored = situation.state.services.get(service)
    request = request_of(service, template, stored.value.spec if stored else None)

    def allocate(aside: Mapping[ServiceId, str]) -> tuple[ClusterView, list[Allocation], Allocations]:
        view = ClusterView.of(replace(situation, aside=aside))
        allocations = allocations_of(view, Plans.of(view))
        return view, allocations.all(view), allocations

    view, there, allocations = isolated(allocate)
    own = next((each for each in there if each.task.id == task), None)
    ledger = allocations.ledger(view, without=[own] if own else [])
    if stored is not None:
        slot = situation.state.tasks[task].value.slot if task else _next_slot(view, stored.value)
        request = replace(request, data_nodes=view.data.nodes_of(stored.value, slot))
    return PlacementVerdicts(explain(request, ledger.cluster), own.task.eviction_reason if own else "")
