"""Shipping to a receiver that parses OTLP with OpenTelemetry's own schema."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing

import pytest

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import ChangeSignal
from swarmlet.features.logs import shipping
from swarmlet.features.logs.archive import EXPIRED, RETENTION_S, LogArchive
from swarmlet.features.logs.shipping import LogShipper
from swarmlet.outbound.rules import OutboundRules
from tests.features.logs.log_builders import NOW, Sink, a_block, a_sink


@pytest.fixture
def sink(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sink]:
    monkeypatch.setattr(shipping, "BACKOFF", Backoff(initial_s=0.01, max_s=0.02))
    with a_sink() as created:
        yield created


@asynccontextmanager
async def a_shipper(archive: LogArchive, url: str) -> AsyncIterator[LogShipper]:
    shipper = LogShipper(archive, OutboundRules(), "node1", lambda: asyncio.sleep(0, {"Authorization": "Bearer token"}))
    shipper.url = url
    async with asyncio.TaskGroup() as group:
        running = group.create_task(shipper.run(ChangeSignal()))
        yield shipper
        running.cancel()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_record_has_its_time_text_and_origin(archive: LogArchive, sink: Sink) -> None:
    texts = ['é "quoted" \0\x1b[31m', "", "x" * 60_000]
    archive.write([a_block(texts, 1_800_000_000.25, revision=4)], {}, NOW)

    async with a_shipper(archive, sink.url):
        await until(lambda: archive.shipped)

    assert sink.texts() == texts and sink.authorization == "Bearer token"
    assert sink.records[0].at_ns == 1_800_000_000_250_000_000
    assert sink.records[0].attributes == {
        "service.name": "shop.web",
        "service.namespace": "shop",
        "service.instance.id": "t-shop.web",
        "service.version": "4",
        "host.name": "node1",
        "log.iostream": "stdout",
    }


@pytest.mark.parametrize("reply", [(503, b""), (401, b""), (400, b""), (302, b""), (200, b"<html>Log in</html>")])
async def test_a_failing_sink_is_reported_and_later_gets_every_line(
    archive: LogArchive, sink: Sink, reply: tuple[int, bytes]
) -> None:
    archive.write([a_block(["a"]), a_block(["b"])], {}, NOW)
    sink.reply = reply

    async with a_shipper(archive, sink.url) as shipper:
        await until(lambda: shipper.failure)
        assert archive.shipped == 0
        sink.reply = 200, b"{}"
        await until(lambda: archive.shipped == 2)

    assert sink.texts() == ["a", "b"] or "status 400" in sink.texts(are_gaps=True)[0]


async def test_a_sink_that_hangs_times_out(archive: LogArchive, sink: Sink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shipping, "TIMEOUT_S", 0.2)
    archive.write([a_block(["a"])], {}, NOW)
    sink.is_responding.clear()

    async with a_shipper(archive, sink.url) as shipper:
        await until(lambda: "no response" in shipper.failure)
        archive.write([a_block(["b"])], {}, NOW)
        sink.is_responding.set()
        await until(lambda: "b" in sink.texts() and not shipper.failure)


async def test_a_rejected_batch_becomes_a_gap_and_holds_up_no_other(archive: LogArchive, sink: Sink) -> None:
    archive.write([a_block(["poison", *["x" * 60_000] * 9]), a_block(["next"])], {}, NOW)
    sink.rejected_text = "poison"

    async with a_shipper(archive, sink.url):
        await until(lambda: archive.shipped == 2)

    assert sink.texts() == ["next"] and "status 400" in sink.texts(are_gaps=True)[0]


async def test_a_rejected_line_costs_no_line_of_another_task(archive: LogArchive, sink: Sink) -> None:
    archive.write([a_block(["a"]), a_block(["poison"], service="blog.web"), a_block(["b"])], {}, NOW)
    sink.rejected_text = "poison"

    async with a_shipper(archive, sink.url):
        await until(lambda: archive.shipped == 3)

    assert sink.texts() == ["a", "b"] and len(sink.texts(are_gaps=True)) == 1


async def test_a_new_agent_continues_from_the_saved_position(archive: LogArchive, sink: Sink) -> None:
    archive.write([a_block(["a"]), a_block(["b"])], {}, NOW)
    archive.mark_shipped(1)

    with closing(LogArchive(archive.path.parent)) as reopened:
        reopened.load()
        async with a_shipper(reopened, sink.url):
            await until(lambda: reopened.shipped == 2)

    assert sink.texts() == ["b"]


@pytest.mark.parametrize("shipped", [0, 1])
async def test_only_lines_deleted_before_shipping_are_a_gap(archive: LogArchive, sink: Sink, shipped: int) -> None:
    archive.write([a_block(["a"])], {}, NOW)
    archive.mark_shipped(shipped)
    archive.write([a_block(["b"], NOW + RETENTION_S)], {}, NOW + RETENTION_S + 1)

    async with a_shipper(archive, sink.url):
        await until(lambda: archive.shipped == 2)

    assert (sink.texts(), sink.texts(are_gaps=True)) == (["b"], [] if shipped else [EXPIRED])


async def test_a_credential_is_not_sent_in_plaintext_to_another_host(archive: LogArchive) -> None:
    archive.write([a_block(["a"])], {}, NOW)

    async with a_shipper(archive, "http://192.0.2.1/v1/logs") as shipper:
        await until(lambda: "https://" in shipper.failure)
