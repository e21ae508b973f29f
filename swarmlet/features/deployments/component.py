"""The leader's duties for deployments, every voter's copies of their logs, and every node's witness and reporter."""

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.deployments.probation.reporting import OutcomeReporter
from swarmlet.features.deployments.refresh.logins import LoginServer
from swarmlet.features.deployments.witnesses import Witness
from swarmlet.model.deployments import SAVED_DATA
from swarmlet.model.probation import PROBATION_LEVEL
from swarmlet.model.stack_memory import STACK_MEMORIES
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.reports import DataPlaneReports
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.traffic import TrafficWatches

PAUSE_S = 0.05
INTERVAL_S = 60.0
PROBATION_PAUSE_S = 1.0
PROBATION_INTERVAL_S = 10.0
"""Crash loops are gossiped, and commit nothing."""


class DeploymentsComponent(AgentComponent):
    """Runs a `Driver` and a `ProbationDuty` while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        cluster = agent.get(ClusterComponent)
        self._network = cluster.network
        self._logs = agent.provide(DeploymentLogs(agent, cluster.network, cluster.data.path / "deployment-logs"))
        self._witness = Witness(
            cluster.consensus, cluster.network, agent.get(TrafficWatches), agent.get(LocalTaskTable), agent.get(Runtime)
        )
        self._login_server = LoginServer(cluster.network, agent.get(LocalTaskTable), agent.get(Runtime))
        self._reporter = OutcomeReporter(agent, cluster.network, agent.get(DataPlaneReports))

    @override
    def loops(self) -> list[Loop]:
        return [self._logs.collect_garbage, self._witness.end_unneeded_watches, self._reporter.run]

    @override
    def duties(self) -> list[LeaderDuty]:
        duty = LeaderDuty(
            name="deployments",
            purpose="drive deployments",
            begin=self._begin_driving,
            has_work=_has_work,
            modules=("swarmlet.features.deployments.driver",),
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
        )
        probation = LeaderDuty(
            name="probation",
            purpose="judge the deployments on probation",
            begin=self._begin_probation,
            modules=("swarmlet.features.deployments.probation.duty",),
            has_work=lambda state: state.stacks and state.active_feature_level >= PROBATION_LEVEL,
            signals=[self._reporter.received],
            pause_s=PROBATION_PAUSE_S,
            interval_s=PROBATION_INTERVAL_S,
        )
        return [duty, probation]

    def _begin_driving(self, term: Term) -> Step:
        from swarmlet.features.deployments.driver import Driver

        return Driver(self._agent, self._network, self._logs, term).step

    def _begin_probation(self, term: Term) -> Step:
        from swarmlet.features.deployments.probation.duty import ProbationDuty

        return ProbationDuty(self._agent, self._reporter, term).step


def _has_work(state: ClusterState) -> bool:
    # The removal of the last stack can leave an operation of its deployment, which only this duty cancels.
    operations = (stored.value for stored in state.volume_operations.values())
    has_records = bool(state.deployments or state.tables[SAVED_DATA].objects or state.tables[STACK_MEMORIES].objects)
    is_needed = has_records or any(operation.is_joint and not operation.is_finished for operation in operations)
    return is_needed and not state.unreadable
