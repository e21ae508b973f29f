"""Aggregating audit records from nodes that may be compromised."""

from pathlib import Path

import msgspec
import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from lab.rpcs import raw_call
from swarmlet.cluster.audit.gathering import FIND, AuditAggregator, MergedAuditRecords
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import AuditPage, AuditQuery, AuditRecord
from swarmlet.cluster.transport import PeerNetwork, TrustLevel
from swarmlet.model.ids import NodeId

NAMES = {NodeId("a" * 16): "voter", NodeId("b" * 16): "stolen"}


def a_page(at: float) -> bytes:
    return msgspec.msgpack.encode(AuditPage([AuditRecord(1, at, "voter", "ada", "DELETE", "shop", "done")], 1))


async def gathered_with(answer: bytes, directory: Path) -> MergedAuditRecords:
    async def lie(_sender: NodeId, _body: bytes) -> bytes:
        return answer

    addresses = {node: a_free_address() for node in NAMES}
    voter, stolen = (
        PeerNetwork(
            node, CA.credentials(node), addresses[node], addresses.get, a_connection_budget(), hooks=TRUSTING_HOOKS
        )
        for node in NAMES
    )
    stolen.serve(raw_call(FIND.name), lie)
    audit = AuditLog(directory, "voter")
    audit.record("eve", "PUT", "shop", "done")
    async with voter, stolen:
        return await AuditAggregator(audit, voter).gather(NAMES, AuditQuery())


def test_t5_6_only_voters_may_query_audit_records() -> None:
    assert FIND.trust is TrustLevel.VOTER


async def test_t5_6_a_node_cannot_attribute_records_to_another_node(tmp_path: Path) -> None:
    gathered = await gathered_with(a_page(1.0), tmp_path)

    assert [(record.node, record.who) for record in gathered.records] == [("stolen", "ada"), ("voter", "eve")]


@pytest.mark.parametrize(
    "answer", [b"\xc1", a_page(float("nan")), b"\x81\xa1x" + b"\x91" * 100_000], ids=["garbage", "no time", "nested"]
)
async def test_t5_6_a_malformed_response_does_not_hide_other_nodes_records(tmp_path: Path, answer: bytes) -> None:
    gathered = await gathered_with(answer, tmp_path)

    assert [record.who for record in gathered.records] == ["eve"]
    assert [NAMES[node] for node in gathered.missing] == ["stolen"]
