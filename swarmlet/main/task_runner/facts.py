"""Publishes this node's capacity and labels through gossip."""

import asyncio
import platform

import swarmlet
from swarmlet._util.waiting import sleep_until_next_interval
from swarmlet.agent.from_config import allocatable_resources
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.features.machines.release import running_release_id
from swarmlet.model.observed import (
    FACTS_KEY,
    FloatingIpStatus,
    NodeFacts,
)
from swarmlet.node.config import Config
from swarmlet.node.host_reboot import find_reboot_reason
from swarmlet.node.host_reports import CacheKeys

REBOOT_CHECK_S = 30.0


class NodeFactsPublisher:
    """Publishes this node's capacity, labels, cached images and floating IPs through gossip."""

    def __init__(self, config: Config, membership: Memberlist) -> None:
        self._config = config
        self._allocatable = allocatable_resources(config)
        self._membership = membership
        self._cache: CacheKeys = ()
        """The hashed names of the images that this node has."""
        self._prepulls: dict[str, str] | None = {} if config.runtime.kind == "podman" else None
        """The result of pulling each upcoming image in advance. None for a runtime that pulls no images."""
        self._is_new = True
        """Whether the agent has just started, and may not have reported all of its running tasks yet."""
        self._vips: dict[str, FloatingIpStatus] = {}
        """The status of each floating IP, by address."""
        self._reboot_reason = ""

    async def watch_reboot_need(self) -> None:
        """Publish whether the host needs a reboot, until cancelled."""
        while True:
            reason = await asyncio.to_thread(find_reboot_reason)
            if reason != self._reboot_reason:
                self._reboot_reason = reason
                self.publish()
            await sleep_until_next_interval(REBOOT_CHECK_S)

    def update_config(self, config: Config) -> None:
        """Publish the facts that follow from the cluster's settings."""
        self._config = config
        self.publish()

    def update_cache(self, cache: CacheKeys) -> None:
        """Publish the node's cached images."""
        self._cache = cache
        self.publish()

    def update_prepulls(self, results: dict[str, str]) -> None:
        """Publish the results of pulling upcoming images."""
        self._prepulls = results
        self.publish()

    def update_floating_ip(self, address: str, status: FloatingIpStatus) -> None:
        """Publish the status of a floating IP."""
        self._vips = {**self._vips, address: status}
        self.publish()

    def mark_tasks_reported(self) -> None:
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
                release=running_release_id() or "",
                runtime=config.runtime.kind,
                architecture=platform.machine(),
                cpus=self._allocatable.cpus,
                memory_bytes=self._allocatable.memory_bytes,
                labels=config.labels,
                zone=config.zone,
                devices=config.resources.device_counts,
                device_ids={kind: tuple(name_by_id) for kind, name_by_id in config.resources.named_devices.items()},
                images=self._cache,
                prepulls=self._prepulls,
                is_new=self._is_new,
                serves_ingress=config.serves_ingress,
                vips=self._vips,
                configured_vips=config.ingress.vip,
                api_listen=config.api.listen,
                reboot_reason=self._reboot_reason,
            ),
        )
