"""Generated requests reach a service through the ingress as they do through real Traefik with its defaults.

Every difference is listed here. `SWARMLET_REQUESTS` sets the number of requests for each pair of HTTP versions.
"""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import NamedTuple
from urllib.parse import unquote

import pytest

from lab import conda_tools
from lab.ports import a_free_port
from tests.compose.test_proxy_labels_differential import DEADLINE_S, a_process
from tests.dataplane.ingress.generated_requests import (
    HTTP1,
    HTTP2,
    REACHED,
    RecordingService,
    Request,
    a_recording_service,
    generate_request,
    send,
)
from tests.dataplane.ingress.ingress_builders import a_rule, an_ingress
from tests.dataplane.ingress.test_transparency import PIPELINE

pytestmark = pytest.mark.full

REQUESTS = int(os.environ.get("SWARMLET_REQUESTS", "500"))
PROXY_HEADERS = {
    "forwarded", "x-real-ip", "x-forwarded-for", "x-forwarded-host", "x-forwarded-port", "x-forwarded-proto",
    "x-forwarded-server",
}  # fmt: skip
"""Each proxy describes the client in some of these. Only the ingress adds `Forwarded`, and only Traefik the last."""


class StricterCase(NamedTuple):
    """A request that Traefik forwards, and that the ingress refuses with a status or forwards in another form."""

    reason: str
    request: Request
    result: int | Request
    versions: tuple[str, ...] = (HTTP1, HTTP2)


UPGRADE_WITH_BODY = [("Upgrade", "tcp"), ("Content-Length", "1")]
STRICTER_CASES = [
    StricterCase("Clients resolve `..` themselves, so it is an attack.", Request(target="/a/../b"), 400),
    StricterCase("Services resolve this spelling of `..` too.", Request(target="/a/%2e%2E/b"), 400),
    StricterCase("Programs in C cut a path at NUL.", Request(target="/a%00b"), 400),
    StricterCase("A service that ignores case would omit the response's body.", Request("head"), 501),
    StricterCase("A method's size is limited, like every part of a request.", Request("A" * 33), 501, (HTTP1,)),
    StricterCase("No DNS name has such characters, and services put the host in links.", Request(host="a'b"), 400),
    StricterCase("The memory for a client is limited.", Request(target="/" + "a" * 17_000), 414, (HTTP1,)),
    StricterCase("The memory for a client is limited.", Request(headers=[("a", "b" * 70_000)]), 431, (HTTP1,)),
    StricterCase("The memory for a client is limited.", Request(headers=[("a", "b")] * 201), 431),
    StricterCase("CGI turns it into HTTP_PROXY.", Request(headers=[("Proxy", "a")]), Request()),
    StricterCase("A client could forge its address.", Request(headers=[("Forwarded", "for=forged")]), Request()),
    StricterCase("PHP reads it as X-Real-IP.", Request(headers=[("X.Real.IP", "forged")]), Request()),
    StricterCase(
        "A service that declines the upgrade could take the body for another request, unless it has to close.",
        Request("POST", headers=[("Connection", "Upgrade"), *UPGRADE_WITH_BODY], body=b"a"),
        Request("POST", headers=[("Connection", "Upgrade, close"), *UPGRADE_WITH_BODY], body=b"a"),
        (HTTP1,),
    ),
]
SHARED_CHANGES = [
    Request(target="//a/b"),
    Request(headers=[("Proxy-Authorization", "Basic YTpi")]),
    Request(headers=[("X-Forwarded-For", "forged"), ("X-Forwarded-Prefix", "forged"), ("X-Real-IP", "forged")]),
    Request(headers=[("TE", "trailers")]),
    Request("POST"),
    Request(headers=[("Connection", "Upgrade"), ("Upgrade", "tcp")]),
    Request(target="/a%2"),
    Request(headers=[("Expect", "money")]),
]
"""Requests that both proxies change or refuse alike."""


@dataclass
class Proxies:
    """The ports of both proxies, which lead to the same service."""

    service: RecordingService
    ingress_port: int
    traefik_port: int

    async def receive(self, version: str, request: Request) -> tuple[Request | int, Request | int]:
        """Return the request as it arrives through the ingress, and through Traefik."""
        ours = await self.service.receive(self.ingress_port, version, request)
        return ours, await self.service.receive(self.traefik_port, version, request)


@asynccontextmanager
async def both_proxies(directory: Path, service_version: str) -> AsyncIterator[Proxies]:
    if reason := conda_tools.why_unavailable("traefik"):
        pytest.skip(reason)
    program = await asyncio.to_thread(conda_tools.install, "traefik")
    rule = a_rule(host="*", is_http2=service_version == HTTP2)
    async with a_recording_service(service_version) as web, an_ingress(rule, to=[web.address]) as ours:
        url = f"{'h2c' if rule.is_http2 else 'http'}://127.0.0.1:{web.address.port}"
        routes = {
            "routers": {"web": {"rule": "PathPrefix(`/`)", "service": "web"}},
            "services": {"web": {"loadBalancer": {"servers": [{"url": url}]}}},
        }
        (directory / "routes.yaml").write_text(json.dumps({"http": routes}))
        port = a_free_port()
        options = f"--entrypoints.web.address=127.0.0.1:{port}", "--providers.file.filename=routes.yaml"
        with a_process(directory, program, "--global.checknewversion=false", *options):
            await wait_for_route(port)
            yield Proxies(web, ours.port, port)


