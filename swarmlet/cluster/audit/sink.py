"""Delivery of this node's audit records to an HTTPS endpoint as JSON lines, in order and at least once.

The cursor advances on a 2xx response and is saved to disk. An unavailable sink blocks nothing: records wait in the log
until they are rotated out. The sink can deduplicate by `node` and `sequence`.
"""

import asyncio
from pathlib import Path

import structlog

from swarmlet._util.atomic_file import write_atomically
from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.audit.files import ENCODER
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import PAGE_MAX, AuditPage, AuditQuery
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

BACKOFF = Backoff(initial_s=0.5, max_s=30.0)
log = structlog.get_logger()


class AuditSink:
    """Forwards the local audit log to an external HTTPS endpoint."""

    def __init__(
        self, audit: AuditLog, outbound: OutboundRules, url: str, token_file: Path | None, ca_file: Path | None
    ) -> None:
        """Create a forwarder. The token and CA files are reread for each batch, so they can be rotated."""
        self._audit, self._url, self._token_file, self._ca_file = audit, url, token_file, ca_file
        self._outbound = outbound.trust_configured_url(url)
        self._cursor_file = audit.directory / "shipped"
        self._failure = ""

    def problems(self) -> list[str]:
        """Return a status message if deliveries are failing."""
        return (
            [f"audit records can't be delivered to audit.sink ({self._failure}); they are queued on this node"]
            if self._failure
            else []
        )

    async def run(self) -> None:
        """Send new records, retrying with backoff, until cancelled."""
        cursor, failures, had_gap = await asyncio.to_thread(self._saved_cursor), 0, False
        with subscribe_to_signals(self._audit.written) as written:
            while True:
                written.clear()
                try:
                    page = await self._audit.find(AuditQuery(after=cursor, limit=PAGE_MAX))
                    if page.records:
                        await self._send(page)
                except (RequestFailed, OSError, UnicodeError) as error:
                    self._failure, failures = (
                        error.cause if isinstance(error, RequestFailed) else str(error),
                        failures + 1,
                    )
                    await asyncio.sleep(BACKOFF.delay_s(failures))
                    continue
                if page.has_gap and not had_gap:
                    reason = f"records after {cursor} were deleted before the sink received them"
                    self._audit.record(f"node:{self._audit.node}", "audit.lost", "sink", "unknown", reason=reason)
                self._failure, cursor, failures, had_gap = "", page.cursor, 0, page.has_gap
                if len(page.records) < PAGE_MAX:
                    await written.wait()

    async def _send(self, page: AuditPage) -> None:
        token, ca = await asyncio.to_thread(lambda: (_text(self._token_file), _text(self._ca_file)))
        headers = {"Content-Type": "application/x-ndjson"} | ({"Authorization": f"Bearer {token}"} if token else {})
        status, _ = await fetch(self._outbound, self._url, ca, ENCODER.encode_lines(page.records), headers)
        if not 200 <= status < 300:
            raise RequestFailed(self._url, f"it returned status {status}")
        try:
            await asyncio.to_thread(write_atomically, self._cursor_file, b"%d" % page.cursor)
        except OSError as error:  # with a full disk the sink is the only place for records, so keep sending
            log.warning("audit_cursor_not_saved", error=str(error))

    def _saved_cursor(self) -> int:
        """Return the saved cursor, or 0 to send all records."""
        try:
            return int(self._cursor_file.read_bytes())
        except (OSError, ValueError):
            return 0


def _text(file: Path | None) -> str:
    return file.read_text().strip() if file else ""
