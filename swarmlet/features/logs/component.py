"""This node's log archive and its shipping, and the reading of all nodes' archives.

Host clock: the runtime stamps log lines with it.
"""

import asyncio
import re
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from math import inf

from typing_extensions import override

from swarmlet._util.linear_regex import LineFinder
from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.queries import InvalidQuery
from swarmlet.api.schema.services import GAP
from swarmlet.cluster.transport import Rpc, StreamRpc, TrustLevel
from swarmlet.features.logs.archive import ArchiveFailed, LogArchive
from swarmlet.features.logs.collector import LaggingTask, LogCollector
from swarmlet.features.logs.endpoints import LogChunk, LogFilter, LogSearchQuery, LogSearchReply, LogStreamQuery
from swarmlet.features.logs.gathering import ClusterAccess, Cursor, LogStream, ScanRequest, list_task_nodes
from swarmlet.features.logs.lines import Line, Selection
from swarmlet.features.logs.replies import build_chunk_view, collect_reply
from swarmlet.features.logs.scan import ArchiveScan, Page
from swarmlet.features.logs.shipping import LogShipper
from swarmlet.features.secrets.calls import CALL_TIMEOUT_S, KeyRequest, KeysRefused
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, SecretKind, SecretValue, secret_id
from swarmlet.node.config import Config
from swarmlet.node.runtime.interface import Runtime

BACKLOG_WAIT_S = 60.0
"""How long a stream waits for the archiving of lines that were written before it began, while that advances."""
SCANS_MAX = 2
"""How many scans take a step on this node at once."""
_HEADER = re.compile(r"([\w-]+): *([ -~]+)", re.ASCII)

SCAN = StreamRpc("logs.scan", ScanRequest, Page, TrustLevel.VOTER, stall_timeout_s=15.0)
SINK_HEADERS = Rpc("logs.sink_headers", KeyRequest[str], dict[str, str], TrustLevel.MEMBER, CALL_TIMEOUT_S)


