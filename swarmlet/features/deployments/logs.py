"""The logs of deployments, which every voter keeps in encrypted files, outside Raft.

Only the leader changes a log. It sends each new version, whole, to all voters, and a new leader continues with the
newest version that it finds. A client's lines are acknowledged only after that, so that it can send them again.
"""

import asyncio
import time
import zlib
from base64 import b64decode, b64encode
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import structlog
from pydantic import Field

from swarmlet._util.atomic_file import write_atomically
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.transport import EMPTY, PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.core.log import DeploymentLog, LogEvent, LogLine, list_recorded_events
from swarmlet.features.deployments.endpoints import BuildOutput
from swarmlet.model.deployments import DEPLOYMENTS, Deployment
from swarmlet.model.frozen import FrozenModel, decode, encode
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.observed import Liveness
from swarmlet.workloads.controllers.stacks.deployments import require_deployment
from swarmlet.workloads.encryption import state_keys
from swarmlet.workloads.encryption.templates import ensure_state_key

OPEN_LOGS_MAX = 64
COLLECTION_INTERVAL_S = 600.0

log = structlog.get_logger()


class LogName(FrozenModel):
    """The name of a log's file."""

    name: str = Field(pattern="^[0-9a-f]{32}$")


class StoredLog(LogName):
    """One version of a log. Of two versions, the one of the later term or with more lines is the newer."""

    term: int = 0
    line_count: int = 0
    content: str = Field(default="", repr=False)
    """The compressed and encrypted `DeploymentLog`, in base64. Empty if the node has no version."""

    @property
    def version(self) -> tuple[int, int]:
        """The key by which versions are ordered."""
        return self.term, self.line_count


class LogRequest(FrozenModel):
    """A request to the leader that adds a client's lines to a log, or else reads it."""

    stack: StackName
    number: int
    after: int = 0
    offset: int = 0
    output: tuple[str, ...] | None = Field(default=None, repr=False)
    """The lines of a `BuildOutput`. None reads the lines after `after` instead."""


class LogLines(FrozenModel):
    """The lines that a `LogRequest` has asked for."""

    lines: tuple[LogLine, ...] = Field(default=(), repr=False)


USE_LOG = Rpc("deployments.use_log", LogRequest, LogLines, TrustLevel.VOTER, timeout_s=10.0)
STORE_LOG = Rpc("deployments.store_log", StoredLog, EMPTY, TrustLevel.VOTER, timeout_s=3.0)
LOAD_LOG = Rpc("deployments.load_log", LogName, StoredLog, TrustLevel.VOTER, timeout_s=3.0)


class _OpenLog:
    """A log in the leader's memory."""

    def __init__(self, term: int) -> None:
        self.term = term
        self.content: DeploymentLog | None = None
        """None until it has been loaded."""
        self.stored_line_count = 0
        """The `line_count` of the version that was last loaded from the voters or sent to them."""
        self.changing = asyncio.Lock()
        """Keeps changes in the order of their arrival while the log is being loaded."""
        self.storing = asyncio.Lock()
        """Held while a version is sent to the voters."""

    @property
    def is_in_use(self) -> bool:
        return self.changing.locked() or self.storing.locked()


