"""The Raft driver's guarantees for writes, regardless of message timing."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from swarmlet._util.waiting import AwaitableCounter
from swarmlet.cluster.raft.core.durable import Entry
from swarmlet.cluster.raft.core.events import Role
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.raft.storage.progress import progress_file_path
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import PortClaimLock
from swarmlet.model.transaction import Transaction, put
from tests.cluster.in_process_nodes import put_transaction, retry_until, running_nodes, until
from tests.cluster.raft.storage.storage_builders import copy_as_crashed, load_storage


async def test_entries_persisted_before_a_node_runs_do_not_block_its_writes_as_leader(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.led()
        name = nodes.name_of(nodes.follower())
        await nodes.stop(name)
        await leader.consensus.submit(put_transaction("kv/missed", 1))

        last_index = leader.consensus.raft.last_index
        late = await nodes.start(name, runs_when=lambda node: node.storage.load().entries[-1].index >= last_index)
        await retry_until(
            lambda: (nodes.leader or leader).consensus.transfer_leadership(late.id), lambda: late.consensus.is_leader
        )

        await late.consensus.submit(put_transaction("kv/now", 1))


async def test_waiting_for_local_apply_uses_only_the_remaining_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    granted_s: list[float] = []

    class NeverReached(AwaitableCounter):
        async def wait_until_reached(self, _value: int, timeout_s: float) -> bool:
            granted_s.append(timeout_s)
            return False

    async with running_nodes(tmp_path, count=1) as nodes:
        consensus = (await nodes.led()).consensus
        call = consensus.leader_calls.call

        async def slowly(*arguments: Any) -> bytes:
            answer = await call(*arguments)
            await asyncio.sleep(0.2)
            patch.setattr(consensus.machine, "revision_reached", NeverReached())
            return answer

        with monkeypatch.context() as patch, pytest.raises(NoLeader, match="has not caught up"):
            patch.setattr(consensus.leader_calls, "call", slowly)
            await consensus.submit(put_transaction("kv/slow", 1), timeout_s=10)

    assert max(granted_s) < 9.85


def claim_by(service: str) -> Transaction:
    lock = PortClaimLock(by=ServiceId(service))
    return Transaction((), (put(lock.key, lock),))


async def test_a_restart_without_a_quorum_restores_committed_changes_and_no_others(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.led()
        name = nodes.name_of(leader)
        await leader.consensus.submit(claim_by("shop.committed"))
        followers = [node for node in nodes if node is not leader]
        for follower in followers:
            # It drops the leader's messages.
            follower.consensus.hooks = follower.consensus.hooks._replace(may_lead=lambda *_: False)
        with pytest.raises(NoLeader):
            await leader.consensus.submit(claim_by("shop.uncommitted"), timeout_s=1.0)
        for stopped in list(nodes.by_name):
            await nodes.stop(stopped)
        assert any(b"shop.uncommitted" in entry.data for entry in load_storage(leader.path).entries)

        alone = await nodes.start(name)
        await until(lambda: alone.consensus.raft.role is Role.PRE_CANDIDATE)

        stored = alone.consensus.store.get(PortClaimLock(by=ServiceId("a.b")).key)
        assert stored is not None and b"shop.committed" in stored.value


async def test_a_change_is_recorded_as_committed_before_it_is_applied(tmp_path: Path) -> None:
    async with running_nodes(tmp_path, count=1) as nodes:
        node = await nodes.led()
        apply = node.consensus.machine.apply

        def crash_and_apply(entries: list[Entry]) -> None:
            if any(b"shop.web" in entry.data for entry in entries):
                copy_as_crashed(node.path, tmp_path / "crashed")
            apply(entries)

        node.consensus.machine.apply = crash_and_apply
        await node.consensus.submit(claim_by("shop.web"))

    crashed = tmp_path / "crashed" / node.path.name
    progress_file_path(crashed).unlink()  # a power cut may lose it
    restored = load_storage(crashed)
    assert restored.commit_index >= next(entry.index for entry in restored.entries if b"shop.web" in entry.data)
