"""Serf as a baseline for forming a large cluster.

It is a lower bound: it only gossips, and has no certificates, Raft log or API to set up. Debian has no Consul or Nomad.
"""

import secrets
import time
from base64 import b64encode
from collections.abc import Sequence

from lab.cluster import eventually
from lab.hosts import Host

GOSSIP_PORT, RPC_PORT = 7946, 7373
SEED_COUNT = 3


def time_forming_s(hosts: Sequence[Host], timeout_s: float) -> float:
    """Start an agent on each host, and return the time until each has seen all others join."""
    key = b64encode(secrets.token_bytes(32)).decode()
    options = [f"-encrypt={key}", "-retry-interval=1s"]
    options += [f"-retry-join={host.address}:{GOSSIP_PORT}" for host in hosts[:SEED_COUNT]]
    agents = []
    began = time.monotonic()
    try:
        for host in hosts:
            addresses = [f"-bind={host.address}:{GOSSIP_PORT}", f"-rpc-addr={host.address}:{RPC_PORT}"]
            agents.append(host.start(["serf", "agent", f"-node={host.name}", *addresses, *options], "serf.log"))
        eventually("Serf forms", lambda: all(_count_members(host) == len(hosts) for host in hosts), timeout_s, 0.1)
        return time.monotonic() - began
    finally:
        for agent in agents:
            agent.kill()
            agent.wait()


def _count_members(host: Host) -> int:
    """Count the members in an agent's log, since `serf members` for each host would cost more than the agents."""
    lines = (host.directory / "serf.log").read_text().splitlines()
    return len({line.split()[-2] for line in lines if "EventMemberJoin" in line})
