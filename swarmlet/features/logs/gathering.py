"""Merge the archives of all nodes into one stream, which can be followed and resumed. Every reader of logs uses it.

The stream proceeds in rounds. In each, every node scans its archive from the reader's position to the present, and the
replies are merged by time. Following is nothing but more rounds, so it needs no knowledge of restarts, replaced tasks
or rotations. A node that fails keeps its position, and continues there in a later round.
"""

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing
from typing import NamedTuple

from msgspec import DecodeError, Struct, msgpack
from msgspec.structs import replace

from swarmlet.api.queries import InvalidQuery
from swarmlet.api.schema.services import GAP
from swarmlet.cluster.transport import PeerTimeout, PeerUnavailable
from swarmlet.errors import SwarmletError
from swarmlet.features.logs.archive import RETENTION_S, Source
from swarmlet.features.logs.lines import Line, LineMerger, Selection, split_into_pages
from swarmlet.features.logs.scan import Page, Position
from swarmlet.model.ids import NodeId, StackName, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.state import ClusterState

ROUND_PAUSE_S = 0.25
SUSPECT_TIMEOUT_S = 3.0
"""How long a node that seems to be down may take to send its first page."""
NO_LINES_S_MAX = 300.0
"""How long a node may scan without finding a line. The merge waits for it, so it holds up all other nodes."""
NOTICE_CHARS_MAX = 500
NOTICES_MAX = 1000
"""How many notices of nodes fit in one chunk, and how many a stream remembers so as not to repeat them."""
NO_TASK = Source("", "", "", 0)
"""The source of a notice."""

_Replica = tuple[str, int | str]


class ScanRequest(Struct, frozen=True):
    """A voter's request for a node's lines."""

    selection: Selection
    position: Position
    backlog_wait_s: float
    """How long the node may wait for lines that were written before the request, but are not archived yet."""
    is_following: bool


class Cursor(Struct, frozen=True, array_like=True):
    """A reader's position in the archives of all nodes."""

    began_at: float
    positions: dict[NodeId, Position]

    def encode(self) -> str:
        """Return the text with which a client resumes a stream."""
        return urlsafe_b64encode(msgpack.encode(self)).decode()

    @classmethod
    def decode(cls, text: str) -> "Cursor":
        """Parse the result of `encode`. Raises `InvalidQuery`."""
        try:
            return msgpack.decode(urlsafe_b64decode(text), type=cls)
        except (DecodeError, ValueError):
            raise InvalidQuery("cursor is malformed; expected the cursor of an earlier chunk") from None


class Chunk(NamedTuple):
    """The next lines of a stream, and the position after them."""

    lines: list[Line]
    cursor: Cursor
    node_names: Mapping[str, str]
    unreached: list[NodeId]
    """The nodes whose lines are missing from this round so far."""


class ClusterAccess(NamedTuple):
    """What a stream needs from the agent."""

    state: Callable[[], ClusterState]
    now: Callable[[], float]
    is_alive: Callable[[NodeId], bool]
    scan: Callable[[NodeId, ScanRequest], AsyncGenerator[Page, None]]


def list_task_nodes(state: ClusterState, selection: Selection) -> set[NodeId]:
    """Return the nodes that have a selected task now."""
    return {task.node for task in _find_selected_tasks(state, selection)}


