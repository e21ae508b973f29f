"""Which nodes may form a cluster."""

from pathlib import Path

from swarmlet.cluster.raft.core.durable import HardState, RestoredState
from swarmlet.cluster.raft.storage import Lineage
from tests.cluster.drivers_builders import Node


async def test_a_node_whose_log_was_put_aside_waits_to_be_added(tmp_path: Path) -> None:
    """Also the one that formed its cluster: its configuration still says `bootstrap`, and would start another."""
    new, set_aside = (Node(name, tmp_path, {}, snapshot_every=1_000) for name in "ab")
    set_aside.storage.initialize(RestoredState(HardState(4, None), None, ()), Lineage("log", 3, "r"))

    assert new.consensus.is_blank
    assert not set_aside.consensus.is_blank and not set_aside.consensus.formed

    await new.consensus.bootstrap()
    assert new.consensus.formed and not new.consensus.is_blank
    for each in (new, set_aside):
        each.storage.close()
