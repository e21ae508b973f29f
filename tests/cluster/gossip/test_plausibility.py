"""Validation of gossiped records whose values could harm other nodes. See docs/internals/gossip-security.md."""

import asyncio
from contextlib import suppress
from math import inf, nan
from pathlib import Path

import msgpack
import pytest
import uvloop

from swarmlet.cluster.gossip.memberlist import FAULTS_MAX
from swarmlet.cluster.gossip.record_validation import find_invalid_field
from swarmlet.cluster.transport.sockets import accepts_connections
from swarmlet.model import observed as records
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import Address, is_ip_address
from swarmlet.model.releases.tolerant_decoding import DecodeResult, decode_tolerantly
from tests.cluster.in_process_nodes import running_nodes, until

STATUS = records.TaskStatus(task="t", service="web.app", revision="r", phase=records.Phase.RUNNING, address="10.2.1.5")
FACTS = records.NodeFacts(name="a", version="1", runtime="podman", cpus=2, memory_bytes=1 << 30)
RULES = " }; flush ruleset"


@pytest.mark.parametrize(
    ("record", "field", "value"),
    [
        (STATUS, "address", "10.2.1.5" + RULES),
        (STATUS, "address", "fe80::1%" + RULES),
        (STATUS, "endpoints", (records.Endpoint(target_port=1 << 20, host="10.2.1.5", port=80),)),
        (STATUS, "changed_at", nan),
        (STATUS, "image_digest", "../../other/image:latest"),
        (FACTS, "cpus", -1),
        (FACTS, "cpus", inf),
        (FACTS, "vips", {"10.0.0.1" + RULES: records.FloatingIpStatus()}),
        (records.HostPorts(), "agent", (70_000,)),
        (records.HostPorts(), "bound_addresses", {53: ("nowhere",)}),
        (records.CanaryCounts(window="1"), "requests", -1000),
        (records.NodeUsage(), "metrics", {"t": {"queue": nan}}),
    ],
)
def test_t3_12_an_implausible_field_value_is_detected(record: FrozenModel, field: str, value: object) -> None:
    assert find_invalid_field(record) == ""
    assert find_invalid_field(record.model_copy(update={field: value})) == field


def test_t3_12_decoding_stops_early_on_a_record_with_many_errors() -> None:
    crafted = msgpack.packb({"agent": [None] * 60_000})

    assert decode_tolerantly(records.HostPorts, crafted, faults_max=FAULTS_MAX) == DecodeResult(
        None, "60000 parts are not understood"
    )


async def test_t3_12_a_record_with_an_implausible_value_counts_as_absent(tmp_path: Path) -> None:
    async with running_nodes(tmp_path, count=1) as nodes:
        node = await nodes.led()
        node.membership.publish_task(STATUS.task, STATUS)
        await until(lambda: node.membership.observed().status(node.id, STATUS.task))

        node.membership.publish_task(STATUS.task, STATUS.model_copy(update={"changed_at": 1e300}))

        assert node.membership.observed().status(node.id, STATUS.task) is None
        assert node.membership.undecodable == 1


@pytest.mark.parametrize("zone", ["a..b", "..", ".", "eth0.7", "-", "a" * 15])
def test_t3_12_a_crafted_address_cannot_crash_the_probing_voter(zone: str) -> None:
    if is_ip_address(host := f"::1%{zone}"):
        with suppress(OSError), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(accepts_connections(Address(host, 1), 0.1))
