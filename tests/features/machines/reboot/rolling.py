"""A rolling reboot on a `FakeCluster`, with the real controllers, and hosts that a test can keep from returning."""

from collections.abc import Callable

from msgspec.structs import replace

from swarmlet.features.machines.reboot.core import build_reboot_write, decide, plan_node
from swarmlet.features.machines.upgrade.core import Member, Survey
from swarmlet.features.machines.upgrade.protocol import NodeReport
from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.reboots import Reboot, RebootStep
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput
from tests.workloads.controllers.controllers_builders import FakeCluster

BOOT_S = 90.0
TIMEOUT_S = 180.0


class RollingReboot:
    """All nodes vote, and the first one leads."""

    def __init__(self, cluster: FakeCluster, round_s: float = 10.0) -> None:
        self.cluster = cluster
        self._round_s = round_s
        cluster.settings = ControllerSettings()
        self.leader = min(cluster.nodes)
        self.boot_s = dict.fromkeys(cluster.nodes, BOOT_S)
        self.ignores_orders = False
        self.shutdowns: list[NodeId] = []
        self._returns_at: dict[NodeId, float] = {}

    @property
    def record(self) -> Reboot:
        stored = self.cluster.state.reboot
        assert stored is not None
        return stored.value

    @property
    def inputs(self) -> ReconcileInput:
        cluster = self.cluster
        voters = frozenset(cluster.nodes)
        return ReconcileInput(
            cluster.state, cluster.observed, cluster.now, voters=voters, clock_jumped_at=cluster.leapt_at
        )

    def survey(self) -> Survey:
        members = {}
        for node, observed in self.cluster.nodes.items():
            report = NodeReport(is_in_sync=True, boot_id=f"boot{self.shutdowns.count(node)}")
            members[node] = Member(node, report) if observed.liveness is Liveness.ALIVE else Member(node)
        return Survey(members, frozenset(members), self.leader, self.cluster.now)

    def start(self, *names: str) -> None:
        """Start to reboot some or all nodes, and accept the plan."""
        # Nothing here would give the deployments so far their outcome.
        for deployments in self.cluster.state.deployments.values():
            for stored in deployments.values():
                assert self.cluster.commit(stored.build_update(status=DeploymentStatus.HEALTHY))
        survey = self.survey()
        nodes = sorted(map(NodeId, names or self.cluster.nodes), key=survey.rank)
        plans = [plan_node(node, survey, ServerImpact(self.inputs)) for node in nodes]
        reboot = Reboot(
            id="r",
            nodes=tuple(nodes),
            accepted_downtime=tuple(sorted(set().union(*(plan.downtime for plan in plans)))),
            accepts_quorum_loss=any(plan.loses_quorum for plan in plans),
            health_timeout_s=TIMEOUT_S,
            node=nodes[0],
            step_started_at=self.cluster.now,
        )
        self.store(reboot)

    def store(self, reboot: Reboot) -> None:
        assert self.cluster.commit(build_reboot_write(self.cluster.state, reboot, "reboot"))

    def run(self, each_round: Callable[[], object] = lambda: None, until: RebootStep | None = None) -> Reboot:
        """Run until the reboot has ended, or has reached a step."""
        for _ in range(1000):
            if not self.record.is_active or self.record.step is until:
                return self.record
            self.step()
            each_round()
        raise AssertionError(f"not finished: {self.record}")

    def step(self) -> None:
        cluster = self.cluster
        decision = decide(self.record, self.survey(), self.inputs)
        if decision.reboot != self.record:
            self.store(decision.reboot)
        for move in decision.moves:
            assert cluster.commit(move)
        self.leader = decision.successor or self.leader
        self._step_hosts()
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += self._round_s

    def list_marked_nodes(self) -> list[NodeId]:
        return [node for node, stored in self.cluster.state.nodes.items() if stored.value.reboot_step]

    def _step_hosts(self) -> None:
        cluster = self.cluster
        node = self.record.node
        is_ordered = self.record.step is RebootStep.REBOOTING and not self.ignores_orders
        if node and is_ordered and self.record.boot_id == f"boot{self.shutdowns.count(node)}":
            assert not self._returns_at, "two hosts are away"
            assert node != self.leader or len(cluster.nodes) == 1
            self.shutdowns.append(node)
            self._returns_at[node] = cluster.now + self.boot_s[node]
            cluster.nodes[node] = replace(cluster.nodes[node], liveness=Liveness.LEFT, tasks={})
        for away_node, returns_at in list(self._returns_at.items()):
            if cluster.now >= returns_at:
                del self._returns_at[away_node]
                cluster.set_liveness(away_node, Liveness.ALIVE)
