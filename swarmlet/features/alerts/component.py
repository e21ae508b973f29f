"""The measurements of every node, and the evaluation of the alert rules."""

from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import sleep_until_next_interval
from swarmlet.agent.alert_readings import LatestAlertReadings
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.features.activity.unstored import UnstoredEvents
from swarmlet.features.alerts.core.readings import SAMPLE_EVERY_S
from swarmlet.features.alerts.evaluator import AlertEvaluator
from swarmlet.features.alerts.gauges import NodeGauges
from swarmlet.features.alerts.incident_store import MemoryIncidentStore
from swarmlet.features.alerts.quorum_watch import QuorumWatch
from swarmlet.features.alerts.receiver_cache import AlertReceiverCache
from swarmlet.features.diagnosis.summary import summarize_diagnosis
from swarmlet.node.config import Config
from swarmlet.node.runtime.interface import Runtime


class AlertsComponent(AgentComponent):
    """Samples this node, and evaluates the alert rules."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        consensus = cluster.consensus
        membership = cluster.membership
        clocks = cluster.clocks
        self._receiver_cache = AlertReceiverCache(cluster.data.path, consensus)
        disks = (cluster.data.path, config.images.dir, *config.alerts.disks)
        grace_s = config.scheduling.agent_grace
        self._gauges = NodeGauges(consensus, clocks, agent.get(Runtime), disks, config.alerts.disk_hours * 3600)
        diagnose = partial(summarize_diagnosis, agent)
        local_incidents = agent.provide(MemoryIncidentStore())
        self._evaluator = AlertEvaluator(
            consensus,
            self._receiver_cache.state,
            membership,
            clocks,
            cluster.vault,
            agent.outbound,
            diagnose,
            config.cluster,
            grace_s,
            local_incidents,
        )
        self._quorum_watch = QuorumWatch(
            cluster.data.path,
            consensus,
            cluster.network,
            clocks.now,
            self._evaluator.build_context,
            local_incidents,
            self._evaluator.local_dispatcher,
            agent.get(UnstoredEvents),
        )
        self._readings = agent.get(LatestAlertReadings)

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(self._evaluator.senders.close)

    @override
    def configure(self, config: Config) -> None:
        self._evaluator.agent_grace_s = config.scheduling.agent_grace
        self._gauges.set_horizon(config.alerts.disk_hours * 3600)

    @override
    def loops(self) -> list[Loop]:
        return [self._measure, self._save_receivers, self._quorum_watch.run]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self._evaluator.build_duty()]

    @override
    def problems(self) -> list[str]:
        return [*self._receiver_cache.problems, *self._gauges.problems, *self._evaluator.problems()]

    async def _measure(self) -> None:
        while True:
            await sleep_until_next_interval(SAMPLE_EVERY_S)
            await self._gauges.sample()
            self._readings.update(self._gauges.readings)

    async def _save_receivers(self) -> None:
        while True:
            await sleep_until_next_interval(SAMPLE_EVERY_S)
            await self._receiver_cache.save()
