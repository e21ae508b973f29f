"""The client's end of the event stream."""

from collections.abc import Callable, Generator

from swarmlet.client.blocking import ApiClient
from swarmlet.client.calls import build_request, parse_reply
from swarmlet.client.errors import NotAnAgentError
from swarmlet.features.nodes.endpoints import STREAM_EVENTS, EventsQuery
from swarmlet.features.nodes.schema.cluster import EVENTS_TYPE, EventView


class EventCursor:
    """A position in the event stream. Following it again resumes there, on any node."""

    # Optional: it only notifies the programs that care about gaps.
    def __init__(self, after: int | None = None, on_resume: Callable[[], None] = lambda: None) -> None:
        """Create a cursor. `on_resume` is called on reconnection, since task and node events in the gap are lost."""
        self.after = after
        """The store revision to resume after. None starts at the present."""
        self._on_resume = on_resume
        self._has_read = False

    def follow(self, client: ApiClient) -> Generator[EventView, None, None]:
        """Yield the server-sent events after this position, and advance it."""
        request = build_request(STREAM_EVENTS, query=EventsQuery(from_=self.after))
        revision = self.after
        # If an earlier connection delivered lines, `on_resume` is called once, when this one delivers its first.
        is_resuming = self._has_read
        with client.open_lines(request, EVENTS_TYPE) as (address, lines):
            for line in lines:
                if is_resuming:
                    self._on_resume()
                self._has_read = True
                is_resuming = False
                if line.startswith(b"id: "):
                    # Only a transaction's last change has an id, so an interrupted transaction is replayed in full.
                    revision = _parse_id(line, address)
                elif not line:
                    self.after = revision  # a blank line ends an event, so it has arrived completely
                elif line.startswith(b"data: {"):
                    yield parse_reply(STREAM_EVENTS, line.removeprefix(b"data: "), address)


def _parse_id(line: bytes, address: str) -> int:
    try:
        return int(line.removeprefix(b"id: "))
    except ValueError as error:
        raise NotAnAgentError("an event's id is not a number", address) from error
