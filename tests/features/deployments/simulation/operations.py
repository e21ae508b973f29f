"""The user's requests. Each waits for a leader, and is then made once, whether or not the cluster accepts it."""

from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.features.backup_records.records import list_complete_sets, list_stack_records
from swarmlet.features.backups.core.requests import build_backup_removal, build_backup_request
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.undo.restores import (
    RestoreIntent,
    build_restore_start,
    plan_point_restore,
    resolve_restore,
)
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.features.deployments.undo.rollback_requests import plan_requested_rollback
from swarmlet.features.deployments.undo.timeline import Selector
from swarmlet.features.updates.core.policy import build_attempt
from swarmlet.features.volumes.core.requests import build_move
from swarmlet.model.access import Principal
from swarmlet.model.backups import BackupRequest
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, Rehearsal
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.updates import ImageUpdate
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from tests.features.deployments.simulation.deployments import DeploymentId
from tests.features.deployments.simulation.hosts import Behaviour
from tests.features.deployments.simulation.invariants import CLONE
from tests.features.volumes.core.simulation import STACK

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

FILES = "files"
"""The name of the second service with data, and of its volume."""
APPROVER = Principal("bob", ())
NOTHING = Transaction((), ())


class Operation(StrEnum):
    """Each value names a method of `Operator`."""

    DEPLOY = "deploy_any_release"
    RESTORE = "restore"
    MOVE = "move"
    BACKUP = "back_up"
    REHEARSAL = "rehearse"
    UPDATE = "update"
    REBOOT = "reboot"
    REMOVAL = "remove"
    FAILING_DEPLOY = "deploy_crashing_release"
    ROLLBACK = "roll_back"
    CLONE = "clone"
    PRUNE = "delete_backup"


class _Request(NamedTuple):
    due_at: float
    build: Callable[[], Transaction]


