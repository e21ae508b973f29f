"""Records this node's metrics history, serves it to peers and merges theirs. None of this needs a quorum.

The database has a thread of its own, so a hanging disk delays nothing else in the agent.

Host clock: each node stamps its own samples, and refuses a query if its clock is far off.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, NamedTuple

import structlog
from msgspec import Meta, Struct
from msgspec.structs import replace

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.cluster.transport import EMPTY, PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.metrics.history.database import HISTORY_FILE, HistoryDatabase, HistoryUnavailable
from swarmlet.features.metrics.history.host import HostUsage, describe_host_usage, read_host
from swarmlet.features.metrics.history.points import HOST, RANGE_S_MAX, SAMPLE_S, Point, select_steps
from swarmlet.features.metrics.history.rates import Reading, compute_sample
from swarmlet.model.ids import NodeId
from swarmlet.node.runtime.interface import log_and_suppress_errors

CALL_TIMEOUT_S = 5.0
SAMPLE_DELAY_S_MAX = 4.0
"""How far from its scheduled time a sample may be taken. Queries leave the nodes this long to take it."""
CLOCK_SKEW_S_MAX = 30.0
USAGE_AGE_S_MAX = 4 * SAMPLE_S
PENDING_READS_MAX = 32
RESPONSE_BYTES_MAX = 256 * 1024

log = structlog.get_logger()


class HistoryRequest(Struct, frozen=True):
    """A query for the points of the host, a stack or a service."""

    subject: str
    range_s: Annotated[int, Meta(ge=1, le=RANGE_S_MAX)]
    now: float

    @property
    def steps(self) -> range:
        """The start times of the requested steps."""
        return select_steps(self.range_s, self.now - SAMPLE_DELAY_S_MAX)


# Any member may call these RPCs: they reveal only numbers, and a worker must be able to ask when all voters are down.
HISTORY_RPC = Rpc(
    "node.history", HistoryRequest, dict[int, Point], TrustLevel.MEMBER, CALL_TIMEOUT_S, RESPONSE_BYTES_MAX
)
HOST_USAGE_RPC = Rpc("node.host_usage", EMPTY, HostUsage, TrustLevel.MEMBER, CALL_TIMEOUT_S)


class MergedHistory(NamedTuple):
    """One point per requested step, and the reason for each node that is not included."""

    points: list[Point]
    missing: dict[NodeId, str]


class MetricsHistory:
    """This node's metrics history, and the client for that of other nodes."""

    def __init__(self, data_dir: Path, network: PeerNetwork) -> None:
        self._data_dir = data_dir
        self._network = network
        self._database = HistoryDatabase(data_dir / HISTORY_FILE)
        self._thread = ThreadPoolExecutor(1, "history")
        # Submit a no-op to start the thread now. Starting it on first use would block the running event loop.
        self._thread.submit(int)
        self._pending_reads: set[asyncio.Future[dict[int, Point]]] = set()
        self._previous_reading = Reading()
        self._last_write_error = ""
        self.counters = {"samples": 0, "samples_skipped": 0, "writes_failed": 0}
        self._usage = HostUsage()
        self._usage_at = 0.0
        network.serve(HISTORY_RPC, self._handle_request)
        network.serve(HOST_USAGE_RPC, self._get_usage)

    def close(self) -> None:
        """Let the database's thread end after its current call."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def run(self, read_workloads: Callable[[], Awaitable[Reading]]) -> None:
        """Take a sample at each multiple of `SAMPLE_S`, until cancelled."""
        due_at = None  # the first reading is only a baseline
        while True:
            with log_and_suppress_errors("history_not_sampled"):
                await self.record(await read_workloads(), due_at)
            now = time.time()
            # Find the next multiple of `SAMPLE_S`. The margin keeps an early wake-up from taking a sample twice.
            due_at = (int(now + SAMPLE_DELAY_S_MAX) // SAMPLE_S + 1) * SAMPLE_S
            await asyncio.sleep(due_at - now)

    async def record(self, workloads: Reading, due_at: int | None) -> None:
        """Store the sample that ends at the Unix time `due_at`. With None, only take a baseline for the next sample."""
        await asyncio.wrap_future(self._thread.submit(self._record, workloads, due_at))

    async def query(self, nodes: Iterable[NodeId], request: HistoryRequest) -> MergedHistory:
        """Fetch and merge the history of several nodes, waiting at most `CALL_TIMEOUT_S` for them."""
        responses = list[dict[int, Point]]()
        missing = dict[NodeId, str]()

        async def fetch(node: NodeId) -> None:
            try:
                responses.append(await self._network.call(node, HISTORY_RPC, request))
            except SwarmletError as error:
                missing[node] = str(error)

        await asyncio.gather(*map(fetch, nodes))
        return MergedHistory(await run_in_diagnostic_thread(_merge_responses, request.steps, responses), missing)

    async def fetch_host_usage(self, node: NodeId) -> HostUsage:
        """Return the last sample of a node's host, which is empty if the node does not respond."""
        try:
            return await self._network.call(node, HOST_USAGE_RPC, None)
        except SwarmletError:
            return HostUsage()

    async def _get_usage(self, _sender: NodeId, _request: None) -> HostUsage:
        """Return the host's latest usage, or an empty value if it is outdated, as it is while the disk hangs."""
        is_recent = time.monotonic() - self._usage_at < USAGE_AGE_S_MAX
        return self._usage if is_recent else HostUsage()

    def _record(self, workloads: Reading, due_at: int | None) -> None:
        """Add the host's counters to a reading, compute rates since the previous reading, and write them. It blocks."""
        reading = replace(workloads, values={**workloads.values, **read_host(self._data_dir)})
        before, self._previous_reading = self._previous_reading, reading
        sample = compute_sample(before, reading)
        self._usage = describe_host_usage(sample.get(HOST, Point()), self._data_dir)
        self._usage_at = reading.at
        if due_at is None:
            return  # this reading is only the baseline for the next sample
        if abs(time.time() - due_at) > SAMPLE_DELAY_S_MAX:  # the clock was stepped, or the agent was held up
            self.counters["samples_skipped"] += 1
            return
        try:
            self._database.append(due_at - SAMPLE_S, sample)  # a sample is stored under its start time
            self.counters["samples"] += 1
            self._last_write_error = ""
        except HistoryUnavailable as error:
            self.counters["writes_failed"] += 1
            if str(error) != self._last_write_error:
                log.warning("history_not_written", error=str(error))
            self._last_write_error = str(error)

    async def _handle_request(self, _sender: NodeId, request: HistoryRequest) -> dict[int, Point]:
        """Read the requested points for a peer, in the database's thread. Raises `HistoryUnavailable`."""
        if (skew_s := abs(time.time() - request.now)) > CLOCK_SKEW_S_MAX:
            raise HistoryUnavailable(f"its clock differs by {skew_s:.0f} s: check time synchronization")
        if len(self._pending_reads) >= PENDING_READS_MAX:
            raise HistoryUnavailable("too many queries are waiting for its disk: try again later")
        read = asyncio.wrap_future(self._thread.submit(self._read, request))
        self._pending_reads.add(read)
        read.add_done_callback(self._pending_reads.discard)
        # If the caller gives up, the read stays in the thread's queue. The shield keeps it counted as pending.
        return await asyncio.shield(read)

    def _read(self, request: HistoryRequest) -> dict[int, Point]:
        try:
            return self._database.read(request.subject, request.steps)
        except HistoryUnavailable as error:
            log.warning("history_not_read", error=str(error))
            raise


def _merge_responses(steps: range, responses: list[dict[int, Point]]) -> list[Point]:
    merged = defaultdict[int, Point](Point)
    for response in responses:
        for start, point in response.items():
            merged[start].merge(point)
    return [merged[start] for start in steps]
