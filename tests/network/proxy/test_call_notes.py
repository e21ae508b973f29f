"""What the traffic process notes about each task's names and connections."""

import asyncio
import time

from dnslib import RCODE, RR, DNSRecord

from lab.ports import a_free_port
from swarmlet.network.proxy.call_notes import NOTES_OF_AN_ADDRESS_MAX, CallNotes
from tests.network.traffic_builders import a_backend, a_proxy, a_table, an_endpoint, ask, until

TASK = "127.0.0.1"


def look_up(notes: CallNotes, name: str, address: str = "") -> None:
    question = DNSRecord.question(name)
    answer = question.reply()
    if address:
        answer.add_answer(*RR.fromZone(f"{name} A {address}"))
    else:
        answer.header.rcode = RCODE.NXDOMAIN
    notes.answered(TASK, bytes(question.pack()), bytes(answer.pack()))


def test_the_latest_answer_for_each_name_is_told_and_garbage_is_not() -> None:
    notes = CallNotes()
    look_up(notes, "db")
    look_up(notes, "DB", "10.0.0.1")
    notes.answered(TASK, b"\xff" * 30, b"")

    (told,), _ = notes.of(TASK, 0)

    assert (told["name"], told["outcome"], told["answers"]) == ("db", "NOERROR", ["10.0.0.1"])


def test_notes_are_bounded_and_not_those_of_the_next_task_at_the_address() -> None:
    notes = CallNotes()
    for number in range(100):
        look_up(notes, f"name{number}")
        notes.refused(TASK, "shop.db", number, "not_allowed")

    assert [len(each) for each in notes.of(TASK, 0)] == [NOTES_OF_AN_ADDRESS_MAX] * 2
    assert notes.of(TASK, time.time() + 1) == ((), ())


async def test_a_connection_counts_as_refused_while_it_waits_and_no_longer_once_it_is_taken() -> None:
    port, notes = a_free_port(), CallNotes()
    async with a_backend("one:") as one, a_proxy(a_table(port)) as proxy:
        proxy.tasks.on_refused, proxy.tasks.caller_at = notes.refused, lambda _address: "shop.client"

        asking = asyncio.create_task(ask(port, b"x"))
        await until(lambda: [each["reason"] for each in notes.of(TASK, 0)[1]] == ["no_tasks"])
        proxy.update(a_table(port, an_endpoint("a", one.address)))

        assert await asking == b"one:x"
        assert notes.of(TASK, 0) == ((), ())
