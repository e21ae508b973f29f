"""The RPCs that fetch a node's proxy statistics, its samples of requests, and the attempts that it has blocked."""

import asyncio
from pathlib import Path
from typing import Any

from msgspec import Struct

from swarmlet.cluster.transport import EMPTY, PeerNetwork, Rpc, TrustLevel
from swarmlet.dataplane.ingress.mirror import COLLECTION_BYTES_MAX, MirroredRequest
from swarmlet.dataplane.protocol.messages import ControlKind
from swarmlet.dataplane.protocol.port_stats import PortStats, decode_port_stats
from swarmlet.model.ids import NodeId
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.network.routing.reports import DataPlaneUnavailable

QUERY_TIMEOUT_S = 10.0
RESOLV_CONF = Path("/etc/resolv.conf")


class SampleQuery(Struct, frozen=True):
    """A request for the URLs or the requests that a node's ingress has sampled for a stack."""

    stack: str
    stack_created: int


class BlockedQuery(Struct, frozen=True):
    """A request for the blocked attempts of a stack."""

    stack: str


class BlockedAttempts(Struct, frozen=True):
    """The failed lookups and denied connections of a stack's isolated services on one node."""

    counts: dict[str, dict[str, int]]
    """By service id, and then by name or `ADDRESS:PORT`."""
    search_domains: list[str]
    """The node's DNS search domains, which its containers inherit and append to names."""


SAMPLED_URLS = Rpc(
    "node.sampled_urls", SampleQuery, list[str], TrustLevel.VOTER, QUERY_TIMEOUT_S, response_bytes_max=128 << 10
)
MIRRORED_REQUESTS = Rpc(
    "node.mirrored_requests",
    SampleQuery,
    list[MirroredRequest],
    TrustLevel.VOTER,
    QUERY_TIMEOUT_S,
    response_bytes_max=2 * COLLECTION_BYTES_MAX,
)
BLOCKED_ATTEMPTS = Rpc(
    "node.blocked_attempts",
    BlockedQuery,
    BlockedAttempts,
    TrustLevel.VOTER,
    QUERY_TIMEOUT_S,
    response_bytes_max=1 << 20,
)
PORT_STATS = Rpc("node.port_stats", EMPTY, list[PortStats], TrustLevel.VOTER, timeout_s=3.0)


class ProxyStatsRpc:
    """The RPC client and server for a node's proxy statistics."""

    def __init__(self, data_plane: DataPlaneController, network: PeerNetwork) -> None:
        self._data_plane = data_plane
        self._network = network
        network.serve(PORT_STATS, self._handle_query)
        network.serve(SAMPLED_URLS, self._list_sampled_urls)
        network.serve(MIRRORED_REQUESTS, self._collect_mirrored)
        network.serve(BLOCKED_ATTEMPTS, self._count_blocked_attempts)

    async def fetch_ports(self, node: NodeId) -> list[PortStats]:
        """Fetch the ports and endpoints that a node's proxy serves. Raises `CallFailed`."""
        return await self._network.call(node, PORT_STATS, None)

    async def _handle_query(self, _sender: NodeId, _request: None) -> list[PortStats]:
        return decode_port_stats(await self._data_plane.list_ports())

    async def _list_sampled_urls(self, _sender: NodeId, query: SampleQuery) -> list[str]:
        return list(await self._ask(ControlKind.SAMPLE_REQUEST, query.stack, query.stack_created) or ())

    async def _collect_mirrored(self, _sender: NodeId, query: SampleQuery) -> list[MirroredRequest]:
        rows = await self._ask(ControlKind.MIRROR_REQUEST, query.stack, query.stack_created) or ()
        return [MirroredRequest(*row) for row in rows]

    async def _count_blocked_attempts(self, _sender: NodeId, query: BlockedQuery) -> BlockedAttempts:
        counts = await self._ask(ControlKind.BLOCKED_ATTEMPTS_REQUEST, query.stack) or {}
        return BlockedAttempts(counts, await asyncio.to_thread(_read_search_domains))

    async def _ask(self, kind: ControlKind, *fields: object) -> Any:
        """Return the data plane's reply, or None if this node has never needed one, and so has seen no traffic."""
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                result = await self._data_plane.reports.query(kind, *fields)
        except TimeoutError:
            raise DataPlaneUnavailable("the data plane is not responding") from None
        if result is None and self._data_plane.supervisor.needed.is_set():
            raise DataPlaneUnavailable("the data plane is not running")
        return result


def _read_search_domains() -> list[str]:
    try:
        lines = RESOLV_CONF.read_text(errors="replace").splitlines()
    except FileNotFoundError:
        return []
    domains = []
    for line in lines:
        if line.startswith(("search", "domain")):
            domains += line.split()[1:]
    return domains
