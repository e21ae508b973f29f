"""This node's log archive and its shipping, and the search of all nodes' archives."""

import asyncio
import re
import time
from contextlib import AsyncExitStack, suppress
from functools import partial

from msgspec import Struct
from msgspec.structs import replace
from typing_extensions import override

from swarmlet._util.linear_regex import LineFinder
from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.queries import InvalidQuery
from swarmlet.cluster.transport import CallFailed, Rpc, TrustLevel
from swarmlet.features.logs.archive import RETENTION_S, ArchiveFailed, LogArchive
from swarmlet.features.logs.collector import LogCollector
from swarmlet.features.logs.endpoints import ArchivedLine, LogSearchQuery, LogSearchReply
from swarmlet.features.logs.search import GAPS_MAX, Findings, is_selected, search_archive
from swarmlet.features.logs.shipping import LogShipper
from swarmlet.features.secrets.calls import CALL_TIMEOUT_S, KeyRequest, KeysRefused
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, SecretKind, SecretValue, secret_id
from swarmlet.node.config import Config
from swarmlet.node.runtime.interface import Runtime

SEARCH_S = 30.0
SEARCHES_MAX = 2
"""How many searches run on this node at once."""
_HEADER = re.compile(r"([\w-]+): *([ -~]+)", re.ASCII)


class _SearchRequest(Struct, frozen=True):
    stack: str
    query: LogSearchQuery


SEARCH = Rpc("logs.search", _SearchRequest, Findings, TrustLevel.VOTER, SEARCH_S + 15)
SINK_HEADERS = Rpc("logs.sink_headers", KeyRequest[str], dict[str, str], TrustLevel.MEMBER, CALL_TIMEOUT_S)


class LogsComponent(AgentComponent):
    """Archives and ships the logs of this node's tasks, and searches those of the cluster."""

    def __init__(self, agent: AgentContext) -> None:
        self._cluster = cluster = agent.get(ClusterComponent)
        secrets = agent.get(SecretsComponent)
        self._voters = secrets.voter_calls
        self._archive = LogArchive(cluster.data.path / "task-logs")
        self.collector = LogCollector(
            self._archive, agent.get(Runtime), lambda: cluster.state, secrets.delivery.plaintext_secrets
        )
        self.shipper = LogShipper(self._archive, agent.outbound, cluster.config.name, self._get_headers)
        self._searches = asyncio.Semaphore(SEARCHES_MAX)
        self._secret = ""
        """The name of the secret that holds the HTTP headers for the log sink, or ""."""
        self._headers: tuple[SecretValue, dict[str, str]] | None = None
        """The cached sink headers from a voter, with the version of the secret that they came from."""
        cluster.network.serve(SEARCH, self._search_here)
        self._voters.serve(SINK_HEADERS, lambda _node, _name: self._decrypt_headers())

    async def search(self, stack: str, query: LogSearchQuery) -> LogSearchReply:
        """Search a stack's logs on all nodes. Only a voter may ask them, and the caller checks permissions.

        Raises:
            InvalidQuery: If `grep` is not a valid pattern.
        """
        try:
            # The pattern is compiled here only to reject a bad one before any node is asked.
            await asyncio.to_thread(LineFinder, query.grep or "")
        except ValueError as error:
            raise InvalidQuery(f"grep takes a regular expression in RE2's syntax: {error}") from None

        cluster = self._cluster
        findings = Findings()
        unreached = list[str]()
        observed = cluster.membership.observed()

        async def ask(node: NodeId, name: str) -> None:
            """Search one node's archive, and merge its reply into the findings."""
            is_alive = node == cluster.node_id or observed.liveness(node) is Liveness.ALIVE
            timeout_s = None if is_alive else 3.0  # a node that seems to be down must not delay the search for long
            try:
                reply = await cluster.network.call(node, SEARCH, _SearchRequest(stack, query), timeout_s)
            except CallFailed:
                unreached.append(name)
                return
            # The reply is cut to its limits, so that one node cannot flood the result.
            findings.matches += [replace(match, node=name) for match in reply.matches[: query.tail]]
            # The limit is doubled to leave room for both kinds of gaps: those in the archive, and lagging tasks.
            findings.gaps += [f"{name}: {gap[:500]}" for gap in reply.gaps[: 2 * GAPS_MAX]]
            findings.is_truncated |= reply.is_truncated
            findings.trim(query)

        await asyncio.gather(*(ask(node, stored.value.name) for node, stored in cluster.state.nodes.items()))

        # A removed node took its lines with it. Report that only if it was removed within the period that the reply
        # covers. That period is shorter than the requested one if `trim` had to drop matches.
        period_start, _period_end = findings.trim(query)
        since = max(period_start, cluster.clocks.now() - RETENTION_S)
        removed = []
        for identity in cluster.state.identities.values():
            if identity.value.removed_at > since:
                removed.append(identity.value.name)
        gaps = [f"{name} did not respond, so its lines are missing" for name in sorted(unreached)]
        gaps += [f"{name} was removed from the cluster, with any lines that it had" for name in sorted(removed)]

        matches = findings.matches if query.from_start else reversed(findings.matches)
        lines = await asyncio.to_thread(lambda: [ArchivedLine.from_sources(match, match.source) for match in matches])
        return LogSearchReply(
            lines=lines, gaps=gaps + findings.gaps, unreached=unreached, is_truncated=findings.is_truncated
        )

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

    async def _search_here(self, _caller: NodeId, request: _SearchRequest) -> Findings:
        """Search this node's archive, after archiving the newest lines of the selected tasks."""
        stack = request.stack
        query = request.query
        deadline = time.monotonic() + SEARCH_S
        lagging_tasks = await self.collector.catch_up(
            lambda source: source.stack == stack and is_selected(source, query)
        )
        async with self._searches:
            findings = await asyncio.to_thread(search_archive, self._archive, stack, query, deadline)
        gaps = [
            f"the newest lines of task {task.task} of {task.service} are not archived yet" for task in lagging_tasks
        ]
        return replace(findings, gaps=gaps + findings.gaps)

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
