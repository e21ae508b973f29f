"""What a node says of itself to the others: what it is and has, and what keeps it from its work."""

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
"""Shorter than it takes the others to hold for dead whom they don't reach any more."""
PROBLEMS_INTERVAL_S = 1.0
"""How often this node looks what keeps it from its work, and tells the others what has changed."""
DISK_STEADY_S = 10.0
"""A disk that is all but full takes writes now and then: new tasks come when it has done so for as long."""

log = structlog.get_logger()


class Facts:
    def __init__(self, config: Config, membership: Memberlist) -> None:
        self._config, self._offered = config, offered(config)
        self._membership = membership
        self._cache: CacheKeys = ((), ())
        self._is_new = True
        self._vips: dict[str, VipStatus] = {}

    def take_cache(self, cache: CacheKeys) -> None:
        self._cache = cache
        self.publish()

    def take_vip(self, address: str, status: VipStatus) -> None:
        self._vips = {**self._vips, address: status}
        self.publish()

    def has_told_of_tasks(self) -> None:
        """Of all that it was given; and the others have heard it."""
        self._is_new = False
        self.publish()

    def publish(self) -> None:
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
    """Tell the others where this node is reached, as its host's address may change while it runs (DHCP)."""
    home = known = membership.members()[data.node_id].address
    while True:
        await next_multiple_of(ADDRESS_INTERVAL_S)
        found = address_now(config, home, known)
        if found != known:
            log.warning("address_changed", before=str(known), now=str(found))
            known = found
            membership.move(found)
            await asyncio.to_thread(data.save_address, found)


async def tell_problems(
    tasks: NodeLoop,
    traffic: DataPlaneController,
    consensus: Consensus,
    membership: Memberlist,
    readings: Callable[[], NodeReadings],
) -> None:
    """To the others; what is asked of this node itself is answered by the agent, and is more."""
    told, disk_failed_at = NodeProblems(), -inf
    while True:
        if not consensus.takes_part:
            disk_failed_at = time.monotonic()
        found = NodeProblems(
            messages=(*tasks.problems(), *consensus.disk_problems()),
            ports={each.published.port: each.reason for each in traffic.reports.port_problems},
            disk_failed=time.monotonic() - disk_failed_at < DISK_STEADY_S,
            readings=readings(),
        )
        if found != told:
            membership.publish(NODE_PROBLEMS_KEY, found if found != NodeProblems() else None)
            told = found
        await next_multiple_of(PROBLEMS_INTERVAL_S)
