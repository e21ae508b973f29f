"""Send archived logs to an external sink as OTLP/HTTP with JSON, in order and at least once.

It reads the archive from a saved position, so a dead sink delays nothing else. Gaps, which record why lines are
missing, are sent as warnings. Source: opentelemetry.io/docs/specs/otlp.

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
"""The compressed size of the blocks that are read from the archive at once."""
REQUEST_BYTES = 512 << 10
"""The uncompressed size at which a request takes no further block."""
CONTENT_REJECTED_STATUSES = (400, 413)
"""The HTTP statuses that blame a batch's content. A retry would fail again, and delay all later lines."""
PARTLY_REJECTED = "the sink rejected some lines of a batch"
"""The outcome of OTLP's partial success, after which the batch must not be sent again."""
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
        """Notified when the sink's settings change."""
        self.failure = ""
        """Why the last batch failed, or ""."""
        self.counters = {"batches_shipped": 0, "batches_failed": 0}
        self._last_rejected_id = 0
        """Blocks up to this id were in a rejected batch. They are sent one by one, so that only a bad block is lost."""

    async def run(self, written: ChangeSignal) -> None:
        """Send new blocks, retrying with backoff, until cancelled."""
        failures = 0
        with (
            subscribe_to_signals(written, self.configured) as has_work,
            subscribe_to_signals(self.configured) as reconfigured,
        ):
            while True:
                has_work.clear()
                reconfigured.clear()
                try:
                    while self.url and await self._ship_batch():
                        failures = 0
                except SwarmletError as error:
                    self._record_outcome(error.cause if isinstance(error, RequestFailed) else str(error))
                    failures += 1
                    await wait_for_event(reconfigured, BACKOFF.delay_s(failures))
                else:
                    if not self.url:  # without a sink, an earlier failure no longer matters
                        self.failure = ""
                    await has_work.wait()

    async def _ship_batch(self) -> bool:
        """Send the next blocks and advance the saved position. Return False if there was nothing to send."""
        blocks = await asyncio.to_thread(
            self._archive.select, "id > ? ORDER BY id", [self._archive.shipped], PAGE_BYTES
        )
        if not blocks:
            return False

        # After a batch was rejected, its blocks are sent one at a time.
        is_retry = blocks[0].id <= self._last_rejected_id
        sent_count, rejection = await self._send(blocks[:1] if is_retry else blocks)
        is_wholly_rejected = rejection not in ("", PARTLY_REJECTED)
        if is_wholly_rejected and sent_count > 1:
            # Do not advance. The next calls send these blocks one by one, so that only a bad block is lost.
            self._last_rejected_id = blocks[sent_count - 1].id
            return True

        if rejection:
            # Skip the rejected lines, and instead send a notice for each task that lines are missing (a gap). The gaps
            # have the current time, since a sink may reject old lines.
            reason = f"lines from {format_time(min(block.first_at for block in blocks))} on may be missing: {rejection}"
            sources = dict.fromkeys(block.source for block in blocks[:sent_count])
            gap_blocks = [Block(source, 0.0, time.time(), reason) for source in sources]
            _, gap_rejection = await self._send(gap_blocks)
            if gap_rejection:  # the sink is misconfigured, so do not advance
                raise RequestFailed(self.url, rejection)

        self._record_outcome(rejection)
        with suppress(ArchiveFailed):  # on a full disk the sink is the best place for logs, so keep sending
            await asyncio.to_thread(self._archive.mark_shipped, blocks[sent_count - 1].id)
        return True

    async def _send(self, blocks: list[Block]) -> tuple[int, str]:
        """Send as many blocks as fit in one request. Raises `SwarmletError`.

        Returns the number of blocks that were sent, and the reason if the sink rejected any, or else "".
        """
        secret_headers = await self._get_headers()
        url = self.url
        count, body = await asyncio.to_thread(encode_request, blocks, self._node)
        headers = {**secret_headers, "Content-Type": "application/json", "Content-Encoding": "gzip"}
        # Secret headers may travel without TLS only over the loopback interface.
        allows_plain_http = not secret_headers or URL(url).host in ("127.0.0.1", "::1")
        outbound = self._outbound.trust_configured_url(url)
        status, reply = await fetch(outbound, url, "", body, headers, or_plain=allows_plain_http, timeout_s=TIMEOUT_S)
        if status in CONTENT_REJECTED_STATUSES:
            return count, f"the sink rejected a batch with status {status}"
        # A successful response with HTML comes from some web server, not from an OTLP endpoint.
        if not 200 <= status < 300 or reply.lstrip().startswith(b"<"):
            raise RequestFailed(url, f"it returned {'a web page' if status == 200 else f'status {status}'}")
        with suppress(DecodeError, LookupError, TypeError, ValueError):
            if int(json.decode(reply)["partialSuccess"]["rejectedLogRecords"]):
                return count, PARTLY_REJECTED
        return count, ""

    def _record_outcome(self, failure: str) -> None:
        """Note the result of a batch for the node's problems and counters. "" means success."""
        self.failure = failure
        self.counters["batches_failed" if failure else "batches_shipped"] += 1


def encode_request(blocks: Iterable[Block], node: str) -> tuple[int, bytes]:
    """Encode as many blocks as fit in a gzipped `ExportLogsServiceRequest`. Return their number and the request."""
    resources: list[bytes] = []
    size_bytes = 0
    attributes_by_stream = {stream: _attributes({"log.iostream": stream}) for stream in ("stdout", "stderr")}
    for block in blocks:
        source = block.source
        if lines := block.decompress():
            line_fields = zip(lines.times, lines.streams, lines.text.decode().split("\n"), strict=False)
            records = [_record(at, text, attributes_by_stream[stream]) for at, stream, text in line_fields]
        else:
            # The block has no readable lines, so a warning takes their place.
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
    return len(resources), gzip.compress(b'{"resourceLogs":[%s]}' % b",".join(resources), compresslevel=1)


def _record(at: float, text: str, attributes: object) -> dict[str, Any]:
    """Return an OTLP `LogRecord`. The time is rounded to microseconds, which is about a float's precision."""
    return {"timeUnixNano": str(round(at * 1e6) * 1000), "body": {"stringValue": text}, "attributes": attributes}


def _attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    """Return string values as a list of OTLP `KeyValue` objects."""
    return [{"key": key, "value": {"stringValue": value}} for key, value in values.items()]
