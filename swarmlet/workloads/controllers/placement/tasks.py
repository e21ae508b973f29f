"""Placing: what wants a task finds a node through the scheduler, in one ledger for all services and jobs.

Rules: empty slots of all services (and jobs) come before anyone's rollout, those of the more important ones first; for
what finds no room some may be reserved (see `reservations`). Every creation is guarded by the service it was read from,
the node it goes to, and the absence of its key.

A replica whose data is on a node goes to that node or waits (see `data_locations`), and so does its whole pod.

All members of a pod instance are on one node, or none of them anywhere (decision record 0059):
- The first member that is placed decides for all: the node has to have room for the whole pod and to be what every
  member asks for. From then on the room of those that are still to come (they wait for each other by `depends_on`, or
  are being replaced) is kept for them there.
- A member whose pod is there already goes to that node and to no other, also if it is cordoned: the pod stays. While
  the pod leaves its node, nothing is added to it.

Ids of new tasks are derived, not drawn: two leaders, or one with a stale view, that both find the same slot empty come
to the same id, and the comparison 'this key must not exist' refuses the second. A later decision about the slot has
another one, since the last task that held it is part of what is digested: that is never forgotten (see `dead_tasks`).
"""

import hashlib
from collections.abc import Container, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, TaskId
from swarmlet.model.objects import DataLocation, Service, Task
from swarmlet.model.observed import UnplaceableTasks
from swarmlet.model.transaction import Compare, write
from swarmlet.workloads.controllers.nodes.records import NodeRecord, request_of, together
from swarmlet.workloads.controllers.placement.reservations import ReservationLedger
from swarmlet.workloads.controllers.services import data_waits, eviction, revision_history
from swarmlet.workloads.controllers.services.plan import Creation, Plan, ServicePlan, Vacancy
from swarmlet.workloads.controllers.services.revision_history import INSTANT_S
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey, key_of
from swarmlet.workloads.scheduler import Placed, PlacementRequest, Unplaceable
from swarmlet.workloads.scheduler.filters import data_is_there
from swarmlet.workloads.scheduler.rules import name_of

COLLISIONS_MAX = 100
"""48 bits hardly ever collide once; a hundred times in a row is a fault of ours."""


class _Answers(Struct):
    """To equal tasks that want a place."""

    placed: list[tuple[Vacancy, Placed]] = field(default_factory=list)
    reserved: int = 0
    """Those that get the room of others that are stopping."""
    refused: list[Unplaceable] = field(default_factory=list)
    unplaced: int = 0


