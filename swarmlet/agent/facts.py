"""Publishes this node's capacity, labels, address and problems through gossip."""

import asyncio
import platform
import time
from collections.abc import Callable
from math import inf

import structlog

import swarmlet
from swarmlet._util.waiting import next_multiple_of
from swarmlet.agent.from_config import offered
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.model.observed import (
    FACTS_KEY,
    NODE_PROBLEMS_KEY,
    LinkOffer,
    NodeFacts,
    NodeProblems,
    NodeReadings,
    VipStatus,
)
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.node.config import Config, address_now
from swarmlet.node.host_news import CacheKeys
from swarmlet.node.loop import NodeLoop

ADDRESS_INTERVAL_S = 1.0
"""Shorter than the time in which other nodes declare an unreachable node dead."""
PROBLEMS_INTERVAL_S = 1.0
"""How often this node checks its problems and publishes changes."""
DISK_STEADY_S = 10.0
"""How long a disk must accept writes before the node gets new tasks. A nearly full disk fails intermittently."""

log = structlog.get_logger()


class Facts:
    """Publishes this node's capacity, labels, cached images and floating IPs through gossip."""

    def __init__(self, config: Config, membership: Memberlist) -> None:
        self._config, self._offered = config, offered(config)
        self._membership = membership
        self._cache: CacheKeys = ((), ())
        self._is_new = True
        self._vips: dict[str, VipStatus] = {}

    def take_cache(self, cache: CacheKeys) -> None:
        """Publish the node's cached images and volumes."""
        self._cache = cache
        self.publish()

    def take_vip(self, address: str, status: VipStatus) -> None:
        """Publish the status of a floating IP."""
        self._vips = {**self._vips, address: status}
        self.publish()

    def has_told_of_tasks(self) -> None:
        """Publish that the statuses of all assigned tasks have been reported and have propagated."""
        self._is_new = False
        self.publish()

    def publish(self) -> None:
        """Publish the node's current facts."""
        config = self._config
        self._membership.publish(
            FACTS_KEY,
            NodeFacts(
                name=config.name,
                version=swarmlet.__version__,
                runtime=config.runtime.kind,
                architecture=platform.machine(),
                cpus=self._offered.cpus,
                memory_bytes=self._offered.memory_bytes,
                labels=config.labels,
                zone=config.zone,
                devices=config.resources.device_counts,
                device_ids={kind: tuple(has) for kind, has in config.resources.named_devices.items()},
                images=self._cache[0],
                volumes=self._cache[1],
                is_new=self._is_new,
                takes_ingress=config.takes_ingress,
                vips=self._vips,
                link=LinkOffer(is_direct=config.proxy.direct, unencrypted_networks=config.proxy.unencrypted_networks),
            ),
        )


async def keep_address(config: Config, membership: Memberlist, data: DataDirectory) -> None:
    """Watch for changes of this host's address (for example by DHCP), and announce them to the cluster."""
    home = announced = membership.members()[data.node_id].address
    while True:
        await next_multiple_of(ADDRESS_INTERVAL_S)
        current = address_now(config, home, announced)
        if current != announced:
            log.warning("address_changed", before=str(announced), now=str(current))
            announced = current
            membership.move(current)
            await asyncio.to_thread(data.save_address, current)


async def tell_problems(
    tasks: NodeLoop,
    traffic: DataPlaneController,
    consensus: Consensus,
    membership: Memberlist,
    readings: Callable[[], NodeReadings],
) -> None:
    """Publish this node's problems and readings whenever they change. The local API reports additional ones."""
    published, disk_failed_at = NodeProblems(), -inf
    while True:
        if not consensus.takes_part:
            disk_failed_at = time.monotonic()
        current = NodeProblems(
            messages=(*tasks.problems(), *consensus.disk_problems()),
            ports={problem.published.port: problem.reason for problem in traffic.reports.port_problems},
            disk_failed=time.monotonic() - disk_failed_at < DISK_STEADY_S,
            readings=readings(),
        )
        if current != published:
            membership.publish(NODE_PROBLEMS_KEY, current if current != NodeProblems() else None)
            published = current
        await next_multiple_of(PROBLEMS_INTERVAL_S)