class DeploymentLogs:
    """This node's copies of the logs and, while it leads, the logs that are being written and read."""

    def __init__(self, agent: AgentContext, network: PeerNetwork, directory: Path) -> None:
        self._agent = agent
        self._network = network
        self._directory = directory
        self._open_logs: OrderedDict[str, _OpenLog] = OrderedDict()
        """By name, the most recently used last."""
        self._disk_lock = asyncio.Lock()
        self.heard_at: dict[str, float] = {}
        """When the client of each build has last sent output to this node, in monotonic time, by the log's name."""
        network.serve(USE_LOG, self._serve_use)
        network.serve(STORE_LOG, self._serve_store)
        network.serve(LOAD_LOG, self._serve_load)

    async def read(self, deployment: Deployment, after: int) -> Sequence[LogLine]:
        """Return the lines with a higher number than `after`. Raises `NoLeader` or `CallFailed`."""
        request = LogRequest(stack=deployment.stack, number=deployment.number, after=after)
        return (await self._call_leader(request)).lines

    async def add_build_output(self, deployment: Deployment, output: BuildOutput) -> None:
        """Add a client's lines, which also shows that it is alive. Raises `NoLeader` or `CallFailed`."""
        lines = tuple(output.lines)
        request = LogRequest(stack=deployment.stack, number=deployment.number, offset=output.offset, output=lines)
        await self._call_leader(request)

    async def add_events(self, deployment: Deployment, events: Iterable[LogEvent]) -> None:
        """Add the leader's own events. A log that cannot be written does not fail its deployment."""
        open_log = self._open(deployment)
        try:
            async with open_log.changing:
                open_log.content = (await self._bring_up_to_date(deployment, open_log)).with_events(events)
            await self._store(deployment, open_log)
        except SwarmletError as error:
            log.warning("deployment_log_not_written", stack=deployment.stack, error=str(error))

    async def collect_garbage(self) -> None:
        """Delete the logs of the deployments that have left the history, until cancelled."""
        while True:
            await asyncio.sleep(COLLECTION_INTERVAL_S)
            state = self._agent.consensus.replica.state
            if state.unreadable:
                continue
            names = {name_log(stored.value) for stored in state.tables[DEPLOYMENTS].objects.values()}
            self.heard_at = {name: at for name, at in self.heard_at.items() if name in names}
            async with self._disk_lock:
                await asyncio.to_thread(_delete_other_files, self._directory, names)

    async def _call_leader(self, request: LogRequest) -> LogLines:
        leader = self._agent.consensus.leader_id
        if leader is None:
            raise NoLeader(0.0, "")
        return await self._network.call(leader, USE_LOG, request)

    async def _serve_use(self, _caller: NodeId, request: LogRequest) -> LogLines:
        """Handle a `LogRequest` on the leader.

        An `output` of None reads the log. Otherwise its lines are appended, and an empty one is a heartbeat.
        """
        consensus = self._agent.consensus
        if not consensus.is_leader:
            raise NoLeader(0.0, "")
        deployment = require_deployment(consensus.replica.state, request.stack, request.number).value
        if request.output is not None:
            self.heard_at[name_log(deployment)] = time.monotonic()

        open_log = self._open(deployment)
        async with open_log.changing:
            content = await self._bring_up_to_date(deployment, open_log)
            if request.output:
                now = self._agent.clocks.now()
                content = await asyncio.to_thread(content.with_build_output, request.offset, request.output, now)
            open_log.content = content
        if request.output is None:
            return LogLines(lines=tuple(line for line in content.lines if line.number > request.after))
        if request.output:
            await self._store(deployment, open_log)
        return LogLines()

    def _open(self, deployment: Deployment) -> _OpenLog:
        """Return a log's entry in the cache. An entry from an earlier Raft term may be outdated, and is replaced."""
        name = name_log(deployment)
        term = self._agent.consensus.raft.term
        open_log = self._open_logs.pop(name, None)
        if open_log is None or open_log.term != term:
            open_log = _OpenLog(term)
        # Evict the least recently used idle logs to make room. Inserting this one again makes it the most recent.
        idle_names = [other for other, candidate in self._open_logs.items() if not candidate.is_in_use]
        for other in idle_names[: max(0, len(self._open_logs) + 1 - OPEN_LOGS_MAX)]:
            del self._open_logs[other]
        self._open_logs[name] = open_log
        return open_log

    async def _bring_up_to_date(self, deployment: Deployment, open_log: _OpenLog) -> DeploymentLog:
        """Return a log's content with the events of its deployment's record. The caller holds `changing`."""
        if open_log.content is None:
            open_log.content = await self._load(name_log(deployment))
            open_log.stored_line_count = open_log.content.line_count
        return open_log.content.with_events(list_recorded_events(deployment))

    async def _load(self, name: str) -> DeploymentLog:
        """Return the newest version of a log that a reachable voter has."""
        versions = [StoredLog(name=name)]  # an empty version, in case no voter has one

        async def fetch(voter: NodeId) -> None:
            with suppress(SwarmletError):
                versions.append(await self._network.call(voter, LOAD_LOG, LogName(name=name)))

        await asyncio.gather(*map(fetch, self._list_reachable_voters()))
        newest = max(versions, key=lambda version: version.version)
        if not newest.content:
            return DeploymentLog()
        state = self._agent.consensus.replica.state
        packed = state_keys.decrypt(state, self._agent.vault, name, b64decode(newest.content))
        return await asyncio.to_thread(lambda: decode(DeploymentLog, zlib.decompress(packed)))

    async def _store(self, deployment: Deployment, open_log: _OpenLog) -> None:
        """Send a log to the voters, unless a call that was waiting before this one has already sent its lines."""
        agent = self._agent
        name = name_log(deployment)
        async with open_log.storing:
            content = open_log.content
            if content is None or content.line_count == open_log.stored_line_count:
                return
            key = await ensure_state_key(agent.consensus, agent.vault)
            packed = await asyncio.to_thread(lambda: zlib.compress(encode(content), 1))
            encrypted = state_keys.encrypt(agent.consensus.replica.state, agent.vault, key, name, packed)
            text = b64encode(encrypted).decode()
            stored = StoredLog(name=name, term=open_log.term, line_count=content.line_count, content=text)

            async def send(voter: NodeId) -> None:
                try:
                    await self._network.call(voter, STORE_LOG, stored)
                except SwarmletError as error:  # the next version replaces this one anyway
                    log.info("deployment_log_not_stored", node=voter, error=str(error))

            await asyncio.gather(*map(send, self._list_reachable_voters()))
            open_log.stored_line_count = content.line_count

    def _list_reachable_voters(self) -> list[NodeId]:
        snapshot = self._agent.take_snapshot()
        others = snapshot.voters - {self._agent.node_id}
        return [self._agent.node_id, *(node for node in others if snapshot.observed.liveness(node) is Liveness.ALIVE)]

    async def _serve_store(self, _caller: NodeId, stored: StoredLog) -> None:
        async with self._disk_lock:
            await asyncio.to_thread(_write_if_newer, self._directory, stored)

    async def _serve_load(self, _caller: NodeId, request: LogName) -> StoredLog:
        return await asyncio.to_thread(_read_file, self._directory, request.name)


def name_log(deployment: Deployment) -> str:
    """Return the name of a deployment's log. It includes the time, since a stack's name and numbers can be reused."""
    return sha256(f"{deployment.key} {deployment.created_at}".encode()).hexdigest()[:32]


def _read_file(directory: Path, name: str) -> StoredLog:
    try:
        return decode(StoredLog, (directory / name).read_bytes())
    except (FileNotFoundError, ValueError):  # a damaged copy is replaced by the next version
        return StoredLog(name=name)


def _write_if_newer(directory: Path, stored: StoredLog) -> None:
    if stored.version > _read_file(directory, stored.name).version:
        directory.mkdir(mode=0o700, exist_ok=True)
        write_atomically(directory / stored.name, encode(stored))


def _delete_other_files(directory: Path, names: set[str]) -> None:
    # A recent file may belong to a deployment that this node's replica does not have yet.
    # Host clock: it is compared with the times of this host's files.
    written_before = time.time() - COLLECTION_INTERVAL_S
    with suppress(FileNotFoundError):
        for path in directory.iterdir():
            if path.name not in names and path.stat().st_mtime < written_before:
                path.unlink()
