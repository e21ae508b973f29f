"""The journal to which the programs of both systems report over HTTP (see `program.sh`)."""

import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

RUNS, SIGNALS = "runs", "signals"
"""The facts that every service has besides its arguments."""
Observations = dict[tuple[str, str], str]
"""Values by service and fact."""


class Entry(NamedTuple):
    sender: str
    service: str
    kind: str
    """`start`, `report` or `signal`."""
    text: str


class Server(ThreadingHTTPServer):
    request_queue_size = 128
    entries: list[Entry]


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        service, _, kind = self.path.strip("/").rpartition(".")
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.entries.append(Entry(self.client_address[0], service, kind, text))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Keep the test's output free of requests."""


@contextmanager
def journal(address: str) -> Iterator[tuple[str, list[Entry]]]:
    """Yield the URL of a journal and its growing list of entries."""
    with Server((address, 0), Handler) as server:
        server.entries = []
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://{address}:{server.server_port}", server.entries
        finally:
            server.shutdown()
            thread.join()


def count(entries: list[Entry], kind: str) -> Counter[str]:
    """Count the entries of a kind by service."""
    return Counter(entry.service for entry in entries if entry.kind == kind)


def summarize(entries: list[Entry]) -> Observations:
    """Return each service's number of runs, its signals, and the distinct values that its runs reported."""
    values: dict[tuple[str, str], set[str]] = defaultdict(set)
    for entry in entries:
        if entry.kind == "signal":
            values[entry.service, SIGNALS].add(entry.text)
        elif entry.kind == "report":
            for line in entry.text.removesuffix("-").splitlines():
                fact, _, value = line.partition("\t")
                values[entry.service, fact].add(value.strip())
    runs = {(service, RUNS): str(number) for service, number in count(entries, "start").items()}
    return runs | {key: " | ".join(sorted(distinct)) for key, distinct in values.items()}
