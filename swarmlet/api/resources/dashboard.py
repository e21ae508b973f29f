"""The route that creates login links for the dashboard."""

import ipaddress
import secrets
import time

from aiohttp import web

from swarmlet.api.access.authentication import AUTHENTICATOR
from swarmlet.api.access.browser_sessions import LINK_PREFIX, SECRET_BYTES, BrowserLogin, read_csrf_token
from swarmlet.api.access.callers import CALLER
from swarmlet.api.authorization import Permission, PermissionScope, principal_of, requires_permission
from swarmlet.api.requests import ApiRoutes, json_response
from swarmlet.api.schema import DASHBOARD_ROOT
from swarmlet.api.schema.access import DashboardLink
from swarmlet.model.ids import Address

LINK_TTL_S = 600.0
LISTEN_ADDRESS = web.AppKey("listen address", Address)
routes = ApiRoutes()


@routes.post("/v1/dashboard/links", returns=DashboardLink)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def create_dashboard_link(request: web.Request) -> web.Response:
    """Create a single-use link that logs a browser in to this node's dashboard with the caller's credential."""
    if read_csrf_token(request.headers) is not None:
        raise web.HTTPForbidden(text="a dashboard session cannot extend itself: run 'swarmlet dashboard'")
    secret, caller = secrets.token_hex(SECRET_BYTES), request[CALLER]
    login = BrowserLogin(
        time.time() + LINK_TTL_S, request.headers.get("Authorization"), caller.certificate, caller.user
    )
    await request.app[AUTHENTICATOR].sessions.store(LINK_PREFIX + secret, principal_of(request).name, login)
    path, local_url = f"{DASHBOARD_ROOT}#login={secret}", _format_local_url(request.app.get(LISTEN_ADDRESS))
    return json_response(DashboardLink(path=path, ttl_s=LINK_TTL_S, local_url=local_url), 0)


def _format_local_url(listen: Address | None) -> str | None:
    if listen is None:
        return None
    host = ipaddress.ip_address(listen.host)
    if host.is_unspecified:
        return f"http://127.0.0.1:{listen.port}"
    return f"http://{listen}" if host.is_loopback else None
