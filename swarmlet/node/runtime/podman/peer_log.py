"""Let the kernel record the addresses with which a container exchanges data, in the container's own network namespace.

That sees every path, whether or not it leads through the data plane. The namespace is held open, so the record can
still be read after the container has exited.

These packets carry no user's data, and are left out: loopback traffic, DNS lookups at the node's server, the agent's
probes, ICMP and IGMP, and TCP handshakes that were refused or never completed, such as the data plane's port checks.
"""

import asyncio
import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from swarmlet._util.nftables import Nftables, NftablesError
from swarmlet.node.runtime.interface import PROBE_DSCP, TrafficUnknown
from swarmlet.node.runtime.podman.docker_dns import enter_network_namespace
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from swarmlet.node.runtime.processes import is_container_process

T = TypeVar("T")

PEERS_MAX = 256
TABLE = "inet swarmlet_peers"
# `add` and `delete` remove any earlier table, without failing if there is none.
# TCP is recorded only on its way in: a peer that accepts a connection, or has completed one, sends more than a SYN.
RULES = """\
add table {table}
delete table {table}
table {table} {{
  set peers4 {{ type ipv4_addr; size {peers_max}; flags dynamic; }}
  set peers6 {{ type ipv6_addr; size {peers_max}; flags dynamic; }}
  chain received {{
    type filter hook prerouting priority -310;
    iifname "lo" return
    meta pkttype != host return
    meta l4proto {{ icmp, icmpv6, igmp }} return
    ip saddr {name_server} th sport 53 return
    tcp flags & (syn | ack) == syn return
    tcp flags & rst == rst return
    meta l4proto tcp ip dscp {probe_dscp} return
    add @peers4 {{ ip saddr }}
    add @peers6 {{ ip6 saddr }}
  }}
  chain sent {{
    type filter hook postrouting priority 310;
    oifname "lo" return
    meta l4proto {{ tcp, icmp, icmpv6, igmp }} return
    ip daddr {name_server} th dport 53 return
    add @peers4 {{ ip daddr }}
    add @peers6 {{ ip6 daddr }}
  }}
}}
"""


class NamespacePeerLog:
    """A `PeerLog` in a network namespace."""

    def __init__(self, descriptor: int, name_server: str) -> None:
        """Take over the descriptor of a namespace."""
        self._descriptor = descriptor
        self._name_server = name_server
        self.namespace = os.fstat(descriptor).st_ino

    async def begin(self) -> None:
        """Start an empty record. Raises `TrafficUnknown`."""
        rules = RULES.format(table=TABLE, peers_max=PEERS_MAX, name_server=self._name_server, probe_dscp=PROBE_DSCP)
        await self._run_inside(lambda: Nftables().run(rules))

    async def read(self) -> set[str]:
        """Return the addresses that were recorded. Raises `TrafficUnknown`."""
        listing = await self._run_inside(lambda: Nftables().list_table_as_json(TABLE))
        peers = set[str]()
        for entry in json.loads(listing)["nftables"]:
            peers.update(map(str, entry.get("set", {}).get("elem", ())))
        if len(peers) >= PEERS_MAX:
            raise TrafficUnknown("it has had too many peers to record")
        return peers

    async def close(self, *, ends_record: bool) -> None:
        """Release the namespace."""
        try:
            if ends_record:
                with suppress(TrafficUnknown):  # a table that stays only costs a little time for each packet
                    await self._run_inside(lambda: Nftables().run(f"delete table {TABLE}"))
        finally:
            os.close(self._descriptor)

    async def _run_inside(self, work: Callable[[], T]) -> T:
        # The copy stays valid even if this call is cancelled and the log is closed while the thread runs.
        descriptor = os.dup(self._descriptor)

        def enter_and_work() -> T:
            try:
                enter_network_namespace(descriptor)
            finally:
                os.close(descriptor)
            return work()

        # A thread of its own, which ends in the task's namespace, so that no other work can ever run there.
        thread = ThreadPoolExecutor(1, "task peers")
        result = thread.submit(enter_and_work)
        thread.shutdown(wait=False)
        try:
            return await asyncio.wrap_future(result)
        except (OSError, NftablesError) as error:
            raise TrafficUnknown(str(error)) from None


def open_peer_log(container: ContainerObservation) -> NamespacePeerLog:
    """Open the network namespace of a container that runs or is about to. Raises `TrafficUnknown`."""
    if not container.address or not container.name_server:
        raise TrafficUnknown("it has no network of its own that the node manages")
    try:
        descriptor = os.open(Path(f"/proc/{container.pid}/ns/net"), os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise TrafficUnknown(f"its network cannot be entered ({error.strerror})") from None
    # The container may have exited and its pid been reused. Check this only after opening the namespace.
    if not is_container_process(container.id, container.pid):
        os.close(descriptor)
        raise TrafficUnknown("it has exited")
    return NamespacePeerLog(descriptor, container.name_server)
