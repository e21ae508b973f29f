"""The API server, on its TCP address and on a Unix socket that only the agent's user can open.

See `access` for authentication and authorization, and `connections` for connection limits.
"""

import asyncio
import logging
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

from aiohttp import web

from swarmlet._util.connection_budget import Account
from swarmlet._util.counting import Counters
from swarmlet.api.access.auditing import audit_middleware
from swarmlet.api.access.forwarding import API_REQUEST, API_SESSION, NETWORK, ForwardedCalls, forwarding_middleware
from swarmlet.api.access.gate import GATE, Gatekeeper
from swarmlet.api.access.id_tokens import IdTokenBearer
from swarmlet.api.access.middleware import access_middleware
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.connections import IDLE_S, ApiConnections, body_middleware
from swarmlet.api.contracts import Contract, enforce
from swarmlet.api.peer import Peer
from swarmlet.api.problems import problem_middleware
from swarmlet.api.requests import ONE_AT_A_TIME, PEER
from swarmlet.api.resources import (
    access,
    alerts,
    audit,
    certificates,
    deaths,
    diagnose,
    doctor,
    events,
    explain,
    identity,
    ingress,
    jobs,
    kv,
    networks,
    nodes,
    oidc,
    one_off,
    openapi,
    policies,
    secrets,
    services,
    sessions,
    stacks,
    status,
    tasks,
    voters,
)
from swarmlet.api.rights import Right, needs
from swarmlet.cluster.transport.sockets import open_listener
from swarmlet.model.observed import Address
from swarmlet.node.config import ApiSettings

RESOURCES = (
    doctor,
    identity,
    alerts, audit, diagnose, oidc, openapi,
    certificates, events, explain, ingress, jobs, kv, networks, nodes, services, stacks, status, tasks, voters,
    deaths,
    access,
    secrets, sessions,
    one_off, policies,
)  # fmt: skip
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
BODY_BYTES_MAX = 4 * 1024 * 1024
LOCAL_CONNECTIONS_MAX = 256
"""The Unix socket's own connection limit. `swarmlet logs` on a large stack uses 200."""
SHUTDOWN_S = 1.0
"""How long open streams may continue when the agent stops."""


def make_app(
    peer: Peer, token: str | None, counters: Counters, tls: ApiTls | None = None, requests_per_s: float = 0.0
) -> web.Application:
    """Build the aiohttp application with all routes and middleware."""
    gate = Gatekeeper(peer, token, tls or ApiTls(ApiSettings(), lambda: peer.consensus.replica.state), requests_per_s)
    app = web.Application(
        middlewares=[audit_middleware, problem_middleware, access_middleware, body_middleware, forwarding_middleware],
        client_max_size=BODY_BYTES_MAX,
    )
    app[PEER], app[GATE], app[ONE_AT_A_TIME] = peer, gate, asyncio.Lock()
    app[diagnose.DIAGNOSES] = asyncio.Semaphore(diagnose.DIAGNOSES_MAX)
    app[GATE].bearers.append(id_tokens := IdTokenBearer(peer))
    app.on_cleanup.append(id_tokens.close)
    for resource in RESOURCES:
        app.add_routes(resource.routes.definitions())
    app.add_routes([_metrics_route(peer, counters)])
    return app


def _metrics_route(peer: Peer, counters: Counters) -> web.RouteDef:
    """Return the `/metrics` route. It imports the Prometheus library (1 MB) on the first scrape."""

    @needs(Right.READ)
    async def scrape(_request: web.Request) -> web.Response:
        metrics = await asyncio.to_thread(import_module, "swarmlet.api.metrics")
        return web.Response(body=metrics.render_metrics(peer, counters), headers={"Content-Type": METRICS_TYPE})

    return web.get("/metrics", enforce(Contract(body=(), query=(), returns=("text/plain",)), scrape))


@asynccontextmanager
async def serve(
    app: web.Application, listen: Address, unix: Path | None, account: Account
) -> AsyncIterator[Callable[[], None]]:
    """Bind the API's sockets and yield a function that starts accepting connections.

    Until it is called, clients wait in the listen backlog. Raises `CannotListen`.
    """
    runner = web.AppRunner(
        app,
        access_log=None,
        auto_decompress=False,
        shutdown_timeout=SHUTDOWN_S,
        handler_cancellation=True,
        keepalive_timeout=IDLE_S,
        logger=_silent(),
    )
    await runner.setup()
    assert runner.server is not None, "it is set up"
    if NETWORK in app:
        app[NETWORK].on_stream(API_REQUEST, forwarded := ForwardedCalls(app[PEER], runner.server))
        app[NETWORK].on_duplex(API_SESSION, forwarded.session)
    listeners: list[ApiConnections] = []

    def open_doors() -> None:
        for listener in listeners:
            listener.open()

    try:
        listeners.append(ApiConnections(open_listener(listen), runner.server, account, app[GATE]))
        if unix is not None:
            local = Account("local API clients", LOCAL_CONNECTIONS_MAX)
            listeners.append(ApiConnections(_private_socket(unix), runner.server, local))
        yield open_doors
    finally:
        for listener in listeners:
            await listener.close()
        await runner.cleanup()
        if unix is not None:
            await asyncio.to_thread(unix.unlink, missing_ok=True)


def _silent() -> logging.Logger:
    """Return a muted logger for aiohttp, which would log a traceback for every malformed request.

    Failures in our handlers are logged by `problem_middleware`.
    """
    logger = logging.getLogger("swarmlet.api.aiohttp")
    logger.setLevel(logging.CRITICAL)
    return logger


def _private_socket(path: Path) -> socket.socket:
    """Bind a Unix socket that is never accessible to other users, not even briefly."""
    path.unlink(missing_ok=True)
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    bound.setblocking(False)
    before = os.umask(0o177)
    try:
        bound.bind(str(path))
        bound.listen()
    finally:
        os.umask(before)
    return bound