async def wait_for_route(port: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            with suppress(ConnectionError):
                if await send(port, HTTP1, Request()) == REACHED:
                    return
            await asyncio.sleep(0.05)


def list_parts(request: Request) -> dict[str, object]:
    """Return the parts of a request by name, without the headers in which a proxy describes the client."""
    path, question_mark, query = request.target.partition("?")
    parts: dict[str, object] = {":method": request.method, ":host": request.host, ":path": path}
    parts |= {":query": question_mark + query, ":body": request.body, ":trailers": request.trailers}
    for name, values in request.group_headers().items():
        if name not in PROXY_HEADERS or "forged" in "".join(values):
            parts[name] = values
    if re.fullmatch("[0-9a-f]{24}", request.group_headers().get("x-request-id", [""])[0]):
        del parts["x-request-id"]  # the ingress adds it to a request that has none
    if parts.get("connection") == ["TE"]:
        del parts["connection"]  # only the ingress marks `TE` as hop-by-hop, as RFC 9110, 10.1.4 requires
    return parts


def list_segments(path: object) -> list[str]:
    return [name for name in unquote(str(path)).split("/") if name not in ("", ".")]


def name_change_by_traefik(part: str, sent: object, received: object) -> str:
    """Return the name of a known change that only Traefik makes to a part of a request, or "" for any other."""
    if part == ":path" and list_segments(sent) == list_segments(received):
        return "It normalizes escapes, repeated slashes and `.` segments."
    if part == ":query" and received == str(sent).replace(";", "&"):
        return "It turns semicolons in the query into `&`."
    if part == "content-length" and (sent, received) == (["0"], None):
        return "It drops a length of 0."
    if part == "accept-encoding" and (sent, received) == (None, ["gzip"]):
        return "It asks for gzip."
    if part == ":trailers" and not received:
        return "It drops a request's trailers."
    if part == "cookie" and isinstance(sent, list) and received == re.split("; *", sent[0]):
        return "It sends each cookie as a header of its own over HTTP/2."
    return ""


@pytest.mark.parametrize("service_version", [HTTP1, HTTP2])
async def test_generated_requests_arrive_as_through_traefik(tmp_path: Path, service_version: str) -> None:
    differences = []
    async with both_proxies(tmp_path, service_version) as proxies:
        for version in (HTTP1, HTTP2):
            for seed in range(REQUESTS):
                request = generate_request(Random(seed))
                ours, theirs = await proxies.receive(version, request)
                if not (isinstance(ours, Request) and isinstance(theirs, Request)):
                    differences.append((version, seed, request.method, request.target, repr(ours)[:7], theirs))
                    continue
                sent, our_parts, their_parts = list_parts(request), list_parts(ours), list_parts(theirs)
                assert our_parts == sent, (version, seed)
                for part in sent.keys() | their_parts.keys():
                    values = sent.get(part), their_parts.get(part)
                    if values[0] != values[1] and not name_change_by_traefik(part, *values):
                        differences.append((version, seed, part, *values))

    assert not differences, "\n".join(map(str, differences))


async def test_ingress_is_stricter_only_as_listed(tmp_path: Path) -> None:
    def describe(result: Request | int) -> object:
        return result if isinstance(result, int) else list_parts(result) | {"accept-encoding": None}

    async with both_proxies(tmp_path, HTTP1) as proxies:
        for case in STRICTER_CASES:
            for version in case.versions:
                ours, theirs = await proxies.receive(version, case.request)
                assert describe(ours) == describe(case.result), case.reason
                assert isinstance(theirs, Request) and describe(theirs) != describe(ours), case.reason
        for request in SHARED_CHANGES:
            ours, theirs = await proxies.receive(HTTP1, request)
            assert describe(ours) == describe(theirs), request


async def test_pipelined_requests_arrive_as_through_traefik(tmp_path: Path) -> None:
    data = b"".join(encoded for _, encoded in PIPELINE)
    arrivals = []
    async with both_proxies(tmp_path, HTTP1) as proxies, asyncio.timeout(DEADLINE_S):
        for port in (proxies.ingress_port, proxies.traefik_port):
            proxies.service.requests.clear()
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(data)
            await reader.read(-1)
            writer.close()
            arrivals.append([(request.method, request.target, request.body) for request in proxies.service.requests])

    assert arrivals[0] == arrivals[1] and len(arrivals[0]) == len(PIPELINE)
