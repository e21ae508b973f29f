"""This node's tasks: their supervision, secrets, exec sessions, resource usage and crash records."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import structlog
from typing_extensions import override

from swarmlet._util.waiting import listening
from swarmlet.agent.component import Component, CounterGroups, Loop
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.components.secrets import SecretsComponent
from swarmlet.agent.crashes import CrashEvidence
from swarmlet.agent.facts import Facts
from swarmlet.agent.from_config import (
    address_ranges,
)
from swarmlet.agent.peer_calls import TaskCalls
from swarmlet.errors import SwarmletError
from swarmlet.model.evidence import TaskEvidence
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import HOST_PORTS_KEY, USAGE_KEY, TaskStatus
from swarmlet.model.subnets import own_subnet
from swarmlet.network.policy.fences import SHUT_IN_LINKS
from swarmlet.network.service_ips.kernel import name_server_of
from swarmlet.node.config import Config
from swarmlet.node.exclusive_leases import ExclusiveLeases
from swarmlet.node.exec.orders import SESSION
from swarmlet.node.host_news import HostPortsLoop, ImageCacheLoop, given_ports
from swarmlet.node.loop import NodeLoop
from swarmlet.node.runtime.interface import ENGINES_CHOICE, ContainerNetwork, Runtime
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles
from swarmlet.node.runtime.secret_files import SecretFiles, folder_in_memory
from swarmlet.node.secret_delivery import SecretDelivery
from swarmlet.node.sessions import NodeSessions
from swarmlet.node.settings import NodeSettings
from swarmlet.node.template_delivery import TemplateDelivery
from swarmlet.node.unfenced import check_not_isolated, unfenced_services
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.workloads.controllers.addresses import without_subnet
from swarmlet.workloads.controllers.scaling.autoscale import autoscaled_on
from swarmlet.workloads.controllers.scaling.sleep import is_woken

LEADER_RETRY_S = 0.2
HEARD_WITHIN_S = 5.0
"""The time allowed for this node's task statuses to reach the other nodes."""

log = structlog.get_logger()


class TasksComponent(Component):
    """Runs the tasks that are assigned to this node, and gossips their status."""

    def __init__(self, config: Config, cluster: ClusterComponent, secrets: SecretsComponent, runtime: Runtime) -> None:
        self._cluster, self.runtime = cluster, runtime
        self.ranges = ranges = address_ranges(config)
        data, network, membership, consensus = cluster.data, cluster.network, cluster.membership, cluster.consensus
        has_containers = config.runtime.kind == "podman"
        files = SecretFiles(folder_in_memory(cluster.node_id, not has_containers), not has_containers)
        self._secrets = SecretDelivery(files, lambda: cluster.state, secrets.keys.value_keys)
        self._templates = TemplateDelivery(secrets.keys.sealed_field)
        self.evidence = CrashEvidence(
            data.path,
            runtime,
            network,
            membership,
            consensus,
            self._secrets,
            self._on_death,
            has_containers=has_containers,
        )
        self._is_unfenced = has_containers and not ranges.virtual
        self.loop = NodeLoop(
            cluster.node_id,
            config.name,
            runtime,
            self._publish,
            settings=NodeSettings(drain_s=config.proxy.drain_s, has_names=bool(ranges.virtual)),
            devices=config.resources.named_devices,
            network=self._network_of,
            is_proven=lambda task: is_woken(cluster.state, task),
            provide_files=self._secrets.provide,
            provide_template=self._templates.provide,
            stepped=self.evidence.recorder.stepped,
        )
        self._sessions = NodeSessions(self.loop, runtime, data.path / "sessions")
        network.on_duplex(SESSION, self._sessions.serve)
        self.facts = Facts(config, membership)
        self._image_cache = ImageCacheLoop(runtime, lambda: self.loop.changes, self.facts.take_cache)
        self._usage = UsageLoop(
            runtime,
            self.loop.statuses,
            lambda: autoscaled_on(cluster.node_id, cluster.state),
            lambda: len(membership.members()),
            partial(membership.publish, USAGE_KEY),
        )
        self.exclusive = ExclusiveLeases(consensus, network, self.loop, LeaseFiles(data.path / LEASES_DIR))
        self._host_ports = HostPortsLoop(
            (*range(config.address.port, config.address.port + 4), config.api.listen.port),
            lambda: given_ports(cluster.state, cluster.node_id, config.ingress.ports),
            partial(membership.publish, HOST_PORTS_KEY),
        )
        self.calls = TaskCalls(cluster.node_id, self.loop, network)
        self.prerequisites: list[Callable[[], Awaitable[None]]] = []
        """Awaited in order once this node's state is current, before it starts or stops any task."""

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        self.facts.publish()
        await asyncio.to_thread(self.exclusive.adopt)

    @override
    def loops(self) -> list[Loop]:
        cluster, changed = self._cluster, self._cluster.consensus.replica.changed
        return [
            self.loop.run(),
            self.evidence.run(),
            self.exclusive.run(),
            self._sessions.sweep(),
            self._usage.run(),
            self._image_cache.run(),
            self._follow_assignments(),
            self._host_ports.run(),
            self._secrets.run(changed, self.loop.send_signal),
            self._templates.run(cluster.node_id, lambda: cluster.state, changed),
        ]

    @override
    def problems(self) -> list[str]:
        state, node_id = self._cluster.state, self._cluster.node_id
        problems = [*self.loop.problems(), *([self.ranges.problem] if self.ranges.problem else [])]
        problems += unfenced_services(state, node_id) if self._is_unfenced else ()
        return [*problems, *without_subnet(state, node_id, self.ranges.tasks), *self._secrets.problems()]

    @override
    def counters(self) -> CounterGroups:
        return {"exclusive": self.exclusive.counters, "node": self.loop.counters}

    def _publish(self, task: TaskId, status: TaskStatus | None) -> None:
        self._cluster.membership.publish_task(task, self.evidence.recorder.with_last_death(task, status))
        self._secrets.observe(task, status)

    def _on_death(self, evidence: TaskEvidence) -> None:
        has_failed = any(crash.is_failure for crash in evidence.deaths)
        if has_failed and (status := self.loop.statuses().get(evidence.task)) is not None:
            self._publish(evidence.task, status)

    async def _follow_assignments(self) -> None:
        """Pass assignments to the node loop, but only after catching up: stale state must not stop tasks."""
        while True:
            try:
                await self._cluster.consensus.barrier()
                break
            except SwarmletError as error:
                log.info("waiting_for_a_leader", error=str(error))
                await asyncio.sleep(LEADER_RETRY_S)
        for prerequisite in self.prerequisites:
            await prerequisite()
        is_first = True
        with listening(self._cluster.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                state = self._cluster.state
                self.loop.desired(state.tasks_on(self._cluster.node_id), state.unreadable_tasks())
                if is_first:
                    is_first = False
                    self._secrets.keep_only({*state.tasks, *state.unreadable_tasks()})
                    asyncio.get_running_loop().call_later(HEARD_WITHIN_S, self.facts.has_told_of_tasks)
                await changed.wait()

    def _network_of(self, service: ServiceId) -> ContainerNetwork:
        state = self._cluster.state
        stored = state.services.get(service)
        if self._is_unfenced and stored is not None:
            check_not_isolated(stored.value)
        if not self.ranges.virtual:
            return ENGINES_CHOICE
        links = SHUT_IN_LINKS if stored is not None and stored.value.spec.isolated else ""
        subnet = own_subnet(state, self._cluster.node_id, self.ranges.tasks)
        return ContainerNetwork(name_server_of(self.ranges.virtual), subnet, links)
