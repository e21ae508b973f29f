"""Sends the archive to a sink as OTLP/HTTP with JSON (opentelemetry.io/docs/specs/otlp), in order and at least once.

It reads the archive from a saved position, so a dead sink holds up nothing else. Gaps are sent as warnings.

Host clock: the runtime stamps log lines with it.
"""

import asyncio
import gzip
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from msgspec import DecodeError, json
from yarl import URL

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.features.logs.archive import ArchiveFailed, Block, LogArchive
from swarmlet.model.quantities import format_time
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

BACKOFF = Backoff(initial_s=0.5, max_s=15.0)
TIMEOUT_S = 10.0
PAGE_BYTES = 128 << 10
REQUEST_BYTES = 512 << 10
REJECTED = (400, 413)
"""The statuses that blame the content, which would fail again and hold up all later lines."""
PARTLY_REJECTED = "the sink rejected some lines of a batch"
"""OTLP forbids sending such a batch again."""
SEVERITY_WARN = 13


class LogShipper:
    """Forwards this node's archive to the cluster's sink."""

    def __init__(
        self,
        archive: LogArchive,
        outbound: OutboundRules,
        node: str,
        get_headers: Callable[[], Awaitable[dict[str, str]]],
    ) -> None:
        self._archive = archive
        self._node = node
        self._get_headers = get_headers
        self._outbound = outbound
        self.url = ""
        self.configured = ChangeSignal()
        self.failure = ""
        self.counters = {"batches_shipped": 0, "batches_failed": 0}
        self._rejected_until = 0
        """Blocks up to this id are sent one by one, so that a task's bad line costs no other task its lines."""

    async def run(self, written: ChangeSignal) -> None:
        """Send new blocks, retrying with backoff, until cancelled."""
        failures = 0
        with subscribe_to_signals(written, self.configured) as woken, subscribe_to_signals(self.configured) as changed:
            while True:
                woken.clear()
                changed.clear()
                try:
                    while self.url and await self._ship_batch():
                        failures = 0
                except SwarmletError as error:
                    self._report(error.cause if isinstance(error, RequestFailed) else str(error))
                    failures += 1
                    await wait_for_event(changed, BACKOFF.delay_s(failures))
                else:
                    self.failure = self.failure if self.url else ""
                    await woken.wait()

    async def _ship_batch(self) -> bool:
        blocks = await asyncio.to_thread(
            self._archive.select, "id > ? ORDER BY id", [self._archive.shipped], PAGE_BYTES
        )
        if not blocks:
            return False

        # After a batch was rejected, its blocks are sent one at a time.
        is_retry = blocks[0].id <= self._rejected_until
        count, rejection = await self._send(blocks[:1] if is_retry else blocks)
        if rejection not in ("", PARTLY_REJECTED) and count > 1:
            self._rejected_until = blocks[count - 1].id
            return True

        if rejection:
            # These have the current time, since a sink may reject old lines. If it rejects them too, it is
            # misconfigured, and the lines are kept.
            reason = f"lines from {format_time(min(block.first_at for block in blocks))} on may be missing: {rejection}"
            sources = dict.fromkeys(block.source for block in blocks[:count])
            gap_blocks = [Block(source, 0.0, time.time(), reason) for source in sources]
            _, gap_rejection = await self._send(gap_blocks)
            if gap_rejection:
                raise RequestFailed(self.url, rejection)

        self._report(rejection)
        with suppress(ArchiveFailed):  # on a full disk the sink is the best place for logs, so keep sending
            await asyncio.to_thread(self._archive.mark_shipped, blocks[count - 1].id)
        return True

    async def _send(self, blocks: list[Block]) -> tuple[int, str]:
        """Send the first blocks, and return their number and the reason if any is rejected. Raises `SwarmletError`."""
        secret_headers = await self._get_headers()
        url = self.url
        count, body = await asyncio.to_thread(encode_request, blocks, self._node)
        headers = {**secret_headers, "Content-Type": "application/json", "Content-Encoding": "gzip"}
        or_plain = not secret_headers or URL(url).host in ("127.0.0.1", "::1")
        outbound = self._outbound.trust_configured_url(url)
        status, reply = await fetch(outbound, url, "", body, headers, or_plain=or_plain, timeout_s=TIMEOUT_S)
        if status in REJECTED:
            return count, f"the sink rejected a batch with status {status}"
        if not 200 <= status < 300 or reply.lstrip().startswith(b"<"):
            raise RequestFailed(url, f"it returned {'a web page' if status == 200 else f'status {status}'}")
        with suppress(DecodeError, LookupError, TypeError, ValueError):
            if int(json.decode(reply)["partialSuccess"]["rejectedLogRecords"]):
                return count, PARTLY_REJECTED
        return count, ""

    def _report(self, failure: str) -> None:
        self.failure = failure
        self.counters["batches_failed" if failure else "batches_shipped"] += 1


def encode_request(blocks: Iterable[Block], node: str) -> tuple[int, bytes]:
    """Encode the first blocks as a compressed `ExportLogsServiceRequest`, and return their number with it."""
    resources: list[bytes] = []
    size_bytes = 0
    streams = {stream: _attributes({"log.iostream": stream}) for stream in ("stdout", "stderr")}
    for block in blocks:
        source = block.source
        if lines := block.decompress():
            texts = zip(lines.times, lines.streams, lines.text.decode().split("\n"), strict=False)
            records = [_record(at, text, streams[stream]) for at, stream, text in texts]
        else:
            gap = _record(block.last_at, block.describe_gap(), _attributes({"swarmlet.gap": "true"}))
            records = [gap | {"severityNumber": SEVERITY_WARN}]

        attributes = {
            "service.name": source.service or source.stack,
            "service.namespace": source.stack,
            "host.name": node,
            "service.instance.id": source.task,
            "service.version": str(source.revision),
        }
        resource = {"resource": {"attributes": _attributes(attributes)}, "scopeLogs": [{"logRecords": records}]}
        resources.append(json.encode(resource))
        size_bytes += len(resources[-1])
        if size_bytes > REQUEST_BYTES:
            break
    return len(resources), gzip.compress(b'{"resourceLogs":[%s]}' % b",".join(resources), 1)


def _record(at: float, text: str, attributes: object) -> dict[str, Any]:
    return {"timeUnixNano": str(round(at * 1e6) * 1000), "body": {"stringValue": text}, "attributes": attributes}


def _attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    return [{"key": key, "value": {"stringValue": value}} for key, value in values.items()]
