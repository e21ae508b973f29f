"""The route that creates login links for the dashboard."""

import ipaddress
import secrets
import time

from aiohttp import web

from swarmlet.api.access.authentication import AUTHENTICATOR
from swarmlet.api.access.browser_sessions import LINK_PREFIX, SECRET_BYTES, BrowserLogin, read_csrf_token
from swarmlet.api.access.callers import CALLER
from swarmlet.api.access.limits import RateLimiter
from swarmlet.api.agent_context import AGENT, LISTEN_ADDRESS
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import DASHBOARD_ROOT
from swarmlet.features.access.schema.credentials import DashboardLink
from swarmlet.features.dashboard import assets, endpoints, login, websocket
from swarmlet.model.ids import Address

LINK_TTL_S = 600.0
routes = Routes()


@routes.setup
def _add_private_routes(app: web.Application) -> None:
    hub = websocket.SocketHub(app[AGENT])
    app[websocket.SOCKET_HUB] = hub
    app[login.LOGIN_LIMITER] = RateLimiter(login.LOGINS_PER_S)
    app.on_response_prepare.append(assets.add_security_headers)
    app.on_shutdown.append(hub.disconnect)
    app.on_cleanup.append(hub.watches.close)
    app.add_routes([*login.routes, *websocket.routes, *assets.routes])


@routes.handle(endpoints.CREATE_DASHBOARD_LINK)
async def create_dashboard_link(call: Call) -> DashboardLink:
    """Create a single-use link that logs a browser in to this node's dashboard with the caller's credential."""
    is_from_dashboard = read_csrf_token(call.request.headers) is not None
    if is_from_dashboard:
        raise web.HTTPForbidden(text="a dashboard session cannot extend itself: run 'swarmlet dashboard'")
    secret = secrets.token_hex(SECRET_BYTES)
    caller = call.request[CALLER]
    login = BrowserLogin(
        # Host clock: only this node can redeem the link.
        time.time() + LINK_TTL_S,
        call.request.headers.get("Authorization"),
        caller.certificate,
        caller.user,
        claimed_name=caller.claimed_name,
    )
    await call.request.app[AUTHENTICATOR].sessions.store(LINK_PREFIX + secret, call.principal.name, login)
    path = f"{DASHBOARD_ROOT}#login={secret}"
    local_url = _format_local_url(call.request.app.get(LISTEN_ADDRESS))
    return DashboardLink(path=path, ttl_s=LINK_TTL_S, local_url=local_url)


def _format_local_url(listen: Address | None) -> str | None:
    """Return the API's URL for a browser on this node, or None if the API does not listen on loopback."""
    if listen is None:
        return None
    host = ipaddress.ip_address(listen.host)
    if host.is_unspecified:
        return f"http://127.0.0.1:{listen.port}"
    return f"http://{listen}" if host.is_loopback else None
