"""Behaviour that the gossip driver adds on top of executing the core's effects."""

import asyncio
from pathlib import Path

import pytest

from lab.ports import a_free_address
from swarmlet.cluster.gossip import memberlist
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.observed import Phase, TaskStatus
from tests.cluster.in_process_nodes import Node, running_nodes, until

QUICK, SLOW = TaskId("quick"), TaskId("slow")


def publish(node: Node, task: TaskId, phase: Phase, address: str = "") -> None:
    status = TaskStatus(task=task, service=ServiceId("web.app"), revision="r", phase=phase, address=address)
    node.membership.publish_task(task, status)


def phase_of(node: Node, task: TaskId) -> Phase | None:
    status = node.membership.observed().status(node.id, task)
    return status.phase if status else None


async def test_a_large_cluster_publishes_startup_phases_only_for_slow_tasks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memberlist, "SMALL_CLUSTER_NODES_MAX", 0)
    monkeypatch.setattr(memberlist, "STARTUP_STATUS_DELAY_S", 0.05)
    async with running_nodes(tmp_path, count=1) as nodes:
        node = await nodes.led()

        for task in (QUICK, SLOW):
            publish(node, task, Phase.PULLING)
            publish(node, task, Phase.STARTING)
        publish(node, QUICK, Phase.RUNNING)

        assert (phase_of(node, QUICK), phase_of(node, SLOW)) == (Phase.RUNNING, None)
        await until(lambda: phase_of(node, SLOW) is Phase.STARTING)
        assert phase_of(node, QUICK) is Phase.RUNNING
        publish(node, QUICK, Phase.STARTING)
        assert phase_of(node, QUICK) is Phase.STARTING, "that it serves no more is told at once"

        publish(node, TaskId("addressed"), Phase.STARTING, "10.210.7.2")
        assert phase_of(node, TaskId("addressed")) is Phase.STARTING, "its program waits for this"


async def test_only_one_exchange_per_join_address_is_in_flight(tmp_path: Path) -> None:
    addresses = {NodeId("b" * 16): a_free_address()}
    joiner, busy = (Node(name, tmp_path, addresses, snapshot_every=1_000) for name in "ab")
    requests: list[NodeId] = []

    async def never(sender: NodeId, _body: bytes) -> bytes:
        requests.append(sender)
        return await asyncio.Future()

    busy.network.serve(memberlist.EXCHANGE, never)
    async with busy.network:
        await joiner.start((busy.network.address,))
        try:
            await until(lambda: requests and joiner.membership.counters.exchanges >= 3)
        finally:
            await joiner.stop()
            busy.storage.close()

    assert requests == [joiner.id]