class LogsComponent(AgentComponent):
    """Archives and ships the logs of this node's tasks, and reads those of the cluster."""

    def __init__(self, agent: AgentContext) -> None:
        self._cluster = cluster = agent.get(ClusterComponent)
        secrets = agent.get(SecretsComponent)
        self._voters = secrets.voter_calls
        self._archive = LogArchive(cluster.data.path / "task-logs")
        self.collector = LogCollector(
            self._archive, agent.get(Runtime), lambda: cluster.state, secrets.delivery.plaintext_secrets
        )
        self.shipper = LogShipper(self._archive, agent.outbound, cluster.config.name, self._get_headers)
        self._scans = asyncio.Semaphore(SCANS_MAX)
        self._access = ClusterAccess(
            state=lambda: cluster.state,
            now=cluster.clocks.now,
            is_alive=self._is_alive,
            scan=lambda node, request: cluster.network.stream(node, SCAN, request),
        )
        self._secret = ""
        """The name of the secret that holds the HTTP headers for the log sink, or ""."""
        self._headers: tuple[SecretValue, dict[str, str]] | None = None
        """The cached sink headers from a voter, with the version of the secret that they came from."""
        cluster.network.serve(SCAN, self._scan_here)
        self._voters.serve(SINK_HEADERS, lambda _node, _name: self._decrypt_headers())

    async def stream(self, stack: str, query: LogStreamQuery) -> AsyncGenerator[LogChunk, None]:
        """Return a stream of a stack's logs. Only a voter may ask other nodes, and the caller checks permissions.

        Raises:
            InvalidQuery: If `grep` or `cursor` is not valid.
        """
        selection = await _build_selection(stack, query, tuple(filter(None, query.only.split(","))), task=None)
        stream = LogStream(self._access, selection, query.tail, Cursor.decode(query.cursor) if query.cursor else None)

        async def read_views() -> AsyncGenerator[LogChunk, None]:
            async with aclosing(stream.read(BACKLOG_WAIT_S, query.follow)) as chunks:
                async for chunk in chunks:
                    needed_nodes = list_task_nodes(self._cluster.state, selection) if chunk.unreached else set()
                    yield build_chunk_view(chunk, needed_nodes)

        return read_views()

    async def search(self, stack: str, query: LogSearchQuery) -> LogSearchReply:
        """Return the first or last lines of the same stream, without waiting for a backlog. Raises `InvalidQuery`."""
        selection = await _build_selection(stack, query, (query.service,) if query.service else (), query.task)
        # One more line shows whether the reply is truncated.
        stream = LogStream(self._access, selection, tail=None if query.from_start else query.tail + 1)
        async with aclosing(stream.read(backlog_wait_s=0.0, is_following=False)) as chunks:
            return await collect_reply(chunks, query)

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        with suppress(ArchiveFailed):  # each write and search reports it
            await asyncio.to_thread(self._archive.load)
        resources.push_async_callback(asyncio.to_thread, self._archive.close)
        resources.push_async_callback(self.collector.close)

    @override
    def configure(self, config: Config) -> None:
        self._archive.size_bytes_max = config.logs.size_max
        self._secret = config.logs.headers_from or ""
        self.shipper.url = config.logs.sink or ""
        self.shipper.configured.notify()

    @override
    def loops(self) -> list[Loop]:
        collector = self.collector
        return [collector.run, collector.report_vanished_containers, partial(self.shipper.run, collector.written)]

    @override
    async def stop(self) -> None:
        # Archive the last lines of all tasks now. After a reboot, the secrets needed to redact them may be gone.
        await self.collector.catch_up(lambda _source: True)

    @override
    def problems(self) -> list[str]:
        problems = []
        if self.collector.problem:
            problems.append(self.collector.problem)
        if self.shipper.failure:
            problems.append(f"task logs can't be delivered to logs.sink: {self.shipper.failure}")
        return problems

    @override
    def counters(self) -> CounterGroups:
        return {"logs": self.collector.counters | self.shipper.counters}

    def _is_alive(self, node: NodeId) -> bool:
        return node == self._cluster.node_id or self._cluster.membership.observed().liveness(node) is Liveness.ALIVE

    async def _scan_here(self, _caller: NodeId, request: ScanRequest) -> AsyncGenerator[Page, None]:
        """Yield the selected lines of this node's archive, after archiving the newest ones."""
        asked_at = time.time()
        deadline = time.monotonic() + request.backlog_wait_s
        while True:
            yield Page()  # tells the voter that this node is at work
            lagging_tasks = await self.collector.catch_up(request.selection.has_task, asked_at)
            if time.monotonic() >= deadline or not any(task.is_advancing for task in lagging_tasks):
                break
        # A follower gets the lines of an advancing task in its next rounds.
        missing_tasks = [task for task in lagging_tasks if not (request.is_following and task.is_advancing)]
        if missing_tasks:
            yield Page(notices=[self._describe_lag(task) for task in missing_tasks])

        pages = ArchiveScan(self._archive, request.selection, request.position).read_pages()
        while True:
            async with self._scans:
                page = await asyncio.to_thread(next, pages, None)
            if page is None:
                return
            yield page

    def _describe_lag(self, task: LaggingTask) -> Line:
        text = f"the newest lines of task {task.source.task} of {task.source.service} are not archived yet"
        if self.collector.problem:
            text += f": {self.collector.problem}"
        return Line(time.time(), task.source, GAP, text)

    async def _get_headers(self) -> dict[str, str]:
        """Return the HTTP headers for the log sink. A node that cannot decrypt their secret asks a voter."""
        if not self._secret:
            return {}
        can_decrypt = self._cluster.vault.is_ready(self._cluster.state)
        if can_decrypt:
            return self._decrypt_headers()
        value = self._find_secret()
        # The cache is a pair of the secret's encrypted value and its headers, and is renewed when that value changes.
        if self._headers is None or self._headers[0] != value:
            self._headers = value, await self._voters.call_any_voter(SINK_HEADERS, self._secret)
        return self._headers[1]

    def _find_secret(self) -> SecretValue:
        """Return the current encrypted value of the secret with the sink's headers. Raises `KeysRefused`."""
        tables = self._cluster.state.tables
        if (secret := tables[SECRETS].objects.get(secret_id(SecretKind.SECRET, self._secret))) is None:
            raise KeysRefused(f"logs.headers_from names no secret: run 'swarmlet secret create {self._secret}'")
        value: SecretValue = tables[SECRET_VALUES].objects[secret.value.current].value
        return value

    def _decrypt_headers(self) -> dict[str, str]:
        """Decrypt the secret with the sink's headers, and parse its `Name: value` lines. Raises `KeysRefused`."""
        text = self._cluster.vault.load_envelope(self._cluster.state, self._find_secret()).decrypt()
        headers = {}
        for line in text.decode(errors="replace").strip().splitlines():
            header = _HEADER.fullmatch(line)
            if header is None:
                raise KeysRefused(f"the secret {self._secret} must hold lines such as 'Authorization: Bearer TOKEN'")
            headers[header[1]] = header[2]
        return headers


async def _build_selection(stack: str, query: LogFilter, names: tuple[str, ...], task: str | None) -> Selection:
    """Return the selection for a query. Raises `InvalidQuery` for a bad pattern, before any node is asked."""
    if query.grep:
        try:
            await asyncio.to_thread(LineFinder, query.grep)
        except ValueError as error:
            raise InvalidQuery(f"grep takes a regular expression in RE2's syntax: {error}") from None
    until = inf if query.until is None else query.until
    return Selection(stack, names, task, query.revision, query.since, until, query.grep)
