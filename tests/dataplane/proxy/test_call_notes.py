"""Tests for the data plane's per-task log of DNS lookups and refused connections."""

import asyncio
import time

from dnslib import RCODE, RR, DNSRecord
from msgspec.structs import replace

from lab.ports import a_free_port
from swarmlet.dataplane.proxy.call_log import RECORDS_PER_ADDRESS_MAX, TaskNetworkLog
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS
from tests.network.network_builders import a_backend, a_proxy, a_table, an_endpoint, send_and_receive, until

TASK = "127.0.0.1"


def look_up(notes: TaskNetworkLog, name: str, address: str = "") -> None:
    question = DNSRecord.question(name)
    answer = question.reply()
    if address:
        answer.add_answer(*RR.fromZone(f"{name} A {address}"))
    else:
        answer.header.rcode = RCODE.NXDOMAIN
    notes.record_lookup(TASK, bytes(question.pack()), bytes(answer.pack()))


def test_latest_lookup_per_name_is_recorded_and_garbage_is_ignored() -> None:
    notes = TaskNetworkLog()
    look_up(notes, "db")
    look_up(notes, "DB", "10.0.0.1")
    notes.record_lookup(TASK, b"\xff" * 30, b"")

    (reported,), _ = notes.records_since(TASK, 0)

    assert (reported["name"], reported["outcome"], reported["answers"]) == ("db", "NOERROR", ["10.0.0.1"])


def test_records_are_bounded_and_not_attributed_to_a_later_task() -> None:
    notes = TaskNetworkLog()
    for number in range(100):
        look_up(notes, f"name{number}")
        notes.record_refusal(TASK, "shop.db", number, "not_allowed")

    assert [len(record) for record in notes.records_since(TASK, 0)] == [RECORDS_PER_ADDRESS_MAX] * 2
    assert notes.records_since(TASK, time.time() + 1) == ((), ())


async def test_refusal_record_is_cleared_once_the_connection_succeeds() -> None:
    port, notes = a_free_port(), TaskNetworkLog()
    hooks = replace(STANDALONE_HOOKS, on_refused=notes.record_refusal, caller_at=lambda _address: "shop.client")
    async with a_backend("one:") as one, a_proxy(a_table(port), hooks=hooks) as proxy:
        asking = asyncio.create_task(send_and_receive(port, b"x"))
        await until(lambda: [record["reason"] for record in notes.records_since(TASK, 0)[1]] == ["no_tasks"])
        proxy.update(a_table(port, an_endpoint("a", one.address)))

        assert await asking == b"one:x"
        assert notes.records_since(TASK, 0) == ((), ())
