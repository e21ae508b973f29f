"""The stream of several nodes' archives: merging, tails, following, resuming, and the replies of searches."""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import ExitStack, aclosing, closing
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api.queries import InvalidQuery
from swarmlet.cluster.transport import PeerUnavailable
from swarmlet.features.logs import gathering, lines, scan
from swarmlet.features.logs.archive import Block, LogArchive
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.features.logs.gathering import Chunk, ClusterAccess, Cursor, LogStream, ScanRequest
from swarmlet.features.logs.lines import Selection
from swarmlet.features.logs.replies import REPLY_CHARS_MAX, collect_reply
from swarmlet.features.logs.scan import ArchiveScan, Page, Position
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import Node, NodeStatus
from tests.features.logs.log_builders import NOW, a_block
from tests.network.network_builders import a_state
from tests.node.node_builders import a_task

A, B = NodeId("a"), NodeId("b")


class Nodes:
    """Two nodes with real archives, and a task of `shop.web` on each."""

    def __init__(self, archives: dict[NodeId, LogArchive]) -> None:
        self.archives = archives
        self.pages_left: dict[NodeId, int] = {}
        """After this many more pages, a node is unreachable."""
        self.endless_node: NodeId | None = None
        objects: list[Any] = []
        for node in archives:
            objects.append(Node(id=node, name=f"node-{node}", status=NodeStatus.UP, status_since=NOW))
            fields = {"id": TaskId(f"on-{node}"), "service": ServiceId("shop.web"), "node": node}
            objects.append(a_task().model_copy(update=fields))
        self.state = a_state(*objects)

    def write(self, node: NodeId, *blocks: Block) -> None:
        self.archives[node].write(blocks, {}, NOW)

    def read(
        self, tail: int | None = None, cursor: str = "", is_following: bool = False
    ) -> aclosing[AsyncGenerator[Chunk, None]]:
        access = ClusterAccess(lambda: self.state, lambda: NOW, lambda _node: True, self._scan)
        stream = LogStream(access, Selection("shop"), tail, Cursor.decode(cursor) if cursor else None)
        return aclosing(stream.read(0.0, is_following))

    async def read_texts(self, **options: Any) -> list[str]:
        texts: list[str] = []
        async with self.read(**options) as chunks:
            async for chunk in chunks:
                texts += texts_in(chunk)
        return texts

    async def _scan(self, node: NodeId, request: ScanRequest) -> AsyncGenerator[Page, None]:
        while node == self.endless_node:
            yield Page()
            await asyncio.sleep(0)
        for page in ArchiveScan(self.archives[node], request.selection, request.position).read_pages():
            if self.pages_left.get(node) == 0:
                raise PeerUnavailable(node, "it is down")
            if node in self.pages_left:
                self.pages_left[node] -= 1
            yield page


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setattr(gathering, "ROUND_PAUSE_S", 0.0)
    for module in (lines, scan):
        monkeypatch.setattr(module, "PAGE_LINES_MAX", 2)
    with ExitStack() as stack:
        yield Nodes({node: stack.enter_context(closing(LogArchive(tmp_path / node))) for node in (A, B)})


def texts_in(chunk: Chunk) -> list[str]:
    return [line.text for line in chunk.lines]


async def read_until(chunks: AsyncGenerator[Chunk, None], part: str) -> list[str]:
    texts: list[str] = []
    async with asyncio.timeout(30):
        while not any(part in text for text in texts):
            texts += texts_in(await anext(chunks))
    return texts


async def test_lines_of_all_tasks_and_nodes_are_merged_by_time(nodes: Nodes) -> None:
    nodes.write(A, a_block(["1"], NOW + 1), a_block(["5"], NOW + 5), a_block(["3"], NOW + 3, "shop.db"))
    nodes.write(B, a_block(["2"], NOW + 2, slot=2), a_block(["4"], NOW + 4, slot=2))

    assert await nodes.read_texts() == ["1", "2", "3", "4", "5"]


async def test_tail_counts_a_replica_that_has_moved_once(nodes: Nodes) -> None:
    nodes.write(A, a_block(["1", "2", "3"], NOW, task="old"), a_block(["db"], NOW - 1, "shop.db"))
    nodes.write(B, a_block(["4"], NOW + 1, task="new"))

    assert await nodes.read_texts(tail=2) == ["db", "3", "4"]


