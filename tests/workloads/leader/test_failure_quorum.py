"""On real nodes, voters send their failure reports to the leader."""

from pathlib import Path

import pytest

from lab.rpcs import raw_notification
from swarmlet.cluster.transport.id_lists import IdList
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NodeStatus
from swarmlet.workloads.controllers.nodes import failure_detection
from swarmlet.workloads.leader import failure_quorum
from swarmlet.workloads.leader.failure_quorum import FAILURE_REPORT
from tests.cluster.in_process_nodes import running_nodes, until

X = NodeId("x" * 16)


async def test_leader_confirms_a_failure_reported_by_a_majority_of_voters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Voters send their own reports, which would overwrite any that the test sent in their name.
    verdicts: dict[NodeId, frozenset[NodeId]] = {}
    monkeypatch.setattr(failure_detection, "locally_failed_nodes", lambda node, *_: verdicts.get(node, frozenset()))
    monkeypatch.setattr(failure_quorum, "REPEAT_S", 0.05)
    async with running_nodes(tmp_path, 4) as nodes:
        leader = await nodes.led()
        voters = leader.consensus.raft.membership.voters
        followers = [node for node in nodes if node is not leader and node.id in voters]
        learner = next(node for node in nodes if node.id not in voters)

        def has_reported(voter: NodeId, failed_nodes: set[NodeId]) -> bool:
            report = leader.failure_quorum._reports.get(voter)
            return report is not None and report.failed_nodes == failed_nodes

        assert learner.network.notify(leader.id, FAILURE_REPORT, IdList([X]))  # a learner sends none by itself
        verdicts[followers[0].id] = frozenset({X})
        await until(lambda: has_reported(followers[0].id, {X}))
        assert leader.failure_quorum.confirmed_failures() == set(), "a learner and one of three voters"

        verdicts[followers[1].id] = frozenset({X})
        await until(lambda: leader.failure_quorum.confirmed_failures() == {X})
        assert learner.id not in leader.failure_quorum._reports

        del verdicts[followers[1].id]
        await until(lambda: has_reported(followers[1].id, set()))
        assert leader.failure_quorum.confirmed_failures() == set()

        assert followers[1].network.notify(leader.id, raw_notification(FAILURE_REPORT.name), b"\xc1")
        await until(lambda: leader.network.counters.notifies_failed == 1)


async def test_failed_node_is_marked_down_but_an_isolated_leader_marks_none_down(
    tmp_path: Path,
) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.led()
        first, second = (node for node in nodes if node is not leader)

        def status(id_: NodeId) -> NodeStatus | None:
            found = leader.consensus.replica.state.nodes.get(id_)
            return found.value.status if found else None

        await until(lambda: {status(node.id) for node in nodes} == {NodeStatus.UP})
        await nodes.stop(nodes.name_of(first))
        await until(lambda: status(first.id) is NodeStatus.DOWN)
        assert leader.failure_quorum.problems() == []

        await nodes.stop(nodes.name_of(second))
        await until(lambda: leader.consensus.leader_id is None)
        assert second.id not in leader.failure_quorum.confirmed_failures()
        assert status(second.id) is NodeStatus.UP
