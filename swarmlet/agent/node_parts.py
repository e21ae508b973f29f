"""The parts of an agent that run this node's tasks and report on them, wired together."""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any

import structlog

from swarmlet._util.waiting import listening
from swarmlet.agent.evidence_parts import EvidenceParts
from swarmlet.agent.facts import Facts
from swarmlet.agent.from_config import (
    AddressRanges,
)
from swarmlet.agent.peer_calls import TaskCalls
from swarmlet.agent.secret_parts import SecretParts
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.model.evidence import TaskEvidence
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import HOST_PORTS_KEY, USAGE_KEY, TaskStatus
from swarmlet.model.subnets import own_subnet
from swarmlet.network.policy.fences import SHUT_IN_LINKS
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.network.service_ips.kernel import name_server_of
from swarmlet.node.config import Config
from swarmlet.node.exclusive_leases import ExclusiveLeases
from swarmlet.node.exec.orders import SESSION
from swarmlet.node.host_news import HostPortsLoop, ImageCacheLoop, given_ports
from swarmlet.node.loop import NodeLoop
from swarmlet.node.runtime.interface import ENGINES_CHOICE, ContainerNetwork, Runtime
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles
from swarmlet.node.sessions import NodeSessions
from swarmlet.node.settings import NodeSettings
from swarmlet.node.unfenced import check_not_isolated, unfenced_services
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.workloads.controllers.addresses import without_subnet
from swarmlet.workloads.controllers.scaling.autoscale import autoscaled_on
from swarmlet.workloads.controllers.scaling.sleep import is_woken

LEADER_RETRY_S = 0.2
HEARD_WITHIN_S = 5.0
"""What this node says of its tasks, by the others."""

log = structlog.get_logger()


class NodeParts:
    def __init__(
        self,
        config: Config,
        data: DataDirectory,
        ranges: AddressRanges,
        runtime: Runtime,
        network: PeerNetwork,
        membership: Memberlist,
        consensus: Consensus,
        secrets: SecretParts,
    ) -> None:
        self.node_id, self.data, self.ranges, self.runtime = data.node_id, data, ranges, runtime
        self.network, self.membership, self.consensus = network, membership, consensus
        self._secrets = secrets.delivery
        self.evidence = EvidenceParts(
            data.path,
            runtime,
            network,
            membership,
            consensus,
            secrets.delivery,
            self._on_death,
            has_containers=config.runtime.kind == "podman",
        )
        self._is_unfenced = config.runtime.kind == "podman" and not ranges.virtual
        self.loop = NodeLoop(
            self.node_id,
            config.name,
            runtime,
            self._publish,
            settings=NodeSettings(drain_s=config.proxy.drain_s, has_names=bool(ranges.virtual)),
            devices=config.resources.named_devices,
            network=self._network_of,
            is_proven=lambda task: is_woken(consensus.replica.state, task),
            provide_files=secrets.delivery.provide,
            provide_template=secrets.templates.provide,
            stepped=self.evidence.recorder.stepped,
        )
        self.sessions = NodeSessions(self.loop, runtime, data.path / "sessions")
        network.on_duplex(SESSION, self.sessions.serve)
        self.facts = Facts(config, membership)
        self.image_cache = ImageCacheLoop(runtime, lambda: self.loop.changes, self.facts.take_cache)
        self.usage = UsageLoop(
            runtime,
            self.loop.statuses,
            lambda: autoscaled_on(self.node_id, consensus.replica.state),
            lambda: len(membership.members()),
            partial(membership.publish, USAGE_KEY),
        )
        self.exclusive = ExclusiveLeases(consensus, network, self.loop, LeaseFiles(data.path / LEASES_DIR))
        self.host_ports = HostPortsLoop(
            (*range(config.address.port, config.address.port + 4), config.api.listen.port),
            lambda: given_ports(consensus.replica.state, self.node_id, config.ingress.ports),
            partial(membership.publish, HOST_PORTS_KEY),
        )
        self.calls = TaskCalls(self.node_id, self.loop, network)

    def loops(self, traffic: DataPlaneController) -> list[Coroutine[Any, Any, None]]:
        return [
            self.loop.run(),
            self.evidence.run(traffic.reports.notes),
            self.exclusive.run(),
            self.sessions.sweep(),
            self.usage.run(),
            self.image_cache.run(),
            self._feed_loop(traffic),
            self.host_ports.run(),
        ]

    def problems(self) -> list[str]:
        problems = [*self.loop.problems(), *([self.ranges.problem] if self.ranges.problem else [])]
        problems += unfenced_services(self.consensus.replica.state, self.node_id) if self._is_unfenced else ()
        return [*problems, *without_subnet(self.consensus.replica.state, self.node_id, self.ranges.tasks)]

    def _publish(self, task: TaskId, status: TaskStatus | None) -> None:
        self.membership.publish_task(task, self.evidence.recorder.with_last_death(task, status))
        self._secrets.observe(task, status)

    def _on_death(self, evidence: TaskEvidence) -> None:
        has_failed = any(each.is_failure for each in evidence.deaths)
        if has_failed and (status := self.loop.statuses().get(evidence.task)) is not None:
            self._publish(evidence.task, status)

    async def _feed_loop(self, traffic: DataPlaneController) -> None:
        """This node's assignments, once it is certain that they are not an old copy: before that nothing is stopped."""
        while True:
            try:
                await self.consensus.barrier()
                traffic.mark_caught_up()
                break
            except SwarmletError as error:
                log.info("waiting_for_a_leader", error=str(error))
                await asyncio.sleep(LEADER_RETRY_S)
        if self.ranges.tasks:
            await traffic.wait_for_firewall_rules()
        is_first = True
        with listening(self.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                state = self.consensus.replica.state
                self.loop.desired(state.tasks_on(self.node_id), state.unreadable_tasks())
                if is_first:
                    is_first = False
                    self._secrets.keep_only({*state.tasks, *state.unreadable_tasks()})
                    asyncio.get_running_loop().call_later(HEARD_WITHIN_S, self.facts.has_told_of_tasks)
                await changed.wait()

    def _network_of(self, service: ServiceId) -> ContainerNetwork:
        state = self.consensus.replica.state
        stored = state.services.get(service)
        if self._is_unfenced and stored is not None:
            check_not_isolated(stored.value)
        if not self.ranges.virtual:
            return ENGINES_CHOICE
        links = SHUT_IN_LINKS if stored is not None and stored.value.spec.isolated else ""
        subnet = own_subnet(state, self.node_id, self.ranges.tasks)
        return ContainerNetwork(name_server_of(self.ranges.virtual), subnet, links)
