"""Blocks, searches, and an OTLP receiver that parses requests with OpenTelemetry's own schema."""

import gzip
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from google.protobuf import json_format  # type: ignore[import-untyped]
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

from swarmlet.features.logs.archive import Block, Lines, LogArchive, Source
from swarmlet.features.logs.lines import Line, Selection
from swarmlet.features.logs.scan import ArchiveScan, Position

NOW = time.time()


def a_block(
    texts: Sequence[str], at: float = NOW, service: str = "shop.web", revision: int = 1, task: str = "", slot: int = 1
) -> Block:
    source = Source(service.partition(".")[0], service, task or f"t-{service}", slot, revision)
    return Block(
        source, at, at, body=Lines([at] * len(texts), ["stdout"] * len(texts), "\n".join(texts).encode()).compress()
    )


class Findings(NamedTuple):
    matches: list[Line]
    gaps: list[str]


def search(archive: LogArchive, stack: str = "shop", tail: int | None = None, **selection: Any) -> Findings:
    lines: list[Line] = []
    for page in ArchiveScan(archive, Selection(stack, **selection), Position(tail=tail)).read_pages():
        lines += page.notices + page.lines
    matches = [line for line in lines if line.stream != "gap"]
    return Findings(matches, [line.text for line in lines if line.stream == "gap"])


def texts_of(found: Findings) -> list[str]:
    return [match.text for match in found.matches]


class Record(NamedTuple):
    text: str
    at_ns: int
    attributes: dict[str, str]


class Sink(ThreadingHTTPServer):
    def __init__(self, host: str) -> None:
        super().__init__((host, 0), _Handler)
        self.url = f"http://{host}:{self.server_port}/v1/logs"
        self.records: list[Record] = []
        self.authorization: str | None = None
        self.reply = 200, b"{}"
        self.rejected_text = ""
        """A request with this line gets status 400."""
        self.is_responding = threading.Event()
        self.is_responding.set()

    def texts(self, *, are_gaps: bool = False) -> list[str]:
        return [record.text for record in self.records if ("swarmlet.gap" in record.attributes) == are_gaps]


class _Handler(BaseHTTPRequestHandler):
    server: Sink

    def do_POST(self) -> None:
        body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
        if not self.server.is_responding.is_set():
            self.server.is_responding.wait()
            return
        assert (self.headers["Content-Type"], self.headers["Content-Encoding"]) == ("application/json", "gzip")
        records = []
        for resource in json_format.Parse(body, ExportLogsServiceRequest()).resource_logs:
            for record in resource.scope_logs[0].log_records:
                pairs = (*resource.resource.attributes, *record.attributes)
                attributes = {pair.key: pair.value.string_value for pair in pairs}
                records.append(Record(record.body.string_value, record.time_unix_nano, attributes))
        is_rejected = self.server.rejected_text and any(record.text == self.server.rejected_text for record in records)
        status, reply = (400, b"") if is_rejected else self.server.reply
        if (status, reply) == (200, b"{}"):
            self.server.records += records
        self.server.authorization = self.headers["Authorization"]
        self.send_response(status)
        self.end_headers()
        self.wfile.write(reply)

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def a_sink(host: str = "127.0.0.1") -> Iterator[Sink]:
    with Sink(host) as sink:
        threading.Thread(target=sink.serve_forever, args=(0.01,)).start()
        try:
            yield sink
        finally:
            sink.is_responding.set()
            sink.shutdown()