class Operator:
    def __init__(self, simulation: "ReleaseSimulation") -> None:
        self._sim = simulation
        self._requests: list[_Request] = []
        self.has_begun = False
        """Whether the schedule has got past its preparations."""

    def begin(self, operation: Operation) -> None:
        self.has_begun = True
        self._sim.seen[f"request: {operation}"] += 1
        getattr(self, operation)()

    def request(self, build: Callable[[], Transaction], after_s: float = 0.0) -> None:
        self._requests.append(_Request(self._sim.now + after_s, build))

    def act(self) -> None:
        sim = self._sim
        due_requests = [request for request in self._requests if request.due_at <= sim.now]
        self._requests = [request for request in self._requests if request.due_at > sim.now]
        for request in due_requests:
            try:
                sim.commit(request.build())
            except AdmissionError as error:
                sim.log.append(f"      refused: {error}")
                sim.invariants.check_message(str(error))

    def find_unsettled(self) -> str:
        return "a request waits" if self._requests else ""

    # Deployments

    def deploy(self, behaviour: Behaviour = Behaviour.GOOD, *, detaches_data: bool = False, **fields: object) -> None:
        """Give every service a new image. That of `app` has this behaviour."""
        spec = self._describe_stack(behaviour, detaches_data=detaches_data)
        self.request(lambda: self._sim.deployments.build_plan(self._create_deployment(spec, **fields)))

    def deploy_any_release(self) -> None:
        rng = self._sim.rng
        if rng.random() < 0.75:
            self.deploy(self._draw_behaviour(), detaches_data=rng.random() < 0.15)
        else:
            self.request(self._build_opening)

    def deploy_crashing_release(self) -> None:
        self.deploy(Behaviour.CRASHING)

    def rehearse(self) -> None:
        self.deploy(self._draw_behaviour(), rehearsal=Rehearsal(applies=self._sim.rng.random() < 0.85))

    def update(self) -> None:
        self.request(self._build_update)

    def roll_back(self) -> None:
        self.request(self._build_rollback)

    def restore(self) -> None:
        self.request(self._build_any_restore)

    def remove(self) -> None:
        """Remove the stack but not its volumes, and perhaps deploy it again."""
        sim = self._sim
        self.request(lambda: build_stack_removal(sim.state, STACK))
        if sim.rng.random() < 0.7:
            spec = self._describe_stack(Behaviour.GOOD)
            after_s = sim.rng.choice((1, 3, 10))
            self.request(lambda: sim.deployments.build_plan(self._create_deployment(spec)), after_s)

    def approve_or_cancel(self) -> None:
        """Approve one risk of a held deployment, or cancel a deployment that has not ended."""
        sim = self._sim
        open_deployments = [stored for stored in sim.deployments.list_deployments() if not stored.value.ended_at]
        for stored in open_deployments:
            if stored.value.status is DeploymentStatus.HELD and sim.rng.random() < 0.1:
                self.request(partial(self._build_approval, stored))
            elif sim.rng.random() < 0.01:
                self.cancel(stored)

    def cancel(self, stored: Versioned[Deployment]) -> None:
        sim = self._sim
        sim.invariants.cancelled_ids.add(DeploymentId.of(stored.value))
        self.request(lambda: gate.build_cancellation(sim.state, stored, APPROVER.name, sim.inputs.now))

    def build_restore(self, intent: RestoreIntent) -> Transaction:
        """Return the transaction of a request for a restore, which is empty for a repeat."""
        sim = self._sim
        point = resolve_restore(sim.inputs, intent)
        if isinstance(point, Deployment):
            sim.seen["restore repeated"] += 1
            return NOTHING
        plan = plan_point_restore(sim.inputs, point, "ada", intent.selector.words)
        if plan.losses:
            sim.invariants.announced_restores.add(DeploymentId.of(plan.deployment))
        return build_restore_start(sim.inputs, plan)

    def _draw_behaviour(self) -> Behaviour:
        return self._sim.rng.choice((Behaviour.GOOD, Behaviour.GOOD, Behaviour.SLOW, Behaviour.CRASHING))

    def _describe_stack(self, behaviour: Behaviour, *, detaches_data: bool = False) -> StackSpec:
        # The cluster restores the data by itself only if no new task has come up.
        fails_as_a_whole = behaviour is Behaviour.CRASHING and self._sim.rng.random() < 0.6
        other_behaviour = behaviour if fails_as_a_whole else Behaviour.GOOD
        services = [
            self._describe_service("app", self._sim.names, behaviour),
            self._describe_service(FILES, [] if detaches_data else [FILES], other_behaviour),
            self._describe_service("web", [], other_behaviour),
        ]
        return StackSpec(name=STACK, services={service.name: service for service in services})

    def _describe_service(self, name: str, volumes: list[str], behaviour: Behaviour) -> ServiceSpec:
        sim = self._sim
        mounts = tuple(Mount(kind=MountKind.VOLUME, source=volume, target=f"/{volume}") for volume in volumes)
        template = TaskTemplate(image=f"shop:{sim.next_id()}-{behaviour}", mounts=mounts)
        options = {volume: sim.volume(volume).options for volume in volumes}
        # Only a release whose old tasks all stop first can be restored automatically.
        stops_first = bool(volumes) or sim.rng.random() < 0.7
        rollout = RolloutPolicy().with_stop_first_order() if stops_first else RolloutPolicy()
        return ServiceSpec(name=name, template=template, volume_options=options, rollout=rollout)

    def _create_deployment(self, spec: StackSpec, **fields: object) -> Deployment:
        sim = self._sim
        if STACK not in sim.state.stacks:
            fields.pop("rehearsal", None)  # the route refuses that
        deployment = create_deployment(sim.state, STACK, "ada", sim.inputs.now).model_copy(update=fields)
        sim.deployments.requests[DeploymentId.of(deployment)] = spec
        return deployment

    def _build_opening(self) -> Transaction:
        """Open a deployment as a client that builds images does. It may never send its files."""
        sim = self._sim
        deployment = self._create_deployment(self._describe_stack(self._draw_behaviour()))
        if sim.rng.random() < 0.8:
            self.request(partial(self._build_end_of_build, DeploymentId.of(deployment)), sim.rng.choice((1, 5)))
        return gate.build_opening(sim.state, deployment.with_status(DeploymentStatus.BUILDING, sim.inputs.now))

    def _build_end_of_build(self, id_: DeploymentId) -> Transaction:
        for stored in self._sim.deployments.list_deployments():
            if DeploymentId.of(stored.value) == id_ and stored.value.status is DeploymentStatus.BUILDING:
                return self._sim.deployments.build_plan(stored.value)
        return NOTHING

    def _build_update(self) -> Transaction:
        """Change only the image of `app`, after a rehearsal."""
        sim = self._sim
        current = sim.state.current_deployment(STACK)
        if current is None:
            return NOTHING
        old = current.value.services["app"]
        image = f"shop:{sim.next_id()}-{self._draw_behaviour()}"
        new = old.model_copy(update={"template": old.template.model_copy(update={"image": image})})
        spec = StackSpec(name=STACK, services={**current.value.services, "app": new})
        updates = (ImageUpdate(service="app", old=old.template.image, new=image),)
        deployment = self._create_deployment(
            spec, origin=Origin.UPDATE, rehearsal=Rehearsal(applies=True), updates=updates
        )
        return sim.deployments.build_plan(deployment).merge(build_attempt(sim.state, deployment))

    def _build_approval(self, stored: Versioned[Deployment]) -> Transaction:
        sim = self._sim
        risk = sim.rng.choice(stored.value.unapproved_risks)
        sim.invariants.approvals.add((DeploymentId.of(stored.value), risk.id))
        return gate.build_approval(stored, [risk.id], APPROVER, sim.inputs.now)

    def _draw_activated_number(self) -> int:
        numbers = [deployment.number for deployment in self._sim.state.list_activated_deployments(STACK)]
        return self._sim.rng.choice(numbers or [1])

    def _build_rollback(self) -> Transaction:
        sim = self._sim
        number = sim.rng.choice((None, self._draw_activated_number()))
        return build_rollback(sim.state, plan_requested_rollback(sim.inputs, STACK, "ada", number), sim.inputs.now)

    def _build_any_restore(self) -> Transaction:
        sim = self._sim
        selectors = (Selector(before=self._draw_activated_number()), Selector(at=sim.inputs.now, at_words="now"))
        return self.build_restore(RestoreIntent(STACK, sim.rng.choice(selectors), again=sim.rng.random() < 0.3))

    # Volumes, backups and hosts

    def move(self) -> None:
        sim = self._sim
        name = sim.rng.choice((sim.names[0], sim.names[0], FILES))
        self.request(lambda: build_move(sim.inputs, name).transaction)

    def clone(self) -> None:
        self.request(partial(self._sim.deployments.build_clone, CLONE, self._sim.rng.choice((1, 3, 20))))

    def back_up(self) -> None:
        sim = self._sim
        self.request(lambda: build_backup_request(sim.state, STACK, BackupRequest(), sim.inputs.now))

    def delete_backup(self) -> None:
        self.request(self._build_backup_removal)

    def reboot(self) -> None:
        sim = self._sim
        node = sim.rng.choice((sim.volume().node, sim.volume().node, *sim.hosts))
        self.request(partial(sim.reboots.build_start, node))

    def _build_backup_removal(self) -> Transaction:
        sim = self._sim
        sets = list_complete_sets(list_stack_records(sim.state, STACK), STACK)
        return build_backup_removal(sim.state, STACK, sets[0].id, sim.inputs.now) if sets else NOTHING
