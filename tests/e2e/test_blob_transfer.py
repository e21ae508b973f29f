"""Blob transfers between real agents in this process: three voters and a worker.

A faulty peer is a real agent whose RPC handler is replaced.
"""

import asyncio
import hashlib
import os
import shutil
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from lab.ports import a_free_address
from swarmlet._util.channel import Channel
from swarmlet.agent.agent import Agent
from swarmlet.cluster.identity.bootstrap import FIRST_TOKEN, bootstrap_cluster
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions
from swarmlet.cluster.transport import RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import (
    BlobUnavailable,
    DigestMismatch,
    DiskFull,
    NotReplicated,
    TransferFailed,
)
from swarmlet.features.images.distribution.calls import COPY, EARLY_COPY, READ, BlobRequest
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.images.distribution.downloads import TRANSFERS_MAX, DownloadAbandoned
from swarmlet.features.images.distribution.placement import rank_fetchers
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.store import CHUNK_BYTES, Upload
from swarmlet.features.nodes.views import find_nodes
from swarmlet.main.agent_process import join_if_needed
from swarmlet.main.features import load_features
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, StackName
from swarmlet.model.images import ImageDescriptor, ImageManifest
from swarmlet.model.objects import Drain, Service
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.node.config import Config
from swarmlet.node.config.cluster_keys import extract_values
from swarmlet.node.config.loader import ConfigFile

pytestmark = pytest.mark.cluster
PUSHED, UPSTREAM = "swarmlet.internal/shop/web", "registry.example/library/web"
VOTERS, WORKER = (0, 1, 2), 3
SIZE_BYTES = 3 * CHUNK_BYTES + 17
DEADLINE_S = 60.0
CONFIG = """
name = "node{index}"
address = "{address}"
data_dir = "{directory}/node{index}"
api.listen = "{api}"
runtime.kind = "process"
scheduling.agent_grace = "3s"
"""


async def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        await asyncio.sleep(0.02)


