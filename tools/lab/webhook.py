"""An HTTP server that receives alerts and records each request with its arrival time."""

import json
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from lab.cluster import Cluster, eventually
from lab.hosts import NamespaceHost

PATH = "/hooks/a-secret-path"


class WebhookRequest(NamedTuple):
    at: float
    """The arrival time, on the monotonic clock."""
    path: str
    headers: dict[str, str]
    body: dict[str, Any]


class Webhook:
    def __init__(self, lab: Cluster | None = None, heard: Callable[[WebhookRequest], object] = lambda _: None) -> None:
        """Listen on an address that the cluster's hosts can reach. `heard` is called before each response."""
        self.posts: list[WebhookRequest] = []
        self.gets: list[WebhookRequest] = []
        self.status = 200
        self.reply = b"OK"
        """The body of the response to a GET."""
        self._cluster, own = lab, self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), own.status
                own.posts.append(posted := WebhookRequest(time.monotonic(), self.path, dict(self.headers), body))
                heard(posted)
                self.send_response(status)
                self.send_header("Location", "/elsewhere")
                self.send_header("Content-Length", "0")
                self.end_headers()

            def do_GET(self) -> None:
                own.gets.append(WebhookRequest(time.monotonic(), self.path, dict(self.headers), {}))
                self.send_response(own.status)
                self.end_headers()
                self.wfile.write(own.reply)

            def log_message(self, *_: object) -> None:
                return

        host = lab.hosts[0] if lab else None
        address = f"{host.address.rpartition('.')[0]}.254" if isinstance(host, NamespaceHost) else "127.0.0.1"
        for agent in lab.agents if lab else ():
            agent.environment["no_proxy"] = address
        self._server = ThreadingHTTPServer((address, 0), Handler)
        self.address = {
            "kind": "webhook",
            "url": f"http://{address}:{self._server.server_port}{PATH}",
            "plaintext": True,
        }
        threading.Thread(target=self._server.serve_forever, args=(0.1,), daemon=True).start()

    def subscribe(self, **options: bool) -> None:
        assert self._cluster is not None
        requested, expected = self._cluster.alive()[0], {"address": self.address, "send_resolved": False, **options}
        eventually("the receiver is set", lambda: requested.request("PUT", "/v1/receivers/lab", expected), 60)

    def of(self, rule: str) -> list[WebhookRequest]:
        return [post for post in self.posts if post.body["rule"] == rule]

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
