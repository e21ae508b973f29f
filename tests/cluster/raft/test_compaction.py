"""The log stays in proportion to the state that it builds."""

import pytest

from swarmlet.cluster.raft.snapshots import limit_log_bytes
from swarmlet.model.transaction import Put, Transaction
from tests.cluster.in_process_nodes import running_nodes, until

MIB = 1 << 20


@pytest.mark.parametrize(("store_mib", "log_mib"), [(0, 1), (2, 8), (100, 64)])
def test_a_larger_state_is_saved_less_often(store_mib, log_mib) -> None:
    assert limit_log_bytes(store_mib * MIB) == log_mib * MIB


async def test_rewriting_a_small_state_does_not_fill_the_log(tmp_path) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.led()
        for number in range(40):
            await leader.consensus.submit(Transaction((), (Put("kv/a", bytes([number]) * 32_000),)))

        await until(lambda: all(node.consensus.snapshots.taken for node in nodes))
