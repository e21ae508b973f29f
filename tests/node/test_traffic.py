"""A node's record of a stack's traffic is complete, or says that it is not."""

from typing import Any

import pytest

from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.model.traffic import TrafficReport
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import ContainerId, PeerLog, TrafficUnknown
from swarmlet.node.traffic import NOT_WATCHING, TrafficWatches

SHOP = StackName("shop")
APP = ServiceId("shop.app")


class Log:
    def __init__(self, namespace: int) -> None:
        self.namespace = namespace
        self.peers = set[str]()
        self.is_open = True

    async def begin(self) -> None:
        self.peers.clear()

    async def read(self) -> set[str]:
        return self.peers

    async def close(self, *, ends_record: bool) -> None:
        self.is_open = False


class Node:
    """The watches of a node, with a runtime that gives each run a namespace."""

    def __init__(self) -> None:
        table = LocalTaskTable()
        table.mark_listed()
        runtime: Any = self
        self.watches = TrafficWatches(table, runtime)
        self.logs: list[Log] = []
        self.can_record = True

    async def open_peer_log(self, _container: ContainerId) -> PeerLog:
        if not self.can_record:
            raise TrafficUnknown("nft is missing")
        self.logs.append(Log(len(self.logs)))
        return self.logs[-1]

    async def start(self, task: Task, address: str) -> None:
        with self.watches.starting(task):
            await self.watches.before_program(task, ContainerId("c"), address)

    async def report(self) -> TrafficReport:
        return await self.watches.report(SHOP, "2")


def a_task(service: str = APP, *mounts: Mount) -> Task:
    template = TaskTemplate(image="app", mounts=mounts)
    fields = {"service": service, "slot": 1, "revision": template.revision(), "template": template, "created_at": 0}
    return Task.model_validate({"id": TaskId("a" * 12), "node": NodeId("n1"), **fields})


@pytest.fixture
async def node() -> Node:
    node = Node()
    await node.watches.begin(SHOP, "2", ())
    return node


async def test_report_covers_the_runs_that_have_ended(node: Node) -> None:
    await node.start(a_task(), "10.0.0.2")
    node.logs[0].peers.add("192.0.2.1")
    await node.start(a_task(), "10.0.0.3")

    assert await node.report() == TrafficReport(peers={APP: ["192.0.2.1"]}, own_addresses=["10.0.0.2", "10.0.0.3"])


async def test_address_that_another_stack_has_had_is_not_the_stack_s_own(node: Node) -> None:
    await node.start(a_task(), "10.0.0.2")
    await node.start(a_task("edge.proxy"), "10.0.0.2")

    assert (await node.report()).own_addresses == []


async def test_start_is_a_gap_only_once_it_has_ended_without_a_record(node: Node) -> None:
    await node.start(a_task(), "10.0.0.2")

    with node.watches.starting(a_task()):
        assert not (await node.report()).gap

    assert "shop.app was not recorded" in (await node.report()).gap


async def test_task_starts_although_it_cannot_be_recorded(node: Node) -> None:
    node.can_record = False

    await node.start(a_task(), "10.0.0.2")

    assert "nft is missing" in (await node.report()).gap


@pytest.mark.parametrize(("source", "is_channel"), [(__file__, False), ("/run", True), ("/dev/null", True)])
async def test_read_only_host_path_is_a_gap_unless_it_is_a_plain_file(
    node: Node, source: str, is_channel: bool
) -> None:
    await node.start(a_task(APP, Mount(kind=MountKind.BIND, source=source, target="/host", read_only=True)), "10.0.0.2")

    assert bool((await node.report()).gap) == is_channel


async def test_session_counts_even_if_it_began_before_the_watch() -> None:
    node = Node()
    with node.watches.session(SHOP):
        await node.watches.begin(SHOP, "2", ())

    assert (await node.report()).has_had_session


async def test_ended_watch_releases_its_namespaces_and_knows_nothing(node: Node) -> None:
    await node.start(a_task(), "10.0.0.2")

    await node.watches.end(SHOP)

    assert not node.logs[0].is_open and (await node.report()).gap == NOT_WATCHING
