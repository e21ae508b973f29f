"""Generated label sets: no request that real Traefik blocks may pass the ingress.

Traefik reads the labels itself, from a stand-in for Docker's API.
`SWARMLET_LABEL_SETS` sets the number of label sets, each of which is reproducible from its number.
"""

import asyncio
import json
import os
import ssl
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import product
from pathlib import Path
from random import Random

import aiohttp
import bcrypt
import pytest
from aiohttp import web
from yarl import URL

from lab import conda_tools
from lab.ports import a_free_port
from swarmlet.dataplane.protocol.table import Route, backend_route_key
from swarmlet.model.ids import Address, ServiceId
from swarmlet.network.routing.ingress_routes import apply_shared_middlewares, build_ingress_rules
from tests.compose.compose_builders import parse
from tests.dataplane.ingress.ingress_builders import OWN_CERTIFICATE, an_ingress
from tests.network.network_builders import an_endpoint

pytestmark = pytest.mark.full

LABEL_SETS = int(os.environ.get("SWARMLET_LABEL_SETS", "40"))
DEADLINE_S = 120.0
HOSTS = ("a.x.test", "b.x.test", "c.a.x.test", "a_1.x.test")
PATHS = (
    "/", "/admin", "/admin/", "/admin.php", "/ADMIN", "/%61dmin", "/admin/open", "/admin/;x/open", "/api", "/api/v1",
    "/;x/api", "/%2Fapi", "/api/admin",
)  # fmt: skip
REACHED, NOT_FOUND = 299, 404
"""Only the application responds with 299."""
HASH = bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()
Stack = dict[str, dict[str, str]]
"""Labels by service."""
Verdict = Callable[[str, str, str], Awaitable[bool]]
"""Whether the real proxy passes a request, by scheme, host and path."""

HOST_RULES = (
    *["Host(`a.x.test`)"] * 8, "Host(`b.x.test`)", "(Host(`a.x.test`) || Host(`B.x.test`))", "Host(`c.a.x.test`)",
    "Host(`a_1.x.test`)", "HostRegexp(`.+`)", r"HostRegexp(`^.+\.x\.test$`)", r"HostRegexp(`^[a-z]+\.x\.test$`)",
    "HostRegexp(`^a`)", "!Host(`b.x.test`)", "PathPrefix(`/`)",
)  # fmt: skip
PATH_RULES = (
    *[""] * 7, "PathPrefix(`/admin`)", "PathPrefix(`/admin`)", "PathPrefix(`/admin/`)", "PathPrefix(`/admin/open`)",
    "Path(`/admin`)", "PathPrefix(`/api`)", "(Path(`/`) || PathPrefix(`/api/`))", "!PathPrefix(`/api`)",
    "PathRegexp(`(?i)admin`)", "Method(`GET`)", "ClientIP(`10.0.0.0/8`)",
)  # fmt: skip
ENTRY_POINTS = (*[""] * 3, "web", "web", *["websecure"] * 3, "web,websecure", "web-external", "websecure-int", "https")
ROUTER_OPTIONS = (
    ("tls", "true", 0.3), ("priority", "1", 0.1), ("priority", "100", 0.15), ("service", "noop@internal", 0.05),
)  # fmt: skip


def traefik_middlewares(port: int) -> dict[str, dict[str, str]]:
    return {
        "lan": {"ipallowlist.sourcerange": "10.0.0.0/8"},
        "local": {"ipallowlist.sourcerange": "127.0.0.0/8"},
        "deep": {"ipallowlist.sourcerange": "127.0.0.0/8", "ipallowlist.ipstrategy.depth": "2"},
        "password": {"basicauth.users": f"ann:{HASH}"},
        "sso": {"forwardauth.address": f"http://localhost:{port}/auth"},
        "https": {"redirectscheme.scheme": "https"},
        "away": {"redirectregex.regex": "^https?://[^/]+/admin.*", "redirectregex.replacement": "/"},
        "away-plain": {"redirectregex.regex": "^http://[^/]+/admin.*", "redirectregex.replacement": "/"},
        "strip": {"stripprefix.prefixes": "/api"},
        "confine": {"addprefix.prefix": "/admin"},
        "hosts": {"headers.allowedhosts": "b.x.test"},
        "gzip": {"compress": "true"},
        "chain": {"chain.middlewares": "gzip,lan"},
    }


