"""A fake cluster whose leader drives deployments with the real cores, and builders for its services."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import DutyCounters, Term
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.features.deployments.undo.rollback_requests import plan_requested_rollback
from swarmlet.features.deployments.undo.traffic import Answers, Examination, build_answer, find_inquiry
from swarmlet.model.databases import identify_server
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.observed import Phase, ServiceProblem
from swarmlet.model.spec import DependencyCondition, ServiceSpec, TaskTemplate
from swarmlet.model.traffic import TrafficReport
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import Release, build_deploy
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from tests.workloads.controllers.controllers_builders import FakeCluster, a_stack
from tests.workloads.controllers.volume_builders import VOLUME

STACK = StackName("web")


@dataclass
class Releases(FakeCluster):
    """A cluster whose leader also drives deployments, and whose tasks of `migrate` images exit."""

    drives_deployments = True

    slow_images: set[str] = field(default_factory=set)
    """The `migrate` images whose tasks keep running."""
    stuck_images: set[str] = field(default_factory=set)
    """Images whose tasks stay in the phase that they are in."""
    leader: NodeId | None = None
    """The node that publishes the scheduler's problems. Without one, the services show none."""
    traffic: dict[NodeId, TrafficReport | None] = field(default_factory=dict)
    """What nodes report of the stack's traffic, if they have seen any. None is no answer."""
    examination: Examination = field(default_factory=Examination)
    """What the database servers say of themselves."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    """What the last reconcile pass has reported."""

    @property
    def inputs(self) -> ReconcileInput:
        nodes = dict(self.nodes)
        if self.leader is not None:
            nodes[self.leader] = replace(nodes[self.leader], problems=self.problems)
        return ReconcileInput(self.state, replace(self.observed, nodes=nodes), self.now, leader=self.leader)

    def activate(
        self,
        *services: ServiceSpec,
        takes_snapshot: bool = False,
        number: int = 0,
        starts: bool = True,
    ) -> None:
        """Give the stack these services, as a new deployment or as the opened one with this number."""
        servers = tuple(spec.name for spec in services if identify_server(spec.template))
        opened = self.stored(number).value if number else None
        release = Release("ada", takes_snapshot=takes_snapshot, database_servers=servers, deployment=opened)
        assert self.commit(build_deploy(self.state, a_stack(*services), self.now, starts=starts, release=release))

    def release(self, *services: ServiceSpec, takes_snapshot: bool = False) -> None:
        self.activate(*services, takes_snapshot=takes_snapshot)
        self.run()

    def open(self, status: DeploymentStatus = DeploymentStatus.BUILDING, **fields: object) -> int:
        """Store a deployment that is not activated, and return its number."""
        created = create_deployment(self.state, STACK, "ada", self.now)
        deployment = created.model_copy(update={"status": status}).with_status(status, self.now)
        assert self.commit(gate.build_opening(self.state, deployment.model_copy(update=fields)))
        return deployment.number

    def cancel(self, number: int) -> None:
        cancellation = gate.build_cancellation(self.state, self.stored(number), "bob", self.now)
        assert not cancellation.operations or self.commit(cancellation)

    def roll_back(self, to: int | None = None) -> None:
        planned = plan_requested_rollback(self.inputs, STACK, "ada", to)
        assert self.commit(build_rollback(self.state, planned, self.now))
        self.run()

    def run(self, rounds: int = 30) -> None:
        for _ in range(rounds):
            self.problems = self.reconcile().problems
            decisions = advance_deployments(self.inputs)
            assert not decisions.faults
            assert all(map(self.commit, decisions.transactions))
            if answer := answer_inquiry(self.inputs, self.traffic, self.examination):
                assert self.commit(answer)
            tasks = self.state.tasks.items()
            self.nodes_act(id_ for id_, stored in tasks if stored.value.template.image not in self.stuck_images)
            for task in (stored.value for stored in self.state.tasks.values()):
                status = self.status(task)
                image = task.template.image
                should_exit = image.startswith("migrate") and image not in self.slow_images
                if should_exit and status and status.phase is Phase.RUNNING:
                    self.publish(task, Phase.EXITED, exit_code=int("bad" in image))
            self.now += 1

    def run_until(self, number: int, status: DeploymentStatus, rounds_max: int = 60) -> None:
        for _ in range(rounds_max):
            if self.stored(number).value.status is status:
                return
            self.run(1)
        raise AssertionError(f"deployment {number} is not {status}: {self.outcomes()}")

    def images(self) -> set[str]:
        """Return the images of the tasks that are running."""
        tasks = (stored.value for stored in self.state.tasks.values())
        return {task.template.image for task in tasks if task.may_start and self.is_ready(task)}

    def count_tasks(self, image: str) -> int:
        return sum(stored.value.template.image == image for stored in self.state.tasks.values())

    def stored(self, number: int) -> Versioned[Deployment]:
        return self.state.deployments[STACK][number]

    def history(self) -> list[Deployment]:
        return [stored.value for _, stored in sorted(self.state.deployments[STACK].items())]

    def statuses(self) -> list[str]:
        return [deployment.status for deployment in self.history()]

    def outcomes(self) -> list[tuple[str, int]]:
        return [(deployment.status, deployment.rollback_to) for deployment in self.history()]


def answer_inquiry(
    inputs: ReconcileInput, traffic: Mapping[NodeId, TrafficReport | None], examination: Examination
) -> Transaction | None:
    """Return the transaction with the nodes' answers, if the stack's traffic watch waits for any."""
    current = inputs.state.current_deployment(STACK)
    inquiry = find_inquiry(inputs, current.value) if current else None
    if current is None or inquiry is None:
        return None
    reports = {node: report for node in inquiry.nodes if (report := traffic.get(node, TrafficReport()))}
    examinations = {task.id: examination for task in inquiry.servers}
    return build_answer(inputs, current, inquiry, Answers(reports, examinations))


def a_cluster() -> Releases:
    cluster = Releases.of("n1")
    cluster.restarts_of_bad = 3
    cluster.bad_images |= {"app:bad", "extra:bad", "redis:bad", "postgres:bad"}
    return cluster


def service(image: str, *, after: str = "", has_volume: bool = False, **fields: object) -> ServiceSpec:
    template = TaskTemplate(image=image, mounts=(VOLUME,) if has_volume else ())
    depends_on = {after: DependencyCondition.COMPLETED} if after else {}
    spec = ServiceSpec(name=image.partition(":")[0], template=template, depends_on=depends_on)
    return spec.model_copy(update=fields)


def migrated(version: str, app: str = "") -> list[ServiceSpec]:
    dependents = [service(image, after="migrate") for image in (f"worker:{version}", f"app:{app or version}")]
    return [service(f"migrate:{version}"), *dependents]


async def plan_again(agent: AgentContext, deployment: Deployment) -> None:
    """Plan a queued deployment on a real agent, as the leader does."""
    term = Term(agent.consensus.raft.term, agent.consensus, agent.clocks, DutyCounters())
    async with term.resources:
        await Background(agent, term, agent.get(DeploymentLogs), deployment).plan()
