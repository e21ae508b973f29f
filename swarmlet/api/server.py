"""The API server, on its TCP address and on a Unix socket that only the agent's user can open.

See `access` for authentication and authorization, and `connections` for connection limits.
"""

import asyncio
import logging
import os
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from weakref import WeakSet

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.api.access.auditing import audit_middleware
from swarmlet.api.access.authentication import AUTHENTICATOR, Authenticator
from swarmlet.api.access.browser_sessions import BrowserSessions
from swarmlet.api.access.callers import TUNNELS
from swarmlet.api.access.forwarding import (
    API_REQUEST,
    API_SESSION,
    API_TRANSFER,
    NETWORK,
    ForwardedRequestHandler,
    forwarding_middleware,
)
from swarmlet.api.access.id_tokens import IdTokenAuthenticator
from swarmlet.api.access.middleware import access_middleware
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.agent_context import AGENT, LISTEN_ADDRESS, AgentContext
from swarmlet.api.call import VIEW_LOCK
from swarmlet.api.connections import IDLE_TIMEOUT_S, ApiListener, body_middleware
from swarmlet.api.problems import NODE_NAME, problem_middleware
from swarmlet.api.route_modules import ROUTE_LOADER, RouteLoader, RouteModule
from swarmlet.api.routes import Routes
from swarmlet.cluster.transport.listener import IPV4_MAPPED
from swarmlet.cluster.transport.sockets import open_listener
from swarmlet.model.observed import Address
from swarmlet.model.spec import WILDCARD_ADDRESSES

BODY_BYTES_MAX = 4 * 1024 * 1024
LOCAL_CONNECTIONS_MAX = 256
"""The Unix socket's own connection limit. `swarmlet logs` on a large stack uses 200."""
SHUTDOWN_TIMEOUT_S = 1.0
"""How long open streams may continue when the agent stops."""


@web.middleware
async def _clock_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Confirm the cluster's time before a credential's expiry is checked or a handler stores a time."""
    await request.app[AGENT].clocks.confirm()
    return await handler(request)


def create_api_app(
    agent: AgentContext,
    token: str | None,
    routes: Sequence[Routes | RouteModule],
    tls: ApiTls,
    requests_per_s: float = 0.0,
    sessions_file: Path | None = None,
) -> web.Application:
    """Build the aiohttp application with the features' routes."""
    authenticator = Authenticator(
        agent,
        token,
        tls,
        requests_per_s,
        BrowserSessions(sessions_file, agent.outbound),
    )
    app = web.Application(
        middlewares=[
            audit_middleware,
            problem_middleware,
            _clock_middleware,
            access_middleware,
            body_middleware,
            forwarding_middleware,
        ],
        client_max_size=BODY_BYTES_MAX,
    )

    app[AGENT] = agent
    app[AUTHENTICATOR] = authenticator
    app[VIEW_LOCK] = asyncio.Lock()
    app[NODE_NAME] = lambda node: agent.take_snapshot().node_name(node)
    id_tokens = IdTokenAuthenticator(agent)
    authenticator.token_authenticators.append(id_tokens)
    app.on_cleanup.append(id_tokens.close)
    app.on_startup.append(authenticator.sessions.load)
    app.on_cleanup.append(authenticator.sessions.close)

    app[TUNNELS] = WeakSet()
    for group in routes:
        if isinstance(group, Routes):
            app.add_routes(group.definitions())
            for set_up in group.setups:
                set_up(app)
    app[ROUTE_LOADER] = RouteLoader(routes)
    app.router.register_resource(app[ROUTE_LOADER])
    return app


class ApiPort:
    """The API's TCP port, which can move between loopback and all addresses while it serves."""

    def __init__(self, listener: ApiListener, address: Address, server: web.Server) -> None:
        self._listener = listener
        self._server = server
        self.address = address

    def move(self, address: Address) -> None:
        """Accept connections at another address from now on. Raises `CannotListen`."""
        self._listener.move(self.address, address)
        self.address = address

    def drop_other_connections(self) -> None:
        """End the connections that were accepted at an address on which the port no longer listens."""
        if self.address.host in WILDCARD_ADDRESSES:
            return
        for connection in self._server.connections:
            transport = connection.transport
            local_address = transport.get_extra_info("sockname") if transport else None
            # The Unix socket and forwarded requests have no such address.
            if transport is None or not isinstance(local_address, tuple):
                continue
            if local_address[0].removeprefix(IPV4_MAPPED) != self.address.host:
                transport.abort()


@asynccontextmanager
async def serve_api(
    app: web.Application,
    listen: Address,
    unix: Path | None,
    account: DescriptorQuota,
    memory: MemoryBudget,
) -> AsyncIterator[Callable[[], None]]:
    """Bind the API's sockets and yield a function that starts accepting connections.

    Until it is called, clients wait in the listen backlog. `memory` is the budget for anonymous clients.
    Raises `CannotListen`.
    """
    app[LISTEN_ADDRESS] = listen
    runner = web.AppRunner(
        app,
        access_log=None,
        auto_decompress=False,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        handler_cancellation=True,
        keepalive_timeout=IDLE_TIMEOUT_S,
        logger=_muted_logger(),
    )
    await runner.setup()
    assert runner.server is not None, "it is set up"
    app[AGENT].provide(runner.server)

    # Workers forward requests over the peer network, and they are served like any other request.
    if NETWORK in app:
        forwarded = ForwardedRequestHandler(app[AGENT], runner.server)
        app[NETWORK].serve(API_REQUEST, forwarded)
        app[NETWORK].serve(API_SESSION, forwarded.serve_session)
        app[NETWORK].serve(API_TRANSFER, forwarded.serve_transfer)

    listeners: list[ApiListener] = []

    def start_accepting() -> None:
        for listener in listeners:
            listener.open()

    try:
        listeners.append(ApiListener(open_listener(listen), runner.server, account, memory, app[AUTHENTICATOR]))
        app[AGENT].provide(ApiPort(listeners[0], listen, runner.server))
        if unix is not None:
            unix_quota = DescriptorQuota("local API clients", LOCAL_CONNECTIONS_MAX)
            listeners.append(
                ApiListener(_bind_private_socket(unix), runner.server, unix_quota, memory, authenticator=None)
            )
        yield start_accepting
    finally:
        for listener in listeners:
            await listener.close()
        await runner.cleanup()
        if unix is not None:
            await asyncio.to_thread(unix.unlink, missing_ok=True)


def _muted_logger() -> logging.Logger:
    """Return a muted logger for aiohttp, which would log a traceback for every malformed request.

    Failures in our handlers are logged by `problem_middleware`.
    """
    logger = logging.getLogger("swarmlet.api.aiohttp")
    logger.setLevel(logging.CRITICAL)
    return logger


def _bind_private_socket(path: Path) -> socket.socket:
    """Bind a Unix socket that is never accessible to other users, not even briefly."""
    path.unlink(missing_ok=True)
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    bound.setblocking(False)
    previous_umask = os.umask(0o177)
    try:
        bound.bind(str(path))
        bound.listen()
    finally:
        os.umask(previous_umask)
    return bound