class Nodes:
    """The cluster, and a stand-in for the upstream registry. The worker always runs."""

    def __init__(self, directory: Path, group: asyncio.TaskGroup) -> None:
        self._directory, self._group = directory, group
        self._configs: list[Config] = []
        self._running: dict[int, tuple[asyncio.Event, asyncio.Task[None]]] = {}
        self.agents: dict[int, Agent] = {}
        self.contents: dict[str, bytes] = {}
        self.published: set[str] = set()
        self.upstream_reads: Counter[str] = Counter()
        self.upstream_cuts = 0

    async def form(self) -> None:
        first, tokens = a_free_address(), list[str]()
        for index in (*VOTERS, WORKER):
            address = a_free_address() if index else first
            text = CONFIG.format(index=index, address=address, api=a_free_address(), directory=self._directory)
            text += f'join = ["{first}"]\njoin_token = "{tokens[index == WORKER]}"\n' if index else ""
            self._configs.append(config := Config.parse(ConfigFile(self._directory / "node.toml", text)))
            if index == 0:
                terms = [FIRST_TOKEN, JoinTokenOptions(NodeRole.NODE, ttl_s=600, uses=1)]
                founder = config.data_dir, config.cluster, "node0"
                tokens += await asyncio.to_thread(bootstrap_cluster, *founder, terms, settings=extract_values(config))
            await self.start(index)
        await until("all vote", lambda: len(self.agents[0].cluster.consensus.raft.membership.voters) == 3)
        await until("all are known", lambda: all(len(agent.cluster.state.nodes) == 4 for agent in self.agents.values()))

    async def start(self, index: int) -> None:
        stop, config = asyncio.Event(), self._configs[index]

        async def run() -> None:
            await join_if_needed(config, stop)
            async with Agent.open(config, None, load_features()) as self.agents[index]:
                self[index].downloads.open_upstream = self._open_upstream
                await self.agents[index].run(stop)

        self.agents.pop(index, None)
        self._running[index] = stop, self._group.create_task(run())
        await until(f"node{index} runs", lambda: index in self.agents)

    async def stop(self, index: int) -> None:
        stop, running = self._running[index]
        stop.set()
        await running

    async def kill(self, index: int) -> None:
        self._running[index][1].cancel()
        await asyncio.wait([self._running[index][1]])

    def __getitem__(self, index: int) -> Distributor:
        return self.agents[index].context.get(ImageServices).distributor

    @property
    def state(self) -> ClusterState:
        return self.agents[WORKER].cluster.state

    def id_of(self, index: int) -> NodeId:
        return self.agents[index].cluster.node_id

    def index_of(self, node: NodeId) -> int:
        return next(index for index in self.agents if self.id_of(index) == node)

    def holders(self, digest: str) -> set[int]:
        stored = self.state.image_blobs.get(digest)
        return {self.index_of(node) for node in stored.value.holders} if stored else set()

    def has_file(self, index: int, digest: str) -> bool:
        return self[index].store.path_of(digest).exists()

    def generate(self) -> str:
        content = os.urandom(SIZE_BYTES)
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.contents[digest] = content
        return digest

    def publish(self) -> str:
        self.published.add(digest := self.generate())
        return digest

    async def push(self) -> tuple[str, int, int]:
        """Push a blob to node0, and return its digest, its other holder and the remaining voter."""
        await self[0].add(PUSHED, self.contents[digest := self.generate()])
        await self.catch_up()
        (second,) = self.holders(digest) - {0}
        return digest, second, 3 - second

    async def submit(self, transaction: Transaction) -> None:
        assert (await self.agents[0].cluster.consensus.submit(transaction)).succeeded
        await self.catch_up()

    async def catch_up(self) -> None:
        await asyncio.gather(*(agent.cluster.consensus.read_barrier(30) for agent in self.agents.values()))

    async def run_on_worker(self, repository: str, layer: str) -> None:
        """Give the worker a task whose image has a layer."""
        digest, blobs = self.generate(), (ImageDescriptor(digest=layer, size_bytes=SIZE_BYTES),)
        manifest = ImageManifest(
            repository=repository, digest=digest, media_type="", size_bytes=1, created_at=time.time(), blobs=blobs
        )
        name, template = f"s{digest[-8:]}", TaskTemplate(image=f"{repository}@{digest}")
        placement = Placement(constraints=(Constraint(attribute="node.id", value=self.id_of(WORKER)),))
        spec = ServiceSpec(name=name, template=template, placement=placement)
        service = Service(id=ServiceId(f"shop/{name}"), stack=StackName("shop"), spec=spec, revision=RevisionHash("1"))
        await self.submit(build_write(manifest, None).merge(build_write(service, None)))
        await until("the task is placed", lambda: self.state.tasks_of(service.id))

    async def check_read(self, index: int, repository: str, digest: str) -> None:
        assert await self[index].read_bytes(repository, digest) == self.contents[digest]

    @asynccontextmanager
    async def first_read_faulty(self, fault: Callable[[int, bytes], AsyncIterator[bytes]]) -> AsyncIterator[None]:
        """Let `fault` serve the first read of a blob from any voter, given that voter and the content."""
        reads: list[int] = []

        def handle(index: int, caller: NodeId, request: BlobRequest) -> AsyncIterator[bytes]:
            reads.append(index)
            if len(reads) == 1:
                return fault(index, self.contents[request.digest])
            return self[index].server.serve_read(caller, request)

        for index in VOTERS:
            self.agents[index].cluster.network.serve(READ, partial(handle, index))
        yield
        assert len(reads) > 1

    async def _open_upstream(self, _repository: str, digest: str, offset: int) -> AsyncGenerator[bytes, None]:
        if digest not in self.published:
            raise SwarmletError("404 Not Found")
        for start in range(offset, SIZE_BYTES, CHUNK_BYTES):
            await asyncio.sleep(0.05)
            self.upstream_reads[digest] += len(chunk := self.contents[digest][start : start + CHUNK_BYTES])
            yield chunk
            if self.upstream_cuts:
                self.upstream_cuts -= 1
                raise SwarmletError("connection reset")


@asynccontextmanager
async def a_cluster(directory: Path) -> AsyncIterator[Nodes]:
    async with asyncio.TaskGroup() as group:
        nodes = Nodes(directory, group)
        await nodes.form()
        yield nodes
        for index in reversed(nodes.agents):
            await nodes.kill(index)