def generate_traefik_stack(rng: Random, port: int) -> Stack:
    middlewares = traefik_middlewares(port)
    stack = {"localhost": {"traefik.enable": "true", "traefik.http.services.auth.loadbalancer.server.port": str(port)}}
    for name, options in middlewares.items():
        stack["localhost"] |= {f"traefik.http.middlewares.{name}.{key}": value for key, value in options.items()}
    for service in ("one", "two")[: rng.randint(1, 2)]:
        labels = stack[service] = {f"traefik.http.services.{service}.loadbalancer.server.port": str(port)}
        if enable := rng.choice((*["true"] * 20, "1", "0", "")):
            labels["traefik.enable"] = enable
        for number in range(rng.randint(1, 3)):
            names = rng.sample([*middlewares, "allowlist-and-redirect@file"], rng.choice((0, 0, 0, 1, 1, 2)))
            router = {
                "rule": " && ".join(filter(None, (rng.choice(HOST_RULES), rng.choice(PATH_RULES)))),
                "entrypoints": rng.choice(ENTRY_POINTS),
                "middlewares": ",".join(names),
                **{key: value for key, value, chance in ROUTER_OPTIONS if rng.random() < chance},
            }
            labels |= {f"traefik.http.routers.{service}{number}.{key}": text for key, text in router.items() if text}
    return stack


@asynccontextmanager
async def a_web_server(handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]) -> AsyncIterator[int]:
    runner, port = web.ServerRunner(web.Server(handle, access_log=None), shutdown_timeout=0.1), a_free_port()
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    try:
        yield port
    finally:
        await runner.cleanup()


async def application(request: web.BaseRequest) -> web.Response:
    """Respond as the application, or as an auth server that refuses paths under /admin."""
    if request.path == "/auth":
        return web.Response(status=401 if request.headers["X-Forwarded-Uri"].startswith("/admin") else 200)
    return web.Response(status=REACHED)