@pytest.mark.parametrize("tail", [None, 4])
async def test_a_stream_resumes_exactly_after_any_chunk_although_lines_share_a_time(
    nodes: Nodes, tail: int | None
) -> None:
    nodes.write(A, a_block(["a1", "a2", "a3"]), a_block(["a4", "a5"]))
    nodes.write(B, a_block(["b1", "b2", "b3", "b4", "b5"], slot=2))
    async with nodes.read(tail) as stream:
        chunks = [chunk async for chunk in stream]
    nodes.write(A, a_block(["a6"]))

    texts: list[str] = []
    for chunk in chunks:
        texts += texts_in(chunk)
        resumed = texts + await nodes.read_texts(tail=tail, cursor=chunk.cursor.encode())
        first = 2 if tail else 1
        assert [text for text in resumed if text[0] == "a"] == [f"a{number}" for number in range(first, 7)]
        assert [text for text in resumed if text[0] == "b"] == [f"b{number}" for number in range(first, 6)]


async def test_a_follower_gets_all_new_lines_and_new_tasks_whatever_its_tail(nodes: Nodes) -> None:
    nodes.write(A, a_block(["old", "last"]))
    async with nodes.read(tail=1, is_following=True) as chunks:
        assert await read_until(chunks, "last") == ["last"]

        nodes.write(B, a_block(["1", "2", "3"], NOW - 5, task="new"))

        assert await read_until(chunks, "3") == ["1", "2", "3"]


async def test_a_node_that_fails_within_a_scan_is_stated_once_and_continues_there(nodes: Nodes) -> None:
    nodes.write(A, a_block(["1", "2", "3", "4", "5"]))
    nodes.pages_left[A] = 2
    async with nodes.read(is_following=True) as chunks:
        texts = await read_until(chunks, "did not respond")
        later = await anext(chunks)
        del nodes.pages_left[A]
        texts += texts_in(later) + await read_until(chunks, "responds again")

    assert later.unreached == [A]
    assert [text.split()[-1] for text in texts] == ["1", "2", "missing", "3", "4", "5", "continue"]


async def test_tail_does_not_drop_lines_that_a_node_wrote_while_it_was_unreachable(nodes: Nodes) -> None:
    nodes.write(A, a_block(["old"], NOW - 1))
    nodes.pages_left[A] = 0
    async with nodes.read(tail=1, is_following=True) as chunks:
        await read_until(chunks, "did not respond")
        nodes.write(A, a_block(["1", "2"], NOW + 1))
        del nodes.pages_left[A]

        assert await read_until(chunks, "2") == ["1", "2"]


async def test_a_node_that_never_finds_a_line_does_not_hold_up_the_others_forever(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gathering, "NO_LINES_S_MAX", 0.01)
    nodes.write(B, a_block(["b"]))
    nodes.endless_node = A

    assert await nodes.read_texts() == ["node-a did not respond, so its lines are missing", "b"]


async def test_a_node_of_the_cursor_that_is_unknown_is_stated_and_not_asked(nodes: Nodes) -> None:
    cursor = Cursor(NOW, {NodeId("gone"): Position(last_id=3)})

    assert await nodes.read_texts(cursor=cursor.encode()) == ["gone did not respond, so its lines are missing"]


def test_a_malformed_cursor_is_refused() -> None:
    for text in ("x", "AAAA", "é", Cursor(NOW, {A: Position(last_id=2**63)}).encode()):
        with pytest.raises(InvalidQuery):
            Cursor.decode(text)


@pytest.mark.parametrize("from_start", [True, False])
@pytest.mark.parametrize("tail", [0, 1, 15, 30])
async def test_a_reply_keeps_the_order_of_lines_that_share_a_time(nodes: Nodes, from_start: bool, tail: int) -> None:
    texts = [str(number) for number in range(30)]
    nodes.write(A, *(a_block(texts[at : at + 2], NOW + at // 20) for at in range(0, 30, 2)))

    async with nodes.read() as chunks:
        reply = await collect_reply(chunks, LogSearchQuery(tail=tail, from_start=from_start))

    assert [line.text for line in reply.lines] == (texts[:tail] if from_start else texts[30 - tail :])
    assert reply.is_truncated == (tail < 30)


async def test_a_reply_is_limited_in_size(nodes: Nodes) -> None:
    nodes.write(A, *(a_block(["x" * 60_000] * 8, NOW + number) for number in range(20)))

    async with nodes.read() as chunks:
        reply = await collect_reply(chunks, LogSearchQuery())

    assert reply.is_truncated and sum(len(line.text) for line in reply.lines) <= REPLY_CHARS_MAX


async def test_a_search_that_runs_out_of_time_says_so(nodes: Nodes) -> None:
    async with nodes.read() as chunks:
        assert "incomplete" in (await collect_reply(chunks, LogSearchQuery(), timeout_s=0.0)).gaps[0]