def corrupt(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(2 * CHUNK_BYTES + 5)
        file.write(b"corrupt")


@pytest.mark.full
async def test_transfers_survive_faults(tmp_path: Path) -> None:
    """The cases share one cluster, because forming it takes longer than all of them."""
    async with a_cluster(tmp_path) as nodes:
        await check_a_push_is_on_two_voters(nodes)
        await check_the_second_copy_is_made_during_the_upload(nodes)
        await check_a_discarded_upload_leaves_no_second_copy(nodes)
        await check_an_early_copy_is_not_trusted(nodes)
        await check_a_stalled_source_is_replaced(nodes)
        await check_corruption_on_the_wire_is_not_stored(nodes)
        await check_a_holder_that_lacks_the_blob_is_skipped_and_repaired(nodes)
        await check_a_read_continues_past_corruption_on_disk(nodes)
        await check_full_disks(nodes)
        await check_an_upstream_blob_is_read_once(nodes)
        await check_a_slow_repository_delays_no_other(nodes)
        await check_an_abandoned_download_ends(nodes)
        await check_a_stream_begins_early_and_never_completes_wrong_content(nodes)
        await check_a_worker_reads_only_what_it_uses(nodes)
        await check_an_upstream_manifest_cannot_name_a_private_blob(nodes)
        await check_which_files_are_deleted(nodes)
        await check_a_drain_moves_copies(nodes)
        await check_a_holder_is_killed_in_a_transfer(nodes)


async def check_a_push_is_on_two_voters(nodes: Nodes) -> None:
    digest, second, third = await nodes.push()
    assert {index for index in nodes.agents if nodes.has_file(index, digest)} == {0, second} < {*VOTERS}
    async with aclosing(nodes[third].read(PUSHED, digest, 5, CHUNK_BYTES + 9)) as chunks:
        assert b"".join([chunk async for chunk in chunks]) == nodes.contents[digest][5 : CHUNK_BYTES + 9]


async def start_copied_upload(nodes: Nodes, content: bytes) -> tuple[Upload, int]:
    """Upload all but the end of some content to node0. Return the upload, and the voter that is receiving it too."""

    def find_receivers() -> list[int]:
        return [index for index in (1, 2) if any(upload.size_bytes for upload in nodes[index].store.uploads.values())]

    upload = nodes[0].start_upload(PUSHED)
    await upload.write(content[:-CHUNK_BYTES])
    await until("another voter receives the upload", find_receivers)
    (receiver,) = find_receivers()
    return upload, receiver


async def check_the_second_copy_is_made_during_the_upload(nodes: Nodes) -> None:
    content = nodes.contents[digest := nodes.generate()]
    written_before = sum(nodes[index].store.counters["bytes_written"] for index in nodes.agents)
    upload, receiver = await start_copied_upload(nodes, content)
    await upload.write(content[-CHUNK_BYTES:])

    blob = await nodes[0].finish_upload(upload, digest)

    assert set(blob.holders) == {nodes.id_of(0), nodes.id_of(receiver)}
    assert nodes[receiver].store.path_of(digest).read_bytes() == content
    written_bytes = sum(nodes[index].store.counters["bytes_written"] for index in nodes.agents) - written_before
    assert written_bytes == 2 * SIZE_BYTES, "it was copied twice"


async def check_a_discarded_upload_leaves_no_second_copy(nodes: Nodes) -> None:
    digest = nodes.generate()
    upload, receiver = await start_copied_upload(nodes, nodes.contents[digest])
    blobs_before = await nodes[receiver].store.list_blobs()

    with pytest.raises(DigestMismatch):
        await nodes[0].finish_upload(upload, digest)

    await until("the receiver gives up", lambda: not nodes[receiver].store.uploads)
    assert (await nodes[receiver].store.list_blobs()).keys() == blobs_before.keys()


async def check_an_early_copy_is_not_trusted(nodes: Nodes) -> None:
    async def store_nothing(_caller: NodeId, _request: None, channel: Channel) -> None:
        await channel.accept()
        while await channel.receive():
            pass

    async def fail(_caller: NodeId, _request: None, channel: Channel) -> None:
        await channel.accept()
        await channel.receive()
        raise SwarmletError("failed")

    async def stall(_caller: NodeId, _request: None, channel: Channel) -> None:
        await channel.accept()
        await asyncio.Event().wait()

    for fault in (store_nothing, fail, stall):
        for index in VOTERS:
            nodes.agents[index].cluster.network.serve(EARLY_COPY, fault)
        upload = nodes[0].start_upload(PUSHED)
        await upload.write(nodes.contents[digest := nodes.generate()])
        blob = await asyncio.wait_for(nodes[0].finish_upload(upload, digest), DEADLINE_S)
        assert [nodes.has_file(nodes.index_of(node), digest) for node in blob.holders] == [True, True]


async def check_a_stalled_source_is_replaced(nodes: Nodes) -> None:
    async def stall(_index: int, content: bytes) -> AsyncIterator[bytes]:
        yield content[:1000]
        await asyncio.Event().wait()

    digest, _, third = await nodes.push()
    before = nodes[third].counters["bytes_from_peers"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swarmlet.features.images.distribution.downloads.READ", replace(READ, stall_timeout_s=1.0))
        async with nodes.first_read_faulty(stall):
            await nodes.check_read(third, PUSHED, digest)
    assert nodes[third].counters["bytes_from_peers"] - before == SIZE_BYTES, "it did not resume"


async def check_corruption_on_the_wire_is_not_stored(nodes: Nodes) -> None:
    async def flip(_index: int, content: bytes) -> AsyncIterator[bytes]:
        yield content[:-4] + b"flip"

    async def flip_and_fail(_index: int, _content: bytes) -> AsyncIterator[bytes]:
        yield b"the next source must not be blamed for this"
        raise SwarmletError("failed")

    async def never_end(_index: int, content: bytes) -> AsyncIterator[bytes]:
        while True:
            yield content[1:]

    for fault in (flip, flip_and_fail, never_end):
        digest, _, third = await nodes.push()
        async with nodes.first_read_faulty(fault):
            await nodes.check_read(third, PUSHED, digest)


async def check_a_holder_that_lacks_the_blob_is_skipped_and_repaired(nodes: Nodes) -> None:
    """Like k3s#14617, where pulls hung on peers that announced layers which they did not have."""
    digest, second, third = await nodes.push()
    nodes[0].store.path_of(digest).unlink()
    nodes[second].store.path_of(digest).rename(hidden := nodes[second].store.directory / "hidden")
    with pytest.raises(BlobUnavailable, match="node0: it has no intact copy") as raised:
        await nodes[third].ensure(PUSHED, digest)
    assert "sent nothing" not in str(raised.value)
    await until("both withdraw", lambda: not nodes.holders(digest))
    hidden.rename(nodes[second].store.path_of(digest))
    await nodes.check_read(third, PUSHED, digest)
    await until("it is restored", lambda: len(nodes.holders(digest)) == 2)
    assert all(nodes.has_file(index, digest) for index in nodes.holders(digest))


async def check_a_read_continues_past_corruption_on_disk(nodes: Nodes) -> None:
    digest, _, third = await nodes.push()
    corrupt(nodes[0].store.path_of(digest))
    await nodes.check_read(0, PUSHED, digest)
    assert nodes[0].store.path_of(digest, "quarantine").exists()
    await until("it has two holders", lambda: len(nodes.holders(digest)) == 2)

    digest, second, third = await nodes.push()
    corrupt(nodes[0].store.path_of(digest))
    corrupt(nodes[second].store.path_of(digest))
    with pytest.raises(BlobUnavailable, match="push the image again"):
        await nodes[third].ensure(PUSHED, digest)
    assert len((await nodes[third].add(PUSHED, nodes.contents[digest])).holders) == 2
    await nodes.check_read(0, PUSHED, digest)


async def check_full_disks(nodes: Nodes) -> None:
    pushed, _, third = await nodes.push()
    for index in (1, 2):
        nodes[index].store.min_free_bytes = 1 << 60
    with pytest.raises(DiskFull):
        await nodes[third].ensure(PUSHED, pushed)
    await until("it is reported", lambda: any("is full" in line for line in nodes.agents[third].context.problems()))
    on_worker = await nodes[0].add(PUSHED, b"only the worker has room")
    assert {*on_worker.holders} == {nodes.id_of(0), nodes.id_of(WORKER)}

    nodes[WORKER].store.min_free_bytes = 1 << 60
    with pytest.raises(NotReplicated, match=r"on 2 nodes, but 1 took it .*node1: the disk of .* is full"):
        await nodes[0].add(PUSHED, nodes.contents[digest := nodes.generate()])
    assert digest not in nodes[0].calls.state.image_blobs
    for index in nodes.agents:
        nodes[index].store.min_free_bytes = 0


async def check_an_upstream_blob_is_read_once(nodes: Nodes) -> None:
    digest, nodes.upstream_cuts = nodes.publish(), 2
    await nodes.run_on_worker(UPSTREAM, digest)
    await asyncio.gather(*(nodes.check_read(index, UPSTREAM, digest) for index in [*nodes.agents] * 2))
    assert nodes.upstream_reads[digest] == SIZE_BYTES
    assert nodes[WORKER].counters["bytes_from_upstream"] == 0
    await until("one voter holds it", lambda: len(nodes.holders(digest) & {*VOTERS}) == 1)

    nodes.published.clear()
    nodes[WORKER].store.path_of(digest).unlink()
    await nodes.check_read(WORKER, UPSTREAM, digest)
    missing = nodes.generate()
    errors = await asyncio.gather(*(nodes[index].ensure(UPSTREAM, missing) for index in VOTERS), return_exceptions=True)
    assert all("404 Not Found" in str(error) and "sent nothing" not in str(error) for error in errors), errors


async def check_a_slow_repository_delays_no_other(nodes: Nodes) -> None:
    downloads, stalled, may_end = nodes[0].downloads, list[str](), asyncio.Event()
    open_upstream = downloads.open_upstream

    async def stall(_repository: str, digest: str, _offset: int) -> AsyncGenerator[bytes, None]:
        stalled.append(digest)
        yield b"?"
        await may_end.wait()

    downloads.open_upstream = stall
    digests = [nodes.publish() for _ in range(TRANSFERS_MAX)]
    slow = [downloads.start(f"{UPSTREAM}-of-another-stack", digest, is_fetcher=True)[1] for digest in digests]
    await until("all have stalled", lambda: len(stalled) == TRANSFERS_MAX)
    downloads.open_upstream = open_upstream

    assert await downloads.start(UPSTREAM, digests[0], is_fetcher=True)[1] == SIZE_BYTES, "even of the same digest"
    assert len(stalled) == TRANSFERS_MAX and not any(task.done() for task in slow)
    may_end.set()
    await asyncio.wait(slow)


async def check_an_abandoned_download_ends(nodes: Nodes) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swarmlet.features.images.distribution.downloads.ABANDONED_S", 0.0)

        assert isinstance(
            await nodes[0].downloads.start(UPSTREAM, nodes.publish(), is_fetcher=True)[1], DownloadAbandoned
        )
        await nodes.check_read(0, UPSTREAM, nodes.publish())


async def check_a_stream_begins_early_and_never_completes_wrong_content(nodes: Nodes) -> None:
    has_begun, received = asyncio.Event(), bytearray()

    async def flip(_index: int, content: bytes) -> AsyncIterator[bytes]:
        yield b"flip" + content[4 : 2 * CHUNK_BYTES]
        await asyncio.sleep(0)
        yield content[2 * CHUNK_BYTES : -1]
        await has_begun.wait()
        yield content[-1:]

    async def receive() -> None:
        async with aclosing(nodes[third].stream(PUSHED, digest)) as chunks:
            async for chunk in chunks:
                received.extend(chunk)
                has_begun.set()

    digest, _, third = await nodes.push()
    async with nodes.first_read_faulty(flip):
        with pytest.raises(TransferFailed, match="wrong content"):
            await receive()
    assert 0 < len(received) < SIZE_BYTES

    received.clear()
    await receive()
    assert received == nodes.contents[digest]


async def check_a_worker_reads_only_what_it_uses(nodes: Nodes) -> None:
    (used, _, _), (private, _, _), unused = await nodes.push(), await nodes.push(), nodes.publish()
    await nodes.run_on_worker(PUSHED, used)
    await nodes.check_read(WORKER, PUSHED, used)
    calls = nodes[WORKER].calls
    for method, repository, digest, refusal in [
        (READ, PUSHED, private, "no task of node node3"),
        (READ, "", private, "no task of node node3"),
        (READ, UPSTREAM, unused, "no task of node node3"),
        (READ, "registry.example/any", used, "no task of node node3"),
        (COPY, "", private, "may not call"),
    ]:
        request = calls.build_request(digest, repository=repository, may_fetch=True)
        with pytest.raises(RemoteError, match=refusal):
            await anext(calls.network.stream(nodes.id_of(0), method, request))
    await nodes[0].copy_to(nodes.id_of(WORKER), PUSHED, private)
    assert nodes.has_file(WORKER, private)


async def check_an_upstream_manifest_cannot_name_a_private_blob(nodes: Nodes) -> None:
    digest, _, _ = await nodes.push()
    await nodes.run_on_worker(UPSTREAM, digest)
    for index in (0, WORKER):
        with pytest.raises(BlobUnavailable, match="404"):
            await nodes[index].ensure(UPSTREAM, digest)
    calls = nodes[WORKER].calls
    with pytest.raises(RemoteError, match="no intact copy"):
        await anext(calls.network.stream(nodes.id_of(0), READ, calls.build_request(digest, repository=UPSTREAM)))
    nodes.published.add(digest)
    await nodes.check_read(WORKER, UPSTREAM, digest)


async def check_which_files_are_deleted(nodes: Nodes) -> None:
    (collected, _, _), (pushed_again, _, _), (cached, _, third) = [await nodes.push() for _ in range(3)]
    unknown, sweep = (
        await nodes[0].store.put(b"from before a restore"),
        nodes.agents[0].context.get(ImageServices).maintenance.sweep,
    )
    await sweep()
    await nodes[0].copy_to(nodes.id_of(0), "", pushed_again)  # the first step of a commit
    for digest in (collected, pushed_again):
        await nodes.submit(nodes.state.image_blobs[digest].build_delete())
    await until("the collected file is deleted", lambda: not nodes.has_file(0, collected))

    await nodes[third].ensure(PUSHED, cached)
    for index in (0, third):
        os.utime(nodes[index].store.path_of(cached), (0, 0))
        await nodes.agents[index].context.get(ImageServices).maintenance.sweep()
    assert not nodes.has_file(third, cached)
    assert all(nodes.has_file(0, digest) for digest in (cached, pushed_again, unknown))
    await sweep(unrecorded_grace_s=0)
    assert not nodes.has_file(0, unknown)


async def check_a_drain_moves_copies(nodes: Nodes) -> None:
    def count_moving() -> int:
        drain = find_nodes(nodes.agents[WORKER].context.take_snapshot(), f"node{second}")[0].drain
        assert drain is not None
        return drain.moving_blobs

    digest, second, third = await nodes.push()
    for index in (third, WORKER):
        nodes[index].store.min_free_bytes = 1 << 60
    drain = Drain(since=time.time())
    await nodes.submit(nodes.state.nodes[nodes.id_of(second)].build_update(cordoned=True, drain=drain))
    assert count_moving() > 0
    assert nodes.holders(digest) == {0, second}
    for index in (third, WORKER):
        nodes[index].store.min_free_bytes = 0
    await until("the node is drained", lambda: count_moving() == 0)
    assert second not in nodes.holders(digest)
    assert sum(nodes.has_file(index, digest) for index in nodes.holders(digest)) == 2
    await nodes.submit(nodes.state.nodes[nodes.id_of(second)].build_update(cordoned=False, drain=None))


async def check_a_holder_is_killed_in_a_transfer(nodes: Nodes) -> None:
    serving = asyncio.Queue[int]()

    async def hang(index: int, content: bytes) -> AsyncIterator[bytes]:
        yield content[:CHUNK_BYTES]
        serving.put_nowait(index)
        await asyncio.Event().wait()

    digest, _, _ = await nodes.push()
    await nodes.run_on_worker(PUSHED, digest)
    async with nodes.first_read_faulty(hang):
        reading = asyncio.create_task(nodes.check_read(WORKER, PUSHED, digest))
        await nodes.kill(victim := await serving.get())
        await reading
    await until("the lost copy is restored", lambda: nodes.holders(digest) == {*VOTERS} - {victim})
    assert all(nodes.has_file(index, digest) for index in nodes.holders(digest))


@pytest.mark.full
async def test_a_replaced_disk_is_refilled_and_pulls_need_no_quorum(tmp_path: Path) -> None:
    async with a_cluster(tmp_path) as nodes:
        digest, second, _ = await nodes.push()
        await nodes.stop(second)
        shutil.rmtree(nodes[second].store.directory)
        await nodes.start(second)
        await until(
            "it is refilled", lambda: sum(nodes.has_file(index, digest) for index in nodes.holders(digest)) == 2
        )

        upstream = nodes.publish()
        await nodes.run_on_worker(UPSTREAM, upstream)
        *first, last = map(nodes.index_of, rank_fetchers(nodes.state, upstream, nodes.state.nodes))
        for index in first:
            await nodes.kill(index)
        await nodes.check_read(WORKER, UPSTREAM, upstream)
        await nodes.check_read(last, UPSTREAM, upstream)
        assert nodes.upstream_reads[upstream] == nodes[last].counters["bytes_from_upstream"] == SIZE_BYTES