@contextmanager
def a_process(directory: Path, *command: str | Path) -> Iterator[None]:
    with (directory / "proxy.log").open("w") as log:
        process = subprocess.Popen(command, env={"HOME": str(directory)}, cwd=directory, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


async def fetch_status(client: aiohttp.ClientSession, base: str, host: str, path: str, scheme: str = "") -> int:
    """Return a request's status, or 0 if the connection fails. `scheme` is passed on as by a load balancer."""
    headers = {"Host": host, **({"X-Forwarded-Proto": scheme} if scheme else {})}
    with suppress(aiohttp.ClientConnectionError, ssl.SSLError):
        async with client.get(
            URL(base + path, encoded=True), headers=headers, allow_redirects=False, ssl=False
        ) as reply:
            await reply.read()
            return reply.status
    return 0


async def wait_for_ok(client: aiohttp.ClientSession, port: int, path: str) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if await fetch_status(client, f"http://127.0.0.1:{port}", f"127.0.0.1:{port}", path) == 200:
                return
            await asyncio.sleep(0.01)


async def compare(
    client: aiohttp.ClientSession,
    generate: Callable[[Random, int], Stack],
    load: Callable[[Stack, int, int], Awaitable[None]],
    passes: Verdict,
) -> None:
    """Assert that the real proxy passes every request that the ingress passes, and that many pass."""
    holes, useful_sets = [], 0
    async with (
        a_web_server(application) as port,
        an_ingress(certificates=OWN_CERTIFICATE, trusted=("127.0.0.1/32",)) as ours,
    ):
        endpoints, base = (an_endpoint("1", Address("127.0.0.1", port)),), f"http://127.0.0.1:{ours.port}"
        services = [ServiceId(f"shop.{name}") for name in ("localhost", "one", "two")]
        ours.ingress.update_routes(
            {backend_route_key(service, port): Route(service, endpoints) for service in services}
        )
        for number in range(LABEL_SETS):
            stack = generate(Random(number), port)
            file = {"services": {name: {"image": "x", "labels": labels} for name, labels in stack.items()}}
            specs = parse(json.dumps(file).replace("$", "$$")).services
            rules = [rule for name in specs for rule in build_ingress_rules(ServiceId(f"shop.{name}"), specs[name])]
            ours.learn(*(apply_shared_middlewares(rule, {}) for rule in rules))
            passed = [
                (scheme, host, path)
                for scheme, host, path in product(("http", "https"), HOSTS, PATHS)
                if await fetch_status(client, base, host, path, scheme) == REACHED
            ]
            if passed:
                useful_sets += 1
                await load(stack, number, port)
            if blocked := [request for request in passed if not await passes(*request)]:
                holes.append(f"set {number}: {blocked[:4]} {json.dumps({**stack, 'localhost': {}}, indent=1)}")
    assert not holes, f"{len(holes)} sets, first:\n" + "\n".join(sorted(holes, key=len)[:5])
    assert useful_sets > LABEL_SETS / 4, "denying everything would pass this test"


class DockerStandIn:
    """The part of Docker's API that Traefik reads."""

    def __init__(self) -> None:
        self.containers: Stack = {}
        self.changed = asyncio.Event()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        name = request.path.split("/")[-2]
        if request.path.endswith("/events"):
            stream = web.StreamResponse(headers={"Content-Type": "application/json"})
            await stream.prepare(request)
            while await self.changed.wait():
                self.changed.clear()
                await stream.write(b'{"Type": "container", "Action": "start"}\n')
        if name == "containers":
            return web.json_response([{"Id": name} for name in self.containers])
        if name not in self.containers:
            return web.json_response({"Version": "28.0.0", "ApiVersion": "1.48"}, headers={"Api-Version": "1.48"})
        return web.json_response({
            "Id": name,
            "Name": f"/{name}",
            "State": {"Running": True, "Status": "running"},
            "Config": {"Labels": self.containers[name]},
            "HostConfig": {"NetworkMode": "bridge"},
            "NetworkSettings": {"Networks": {"bridge": {"IPAddress": "127.0.0.1"}}},
        })  # fmt: skip


async def test_no_request_that_traefik_blocks_passes(tmp_path: Path) -> None:
    if reason := conda_tools.why_unavailable("traefik"):
        pytest.skip(reason)
    program, docker = await asyncio.to_thread(conda_tools.install, "traefik"), DockerStandIn()
    schemes = {"web": "http", "web-external": "http", "websecure": "https", "https": "https", "websecure-int": "https"}
    ports = {name: a_free_port() for name in schemes}
    bases = {name: f"{scheme}://127.0.0.1:{ports[name]}" for name, scheme in schemes.items()}
    (tmp_path / "file.yaml").write_text(
        "http: {middlewares: {allowlist-and-redirect: {ipAllowList: {sourceRange: [10.0.0.0/8]}}}}"
    )

    async def load(stack: Stack, number: int, port: int) -> None:
        marker = {
            "traefik.enable": "true",
            f"traefik.http.routers.set{number}.rule": "Host(`marker`)",
            "traefik.http.services.marker.loadbalancer.server.port": str(port),
        }
        docker.containers = {**stack, "marker": marker}
        docker.changed.set()
        await wait_for_ok(client, api_port, f"/api/http/routers/set{number}@docker")

    async def passes(scheme: str, host: str, path: str) -> bool:
        statuses = {name: await fetch_status(client, base, host, path) for name, base in bases.items()}
        # An entry point that no label names counts as absent.
        named = {labels[key] for labels in docker.containers.values() for key in labels if key.endswith("entrypoints")}
        secure = {statuses[name] for name in {"websecure", *named & {"https"}}} - {NOT_FOUND}
        # What Traefik serves only by plain HTTP, the ingress also serves by HTTPS.
        public = secure if scheme == "https" and secure else {statuses["web"]}
        others = {statuses[name] for name in ("web-external", "websecure-int") if name in named}
        return public == {REACHED} and others.isdisjoint({401, 403})

    api_port = a_free_port()
    async with a_web_server(docker.handle) as docker_port, aiohttp.ClientSession() as client:
        options = (
            *(
                f"--entrypoints.{name}.address=127.0.0.1:{port}"
                for name, port in {**ports, "traefik": api_port}.items()
            ),
            *(f"--entrypoints.{name}.http.tls=true" for name, scheme in schemes.items() if scheme == "https"),
            "--api.insecure=true",
            "--global.checknewversion=false",
            "--providers.providersthrottleduration=0s",
            "--providers.file.filename=file.yaml",
            f"--providers.docker.endpoint=tcp://127.0.0.1:{docker_port}",
            "--providers.docker.exposedbydefault=false",
        )
        with a_process(tmp_path, program, *options):
            await compare(client, generate_traefik_stack, load, passes)
