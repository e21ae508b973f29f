"""The agent: builds its components, runs them, and stops them in order. It makes no decisions of its own."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import structlog

import swarmlet
from swarmlet._util.counters import flatten_counters
from swarmlet._util.supervision import LoopSupervisor
from swarmlet.agent.alert_readings import LatestAlertReadings
from swarmlet.agent.component import AgentComponent, AgentParts, CounterGroups
from swarmlet.agent.components.api import ApiComponent
from swarmlet.agent.components.audit import AuditComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.components.identity import IdentityComponent
from swarmlet.agent.components.reachability import ReachabilityComponent
from swarmlet.agent.components.watchdog import WatchdogComponent
from swarmlet.agent.from_config import load_outbound_rules, open_runtime
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.route_modules import RouteModule
from swarmlet.api.routes import Routes
from swarmlet.cluster.duty import DutyRunner
from swarmlet.cluster.raft.log_positions import ReplicationProgressRpc
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.model.identity import NodeRole
from swarmlet.node.config import Config
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.traffic import TrafficWatches

log = structlog.get_logger()


class Agent:
    """The components of one node: the core's, then those of each feature, then the API that serves them all."""

    def __init__(
        self, config: Config, data: DataDirectory, runtime: Runtime, token: str | None, features: Sequence[AgentParts]
    ) -> None:
        self._supervisor = LoopSupervisor(time.monotonic)
        # The lambda refers to `identity`, which needs `cluster` and is built below. No join can arrive before that,
        # because the listener opens only once all components exist.
        cluster = ClusterComponent(config, data, on_join=lambda client, host: identity.joins.serve(client, host))  # noqa: PLW0108
        self.cluster = cluster
        self._reachability = ReachabilityComponent(config, cluster)
        outbound = load_outbound_rules(config)
        audit = AuditComponent(config, cluster)
        identity: IdentityComponent = IdentityComponent(config, cluster, audit.log)

        self.context = context = AgentContext(
            cluster=config.cluster,
            name=config.name,
            config=cluster.settings,
            consensus=cluster.consensus,
            membership=cluster.membership,
            clocks=cluster.clocks,
            log_positions=ReplicationProgressRpc(cluster.consensus, cluster.network),
            authority=identity.authority,
            vault=cluster.vault,
            audit=audit.log,
            outbound=outbound,
            problems=self._problems,
            gossiped_problems=self._gossiped_problems,
            counters=self._counters,
            is_worker=lambda: cluster.trust.current.role_of(cluster.node_id) is not NodeRole.VOTER,
        )

        # `provide` registers an object and returns it. Later components look it up by its type, with `context.get`.
        context.provide(runtime, Runtime)
        tasks = context.provide(LocalTaskTable())
        context.provide(TrafficWatches(tasks, runtime))
        context.provide(LatestAlertReadings())
        context.provide(audit.calls)
        context.provide(self._reachability.prober)

        self._components: list[AgentComponent] = [
            context.provide(component) for component in (cluster, self._reachability, audit, identity)
        ]
        routes: list[Routes | RouteModule] = []
        for feature in features:
            self._components += [context.provide(build(context)) for build in feature.components]
            routes += feature.routes
        self._components += [ApiComponent(config, cluster, context, token, routes), WatchdogComponent(cluster)]

        duties = []
        for component in self._components:
            duties += component.duties()
        self.duty_runners = [DutyRunner(duty, cluster.consensus, cluster.clocks) for duty in duties]

    @classmethod
    @asynccontextmanager
    async def open(cls, config: Config, token: str | None, features: Sequence[AgentParts]) -> AsyncIterator["Agent"]:
        """Lock the data directory, then build and start all components; release everything on exit."""
        async with AsyncExitStack() as resources:
            data = resources.enter_context(DataDirectory.open(config.data_dir, config.cluster, config.name))
            runtime = open_runtime(config, data.path, data.node_id)
            resources.push_async_callback(runtime.close)
            agent = cls(config, data, runtime, token, features)
            for component in agent._components:
                await component.start(resources)
            agent._configure(agent.cluster.settings.current)
            yield agent

    async def run(self, stop: asyncio.Event) -> None:
        """Run all components until `stop` is set or a critical loop fails."""
        log.info("agent_started", node=self.cluster.node_id, name=self.context.name, version=swarmlet.__version__)
        async with asyncio.TaskGroup() as group:
            # The supervisor restarts a loop that fails. Critical loops run without it, so their failure ends the agent.
            running = [group.create_task(self._supervisor.run(partial(self.cluster.settings.run, self._configure)))]
            for component in self._components:
                running += [group.create_task(loop()) for loop in component.critical_loops()]
                running += [group.create_task(self._supervisor.run(loop)) for loop in component.loops()]
            running += [
                group.create_task(self._supervisor.run(runner.run, runner.duty.name)) for runner in self.duty_runners
            ]

            await asyncio.sleep(0)  # lets every loop take its first step before any request arrives
            for component in self._components:
                component.open()

            await stop.wait()
            log.info("agent_stopping", node=self.cluster.node_id)
            for component in reversed(self._components):
                await component.stop()
            for task in running:
                task.cancel()

    def _configure(self, config: Config) -> None:
        for component in self._components:
            component.configure(config)

    def _gossiped_problems(self) -> list[str]:
        """Return the problems that this node gossips, so that other nodes can report them too."""
        failures = self._supervisor.problems() + [runner.failure for runner in self.duty_runners if runner.failure]
        for component in self._components:
            failures += component.gossiped_problems()
        return failures + self._reachability.problems() + self.cluster.settings.problems()

    def _problems(self) -> list[str]:
        problems = self._supervisor.problems()
        for component in self._components:
            problems += _list_problems(component)
        for runner in self.duty_runners:
            problems += runner.problems()
        return problems

    def _counters(self) -> CounterGroups:
        groups: CounterGroups = {}
        for component in self._components:
            groups.update(component.counters())
        for runner in self.duty_runners:
            groups[runner.duty.name] = flatten_counters(runner.counters)
        return groups


def _list_problems(component: AgentComponent) -> list[str]:
    """Return a component's problems. If that fails, the other components' problems must still be shown."""
    try:
        return component.problems()
    except Exception as error:
        name = type(component).__name__
        log.exception("problems_not_listed", component=name)
        return [f"{name} cannot list its problems ({type(error).__name__}): see the agent's log"]
