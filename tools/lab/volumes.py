"""Clusters for volume tests, and a volume as the API reports it and as the hosts' disks have it."""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lab.cluster import Agent, Cluster, NotYet, cluster, eventually
from lab.internet import Site

POOL_SIZE = "1GiB"
SHORT_LEASE = "10s"
"""For tests that wait for a failover. The default would add 22 s to each."""
SETTLED_WITHIN_S = 120.0
POLL_S = 0.1


@contextmanager
def volume_cluster(
    images: Path | None, pool_size: str = POOL_SIZE, sites: Sequence[Site] = (), *, can_lose_power: bool = False
) -> Iterator[Cluster]:
    """Yield three Podman hosts with the default policy and small btrfs pools. Their agents are not started yet."""
    with cluster(3, "podman", images, sites=sites, can_lose_power=can_lose_power) as lab:
        lab.policy_level = None
        for agent in lab.agents:
            agent.own_settings["volumes.pool_size"] = pool_size
        yield lab


def volumes_directory(agent: Agent) -> Path:
    """Return where a host stores its volumes."""
    return agent.data_directory.with_name(f"{agent.data_directory.name}-volumes")


def read_marker(agent: Agent, volume_id: str) -> dict[str, Any]:
    """Return the marker of a host's copy of a volume; empty if it has none."""
    try:
        return dict(json.loads((volumes_directory(agent) / volume_id / "marker.json").read_text()))
    except FileNotFoundError:
        return {}


def boot(lab: Cluster, agent: Agent) -> None:
    """Power a host on and start its agent."""
    agent.host.power_on()
    agent.start(lab.addresses)


class Volume:
    """One volume of a lab cluster."""

    def __init__(self, lab: Cluster, name: str) -> None:
        self.cluster, self.name = lab, name

    def inspect(self, agent: Agent | None = None) -> dict[str, Any]:
        """Return the committed record and the nodes' reports, waiting for a leader if necessary."""
        path = f"/v1/volumes/{self.name}?consistency=linearizable"
        found: dict[str, Any] = eventually(
            f"volume {self.name} is known", lambda: (agent or self.cluster.alive()[0]).get(path), SETTLED_WITHIN_S
        )
        return found

    def primary(self, agent: Agent | None = None) -> Agent:
        """Return the agent of the node that has the current data."""
        return self._agent(self.inspect(agent)["node"])

    def others(self) -> list[Agent]:
        """Return the agents of all nodes except the primary."""
        primary = self.primary()
        return [agent for agent in self.cluster.agents if agent is not primary]

    def replicas(self, agent: Agent | None = None) -> list[Agent]:
        """Return the agents of the nodes with a complete replica of the current epoch, unless it is out of sync."""
        view = self.inspect(agent)
        current = (copy for copy in view["copies"] if copy["role"] == "replica" and copy["epoch"] == view["epoch"])
        return [self._agent(copy["node"]) for copy in current if copy.get("is_in_sync") is not False]

    def loss_windows(self, agent: Agent | None = None) -> list[tuple[float, float]]:
        """Return the window of lost writes that the last failover reported, if there was one."""
        loss = self.inspect(agent)["last_loss"]
        return [(loss["since"], loss["until"])] if loss else []

    def start_move(self, target: Agent, agent: Agent | None = None) -> str:
        """Start a move, and return the id of its operation."""
        return self._start("move?force=1", {"node": target.name}, agent)

    def start_restore(self, snapshot: str) -> str:
        """Start restoring a snapshot, even if it was restored last, and return the id of the operation."""
        return self._start("restore", {"snapshot": snapshot, "again": True}, None)

    def wait_until_settled(self, replicas: int = 0) -> Agent:
        """Wait until no operation runs, the replicas are complete and exactly one disk holds a primary. Return it."""

        def settled() -> Agent:
            view = self.inspect()
            on_disk = self.primaries_on_disk(view["id"])
            is_busy = view["operation"] and not view["operation"]["is_finished"]
            if is_busy or on_disk != {view["node"]: view["epoch"]} or len(self.replicas()) < replicas:
                raise NotYet(f"primaries on disk: {on_disk}; {view}")
            return self._agent(view["node"])

        primary: Agent = eventually(f"volume {self.name} has one primary", settled, SETTLED_WITHIN_S, POLL_S)
        return primary

    def wait_until_replicated(self) -> None:
        """Wait until a replica has everything that was written before this call, so that a failover cannot lose it."""
        now, volume_id, others = time.time(), self.inspect()["id"], self.others()

        def has_newer_snapshot() -> bool:
            trees = (tree for agent in others for tree in read_marker(agent, volume_id).get("trees", ()))
            return any(
                tree["kind"] == "sync" and tree.get("is_complete") and tree["created_at"] > now for tree in trees
            )

        eventually(f"volume {self.name} is replicated", has_newer_snapshot, SETTLED_WITHIN_S, POLL_S)

    def primaries_on_disk(self, volume_id: str) -> dict[str, int]:
        """Return the epoch of every copy that its marker allows to be mounted, by host."""
        markers = {agent.name: read_marker(agent, volume_id) for agent in self.cluster.agents}
        return {name: marker["epoch"] for name, marker in markers.items() if marker.get("role") == "primary"}

    def _start(self, verb: str, body: dict[str, object], agent: Agent | None) -> str:
        return str((agent or self.cluster.alive()[0]).request("POST", f"/v1/volumes/{self.name}/{verb}", body)["id"])

    def _agent(self, name: str) -> Agent:
        return next(agent for agent in self.cluster.agents if agent.name == name)