class Placing:
    """The tasks of one pass."""

    def __init__(self, view: ClusterView, reservations: ReservationLedger) -> None:
        self.view, self.reservations = view, reservations
        self._pods: dict[PodKey, NodeId] = {}
        """Where each is, or will be."""
        self._witnesses: dict[PodKey, Compare] = {}
        """Of a task that is there and stays: it has to hold for another one to be placed beside it."""
        self._data_written: set[str] = set()
        """Keys of the data locations that this pass writes."""
        plans = reservations.plans.services
        for key, anchor in view.pods.anchors.items():
            members = view.pods.members.get((key.stack, key.pod), ())
            if any(member.id not in plans for member in members):
                continue  # nobody is placed in this pass, else they would be there
            there = (each for member in members for each in plans[member.id].slots.get((key.slot, NO_NODE), ()))
            staying = [each for each in there if key_of(each.task) == key and each.task.node == anchor.task.node]
            if staying:
                self._pods[key], self._witnesses[key] = anchor.task.node, staying[0].compare
                for member in members:
                    if (key.slot, NO_NODE) not in plans[member.id].slots and key.slot <= member.spec.replicas:
                        self._keep_room(key, member)

    def fill(self, plan: ServicePlan, *, beside: bool) -> None:
        """Create the tasks of the plan's vacancies of one kind, as far as there is room; say what did not fit."""
        leaving = self.view.pods.leaving
        vacancies = [each for each in plan.vacancies if each.beside is beside and each.pod not in leaving]
        for declared in dict.fromkeys(each.service.revision for each in vacancies):
            alike = [each for each in vacancies if each.service.revision == declared]
            self.place(plan, alike, f"{plan.wanted} tasks")

    def place(self, plan: Plan, alike: Sequence[Vacancy], of: str) -> None:
        """Vacancies that ask for the same. `of`: how many tasks there are to be in all, for people."""
        if not alike:
            return
        service = alike[0].service
        request = request_of(service.id, service.spec.template, service.spec)
        free = []
        for vacancy in alike:
            if self._data_written and not self._data_written.isdisjoint(self.view.data.keys(service, vacancy.key[0])):
                continue  # another service has just claimed a volume that they share: follow it in the next pass
            if locations := self._data_of(vacancy):
                self._place_with_data(plan, vacancy, request, locations)
            else:
                free.append(vacancy)
        if free:
            self._place_anywhere(plan, free, request, of)

    def _data_of(self, vacancy: Vacancy) -> list[DataLocation]:
        pod = vacancy.pod
        members = self.view.pods.members.get((pod.stack, pod.pod), []) if pod else []
        services = [vacancy.service, *(member for member in members if member.id != vacancy.service.id)]
        return [location for service in services for location in self.view.data.of(service, vacancy.key[0])]

    def _place_with_data(
        self, plan: Plan, vacancy: Vacancy, request: PlacementRequest, locations: Sequence[DataLocation]
    ) -> None:
        request = replace(request, data_nodes=frozenset(location.node for location in locations))
        node, replica = min(request.data_nodes), f"replica {vacancy.key[0]}"
        answers = self._ask(plan, [vacancy], request)
        plan.creations += [self._creation(plan, vacancy, placed) for _, placed in answers.placed]
        if not answers.reserved and not answers.unplaced:
            return
        if answers.reserved or (not vacancy.beside and self.reservations.has_room_soon(request, node)):
            plan.report.say(f"{replica} waits until other tasks on {self.view.name_of(node)} have stopped")
            return
        refusal = answers.refused[0].reasons.get(node, "the rest of its pod is on another node")
        plan.waits_because = f"{replica} waits, {data_waits.describe_wait(self.view, locations, refusal)}"
        plan.report.say(plan.waits_because)
        plan.report.per_node.setdefault(self.view.name_of(node), refusal)
        unplaceable, reason = plan.report.unplaceable, name_of(data_is_there)
        count = unplaceable.pop().count if unplaceable and unplaceable[-1].reason == reason else 0
        unplaceable.append(UnplaceableTasks(count=count + 1, reason=reason, reservations=request.reservations))

    def _place_anywhere(self, plan: Plan, alike: Sequence[Vacancy], request: PlacementRequest, of: str) -> None:
        answers = self._ask(plan, alike, request)
        if answers.reserved:
            plan.report.say(f"{answers.reserved} of {of} wait until those that make room for them are gone")
        if answers.unplaced:
            self._report(plan, alike[-1], request, answers, f"{answers.unplaced} of {of}")
        plan.creations += [self._creation(plan, vacancy, placed) for vacancy, placed in answers.placed]

    def _ask(self, plan: Plan, alike: Sequence[Vacancy], request: PlacementRequest) -> _Answers:
        found, ledger = _Answers(), self.reservations.ledger
        no_room: Unplaceable | None = None
        """As an equal task was told, since when no more than reservations were made."""
        for number, each in enumerate(alike):
            if self.reservations.used_up:
                break
            if each.node:
                answer = ledger.place_on(each.node, request)
            elif each.pod:
                answer = self._place_in_pod(each.pod, each.service, request)
            elif request.data_nodes:
                answer = ledger.place_on(min(request.data_nodes), request)
            else:
                answer = no_room or ledger.place(request)
            if isinstance(answer, Placed):
                self.reservations.note(answer)
                found.placed.append((each, answer))
            elif each.leaving is not None and each.leaving.task.relocate_to:
                plan.spared.append(each.leaving)
            elif not each.beside and not each.pod and self.reservations.reserve(plan, request, each.node):
                found.reserved += 1
                no_room = no_room if each.node else answer
            else:
                found.refused.append(answer)
                found.unplaced += 1
                if each.node is None and not each.pod:
                    found.unplaced += len(alike) - number - 1  # where one does not fit, its equals do not fit either
                    break
        return found

    def _place_in_pod(self, pod: PodKey, service: Service, request: PlacementRequest) -> Placed | Unplaceable:
        ledger = self.reservations.ledger
        if pod not in self._pods:
            members = self.view.pods.members[pod.stack, pod.pod]
            answer = ledger.place(together(request, members))
            if isinstance(answer, Unplaceable):
                return answer
            ledger.release(answer.node, answer.request)
            self._pods[pod] = answer.node
            for member in members:
                self._keep_room(pod, member)
        self.reservations.keep_no_longer((service.id, pod.slot))
        answer = ledger.place_on(self._pods[pod], replace(request, on_every_node=True))
        if isinstance(answer, Unplaceable):
            self._keep_room(pod, service)
        return answer

    def _keep_room(self, pod: PodKey, service: Service) -> None:
        request = request_of(service.id, service.spec.template)
        room = PlacementRequest(service.id, request.reservations, host_ports=request.host_ports)
        self.reservations.keep((service.id, pod.slot), self._pods[pod], room)

    def _report(self, plan: Plan, last: Vacancy, request: PlacementRequest, answers: _Answers, what: str) -> None:
        report = plan.report
        if not last.beside and self.reservations.has_room_soon(request, last.node):
            report.say(f"{what} wait until others that are stopping have left")
            return
        wanted, closest = request.placement, answers.refused[-1]
        asked = {"reservations": request.reservations, "constraints": wanted.constraints, "platform": wanted.platform}
        report.unplaceable.append(UnplaceableTasks(count=answers.unplaced, reason=closest.rule, **asked))
        plan.waits_because = "there is no room for new tasks"
        if last.beside:
            assert isinstance(plan, ServicePlan)
            leaving = any(eviction.leaving(slot) for slot in plan.slots.values())
            moving = "the relocation" if leaving else "the rollout"
            report.say(f"{moving} waits: no room for new tasks beside the old ones")
        elif not self.view.nodes:
            report.say("there is no node")
        else:
            report.say(f"{what} can't be placed" if last.key[1] else f"no node can take {what}")
        refused = {node: reason for each in answers.refused for node, reason in each.reasons.items()}
        for node, reason in refused.items():
            report.per_node.setdefault(self.view.name_of(node), reason)

    def _creation(self, plan: Plan, vacancy: Vacancy, placed: Placed) -> Creation:
        service, node, predecessor = vacancy.service, self.view.nodes[placed.node], plan.newest.get(vacancy.key)
        last, slot = predecessor.id if predecessor else None, self._slot(plan, vacancy)
        follows_at = predecessor.task.created_at + INSTANT_S if predecessor else 0.0
        task = Task(
            id=derived_task_id(service.id, plan.compare.revision, slot, last, self.view.state.tasks),
            service=service.id,
            slot=vacancy.key[0],
            node=placed.node,
            revision=service.revision,
            template=service.spec.template,
            image_digest=_image_digest(self.view, service, node),
            # Never before what it follows from: another leader, whose clock is ahead, may have dated that.
            created_at=max(self.view.now, plan.begun_at, follows_at),
            generation=predecessor.task.generation + 1 if predecessor else 0,
            run=plan.run_id,
            is_one_off=plan.run_id in self.view.state.one_off_runs,
            devices=dict(placed.request.allocated),
        )
        witness = self._witnesses.get(vacancy.pod) if vacancy.pod else None
        step = write(task, None).given(plan.compare, node.compare, *([witness] if witness else []))
        if service.spec.pin_to_data or not task.is_one_off:  # else the location stays where the replica last ran
            locations = self.view.data.record(service, task)
            self._data_written.update(operation.key for operation in locations.operations)
            step = step.plus(locations)
        return Creation(vacancy, task, step, node)

    def _slot(self, plan: Plan, vacancy: Vacancy) -> str:
        slot, node = vacancy.key
        if plan.run_id:
            return f"run {plan.run_id} completion {slot}"
        return f"node {node} up since {self.view.nodes[node].node.status_since}" if node else f"slot {slot}"


def _image_digest(view: ClusterView, service: Service, node: NodeRecord) -> str:
    """Later tasks of a revision get the image that its first ones fetched, though the tag may have moved on."""
    facts = node.observed.facts if node.observed else None
    digests = revision_history.image_digests(view.state, service.id, service.revision)
    return digests.get(facts.architecture, "") if facts else ""


def derived_task_id(
    service: ServiceId, service_revision: int, slot: str, predecessor: TaskId | None, taken: Container[TaskId]
) -> TaskId:
    """`slot` tells apart what the predecessor alone does not: the slot, or the node and since when it is up."""
    for attempt in range(COLLISIONS_MAX):
        basis = "\n".join((service, str(service_revision), slot, predecessor or "", str(attempt)))
        derived = TaskId(hashlib.sha256(basis.encode()).hexdigest()[:12])
        if derived not in taken:
            return derived
    raise AssertionError(f"no free task id for {service} {slot} in {COLLISIONS_MAX} attempts")