class LogStream:
    """One reader's stream of the selected lines of all nodes."""

    def __init__(
        self, cluster: ClusterAccess, selection: Selection, tail: int | None, cursor: Cursor | None = None
    ) -> None:
        """Begin with the last `tail` lines of each replica, or else continue after `cursor`."""
        self._cluster = cluster
        self._selection = selection
        state = cluster.state()
        self._node_names: dict[str, str] = {}
        self._notices: list[Line] = []
        """The notices that the next chunk will carry."""
        self._stated_notices = set[tuple[str, str]]()
        self._unreached = set[NodeId]()

        # If only existing tasks of the stack are named, other nodes and earlier times cannot have their lines.
        task_ids = [TaskId(name) for name in ([selection.task] if selection.task else selection.names)]
        tasks = [state.tasks[task_id].value for task_id in task_ids if task_id in state.tasks]
        tasks = [task for task in tasks if stack_of(task.service) == selection.stack]
        self._has_fixed_tasks = bool(tasks) and len(tasks) == len(task_ids)
        self._tasks_created_at = min(task.created_at for task in tasks) if self._has_fixed_tasks else 0.0
        self._first_nodes = {task.node for task in tasks} if self._has_fixed_tasks else set(state.nodes)

        if cursor is None:
            cursor = Cursor(cluster.now(), {node: Position(tail=tail) for node in sorted(self._first_nodes)})
            self._tail = tail
            self._note_removed_nodes(state)
            self._note_unknown_deployment(state)
            self._note_services_without_logs(state)
        else:
            self._tail = None
        self._began_at = cursor.began_at
        self._positions = dict(cursor.positions)
        self._tail_counts = Counter[_Replica]()
        """How many lines of each replica are still to come in the first round."""
        # Such a node was removed, or this agent has just started and does not know it yet.
        for node in sorted(self._positions.keys() - state.nodes.keys() - self._first_nodes):
            self._note_failure(node, None)

    async def read(self, backlog_wait_s: float, is_following: bool) -> AsyncGenerator[Chunk, None]:
        """Yield the lines written so far, and then, if `is_following`, new lines without end.

        Each round ends with a chunk without lines of tasks.
        """
        # An interrupted scan ends at the block that was the last then, so it takes a round of its own.
        interrupted_nodes = {node for node, position in self._positions.items() if position.last_id is not None}
        interrupted_nodes -= self._unreached
        if interrupted_nodes:
            async with aclosing(self._read_round(interrupted_nodes, 0.0, is_following=True)) as chunks:
                async for chunk in chunks:
                    yield chunk

        nodes = self._first_nodes
        followed_nodes = list_task_nodes(self._cluster.state(), self._selection)
        while True:
            async with aclosing(self._read_round(nodes, backlog_wait_s, is_following)) as chunks:
                async for chunk in chunks:
                    yield chunk
            if not is_following:
                return
            self._tail = None
            backlog_wait_s = 0.0  # the next round brings those lines, and other tasks need not wait for them
            await asyncio.sleep(ROUND_PAUSE_S)

            # A node stays among those that are asked, because a task's last lines may come after its deletion.
            state = self._cluster.state()
            followed_nodes |= list_task_nodes(state, self._selection) | self._unreached
            nodes = set()
            for node in followed_nodes & state.nodes.keys():
                if self._cluster.is_alive(node):
                    nodes.add(node)
                else:
                    self._note_failure(node, None)  # asking it would delay the lines of all others

    async def _read_round(
        self, nodes: set[NodeId], backlog_wait_s: float, is_following: bool
    ) -> AsyncGenerator[Chunk, None]:
        """Yield the lines that some nodes have archived since their positions."""
        self._node_names |= {node: stored.value.name for node, stored in self._cluster.state().nodes.items()}
        async with AsyncExitStack() as scans:
            inputs = {}
            for node in sorted(nodes):
                request = ScanRequest(
                    self._selection, self._positions.setdefault(node, Position()), backlog_wait_s, is_following
                )
                inputs[node] = await scans.enter_async_context(aclosing(self._read_node(node, request)))

            merger = LineMerger(inputs)
            while not merger.is_done:
                empty_nodes = merger.list_empty_inputs()
                async with asyncio.TaskGroup() as group:
                    reads = [group.create_task(_read_next(inputs[node])) for node in empty_nodes]
                for node, read in zip(empty_nodes, reads, strict=True):
                    merger.add(node, read.result())
                for lines in split_into_pages(merger.pop()):
                    yield self._make_chunk(lines)
        yield self._make_chunk([])

    async def _read_node(self, node: NodeId, request: ScanRequest) -> AsyncGenerator[list[Line], None]:
        """Yield a node's lines. The merge asks for more only when it has sent them all, so the end is a position."""
        try:
            async with aclosing(self._cluster.scan(node, request)) as pages:
                async with asyncio.timeout(None if self._cluster.is_alive(node) else SUSPECT_TIMEOUT_S):
                    page = await anext(pages, None)
                while page is not None:
                    self._note_page(node, page)
                    if page.lines:
                        yield [Line(line.at, line.source, line.stream, line.text, node) for line in page.lines]
                    page = await self._wait_for_lines(node, pages)
        except (SwarmletError, TimeoutError) as error:
            self._note_failure(node, error)
            return

        if (last_id := self._positions[node].last_id) is not None:
            self._positions[node] = Position(after_id=last_id)
        if node in self._unreached:
            self._unreached.remove(node)
            self._add_notice(f"{self._node_names[node]} responds again, and its lines continue")

    async def _wait_for_lines(self, node: NodeId, pages: AsyncGenerator[Page, None]) -> Page | None:
        """Return a node's next page with lines, or None at its end. Raises `TimeoutError`."""
        async with asyncio.timeout(NO_LINES_S_MAX):
            async for page in pages:
                if page.lines:
                    return page
                self._note_page(node, page)
        return None

    def _note_page(self, node: NodeId, page: Page) -> None:
        """Record what a page says besides its lines."""
        if page.last_id is not None and self._positions[node].last_id is None:
            self._positions[node] = replace(self._positions[node], last_id=page.last_id)
            for source, count in page.tail_counts:
                self._tail_counts[_identify_replica(source, node)] += count
        for notice in page.notices:
            # A notice without a task is about deleted blocks, of which younger tasks had none.
            if notice.at >= self._tasks_created_at or notice.source.task:
                self._add_notice_once(node, notice.text[:NOTICE_CHARS_MAX])

    def _note_failure(self, node: NodeId, error: Exception | None) -> None:
        """State that a node's lines are missing, unless that is known already. `error` is None if it is down."""
        position = self._positions.setdefault(node, Position())
        if position.tail is not None and position.last_id is None:
            # Applying `tail` when the node returns would drop lines that it has written meanwhile.
            self._positions[node] = Position(since=self._began_at)
        if node in self._unreached:
            return
        self._unreached.add(node)
        name = self._node_names.get(node, node)
        if error is None or isinstance(error, PeerUnavailable | PeerTimeout | TimeoutError):
            self._add_notice(f"{name} did not respond, so its lines are missing")
        else:
            self._add_notice(f"the lines of {name} are missing: {error}")

    def _note_removed_nodes(self, state: ClusterState) -> None:
        """State which nodes have taken their archives with them in the selected period."""
        if self._has_fixed_tasks:
            return
        since = max(self._selection.since, self._cluster.now() - RETENTION_S)
        names = sorted(stored.value.name for stored in state.identities.values() if stored.value.removed_at > since)
        if len(names) == 1:
            self._add_notice(f"{names[0]} was removed from the cluster, with any lines that it had")
        elif names:
            self._add_notice(f"{len(names)} nodes were removed from the cluster, with any lines: {', '.join(names)}")

    def _note_unknown_deployment(self, state: ClusterState) -> None:
        """State that the selected deployment is not in the stack's history, since its number may be a mistake."""
        stack = self._selection.stack
        revision = self._selection.revision
        history = state.deployments.get(StackName(stack))
        # The lines of a removed stack, and those of old deployments, outlast their history.
        if revision is not None and history and revision > max(history):
            self._add_notice(f"the history of {stack} has no deployment {revision}: see 'swarmlet history {stack}'")

    def _note_services_without_logs(self, state: ClusterState) -> None:
        tasks = _find_selected_tasks(state, self._selection)
        for service in sorted({task.service for task in tasks if task.template.options.logging.driver == "none"}):
            self._add_notice(f"{service} keeps no log, because its logging driver is none")

    def _add_notice_once(self, node: NodeId, text: str) -> None:
        if len(self._stated_notices) == NOTICES_MAX:
            self._stated_notices.clear()
        if (node, text) not in self._stated_notices and len(self._notices) < NOTICES_MAX:
            self._stated_notices.add((node, text))
            self._add_notice(f"{self._node_names.get(node, node)}: {text}")

    def _add_notice(self, text: str) -> None:
        self._notices.append(Line(self._cluster.now(), NO_TASK, GAP, text[:NOTICE_CHARS_MAX]))

    def _make_chunk(self, lines: list[Line]) -> Chunk:
        """Advance the positions over merged lines, and return them with the waiting notices."""
        for node_id, count in Counter(line.node for line in lines).items():
            position = self._positions[NodeId(node_id)]
            self._positions[NodeId(node_id)] = replace(position, sent_count=position.sent_count + count)
        if self._tail is not None:
            lines = self._apply_tail(lines, self._tail)
        notices = self._notices
        self._notices = []
        cursor = Cursor(self._began_at, dict(self._positions))
        return Chunk(notices + lines, cursor, self._node_names, sorted(self._unreached))

    def _apply_tail(self, lines: list[Line], tail: int) -> list[Line]:
        """Drop the surplus lines of replicas that have moved: each of their nodes has sent up to `tail` lines."""
        tail_lines = []
        for line in lines:
            replica = _identify_replica(line.source, line.node)
            if self._tail_counts[replica] <= tail:
                tail_lines.append(line)
            elif line.stream != GAP:
                self._tail_counts[replica] -= 1
        return tail_lines


def _find_selected_tasks(state: ClusterState, selection: Selection) -> Iterator[Task]:
    prefix = f"{selection.stack}."
    for stored in state.tasks.values():
        task = stored.value
        if not task.service.startswith(prefix):
            continue
        if selection.has_task(Source(selection.stack, task.service, task.id, task.slot)):
            yield task


def _identify_replica(source: Source, node: str) -> _Replica:
    # A task of a global service has no slot, so its node identifies the replica.
    return source.service, source.slot or node


async def _read_next(pages: AsyncGenerator[list[Line], None]) -> list[Line] | None:
    return await anext(pages, None)
