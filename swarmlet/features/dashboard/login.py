"""Routes that log a browser in, by link, token or OIDC, and out. `access.browser_sessions` stores the sessions."""

import asyncio
import hashlib
import secrets
import time
from contextlib import suppress

from aiohttp import web
from msgspec.structs import replace

from swarmlet.api.access import browser_sessions as sessions
from swarmlet.api.access.auditing import record_request
from swarmlet.api.access.authentication import AUTHENTICATOR, Unauthenticated
from swarmlet.api.access.callers import CALLER, TUNNELS, check_fetch_site
from swarmlet.api.access.id_tokens import get_oidc_provider
from swarmlet.api.access.limits import RateLimiter
from swarmlet.api.agent_context import AGENT
from swarmlet.api.authorization import PRINCIPAL, authorize, requires
from swarmlet.api.connections import REQUEST_TIMEOUT_S
from swarmlet.api.endpoint import ANONYMOUS, in_any_stack
from swarmlet.api.oidc import device_flow
from swarmlet.api.oidc.discovery import discover_provider
from swarmlet.api.problems import NotFound
from swarmlet.api.schema import JSON, RequestModel
from swarmlet.features.access.schema.credentials import TUNNEL_PATH, WhoAmIView
from swarmlet.model.access import Permission
from swarmlet.model.oidc import OidcClient

SESSION_TTL_S = 12 * 3600
BODY_BYTES_MAX = 16 * 1024
ORIGIN_CHARS_MAX = 300
LOGINS_PER_S = 3.0
"""The rate limit per address. Each attempt may cost a disk write or a request to the OIDC provider."""
LOGIN_LIMITER = web.AppKey("login limiter", RateLimiter)
NO_STORE = {"Cache-Control": "no-store"}
routes = web.RouteTableDef()


class LoginRequest(RequestModel):
    """The secret of a login link, an OIDC device code or an API token."""

    link: str = ""
    device_code: str = ""
    token: str = ""


@routes.get("/ui/session")
@requires(ANONYMOUS)
async def show_session(request: web.Request) -> web.Response:
    """Return the session's user, or null, and whether OIDC login is available."""
    whoami = None
    if sessions.read_csrf_token(request.headers):
        # Both errors mean that the session is invalid: repeated failures get status 429 instead of 401.
        with suppress(Unauthenticated, web.HTTPTooManyRequests):
            principal = await request.app[AUTHENTICATOR].authenticate(request[CALLER], request.headers)
            whoami = WhoAmIView.from_sources(principal).model_dump() if principal.grants else None
    provider = get_oidc_provider(request.app[AGENT].consensus.replica.state)
    return web.json_response({"whoami": whoami, "oidc": provider is not None}, headers=NO_STORE)


@routes.post("/ui/device-code")
@requires(ANONYMOUS)
async def start_oidc_login(request: web.Request) -> web.Response:
    """Request a device code from the OIDC provider. The browser then polls `log_in` with it."""
    _admit_login(request)
    client = _require_oidc_client(request)
    outbound = request.app[AGENT].outbound
    provider = await discover_provider(outbound, client)
    verifier = device_flow.create_code_verifier()
    code = await device_flow.request_device_code(outbound, client, provider, verifier)
    url = code.verification_uri_complete or code.verification_uri
    if not url.startswith("https://"):
        raise web.HTTPBadGateway(text="the OIDC provider's verification URL does not start with https://")
    timing = {"interval_s": max(code.interval_s, 1.0), "expires_in_s": code.expires_in}
    # The browser keeps the PKCE verifier with the code, so that anonymous requests leave no state on the node.
    device_code = f"{verifier}.{code.device_code}"
    return web.json_response({"device_code": device_code, "code": code.user_code, "url": url, **timing})


@routes.post("/ui/session")
@requires(ANONYMOUS)
async def log_in(request: web.Request) -> web.Response:
    """Exchange a credential for a session cookie and its CSRF token."""
    origin = _admit_login(request)
    agent = request.app[AGENT]
    authenticator = request.app[AUTHENTICATOR]
    try:
        login = await _obtain_credential(request)
    except device_flow.OAuthGrantRefused as refused:
        if refused.code not in device_flow.PENDING_CODES:
            raise Unauthenticated(str(refused)) from None
        # The user has not confirmed the device code yet, and the browser will poll again.
        return web.json_response({"pending": refused.code})
    try:
        principal = await authenticator.authenticate_login(request[CALLER], login)
        request[PRINCIPAL] = principal
    # The API's usual hint is about headers and sockets, so it is replaced with one that suits a login form.
    except Unauthenticated as refusal:
        hint = "paste one from 'swarmlet auth token', or run 'swarmlet dashboard'"
        raise Unauthenticated(refusal.cause, hint if refusal.hint else "") from None
    await authorize(agent, principal, in_any_stack(Permission.READ), {})

    # Host clock: a session exists only on this node.
    now = time.time()

    # Browsers share cookies between all ports of a host. The cookie's name therefore includes an id of this node and
    # origin, so that two dashboards on one host name do not overwrite each other's cookie.
    site_id = hashlib.sha256(f"{agent.node_id} {origin}".encode()).hexdigest()[:12]
    csrf_token = f"{site_id}.{secrets.token_hex(sessions.SECRET_BYTES)}"
    cookie = secrets.token_hex(sessions.SECRET_BYTES)
    previous_secret = sessions.read_session_secret(request.headers) or ""
    await authenticator.sessions.remove(previous_secret)  # the new session replaces any that this browser had
    login = replace(login, origin=origin, expires_at=now + SESSION_TTL_S)
    # A request needs both the token and the cookie: `read_session_secret` combines them in the same way.
    session_secret = f"{sessions.SESSION_PREFIX}{csrf_token} {cookie}"
    await authenticator.sessions.store(session_secret, principal.name, login)
    record_request(agent.audit, principal, request[CALLER].source, "POST", request.path, "done", reason="log in")

    response = web.json_response({"csrf_token": csrf_token}, headers=NO_STORE)
    name = sessions.format_cookie_name(csrf_token)
    is_secure = origin.startswith("https://")
    response.set_cookie(name, cookie, max_age=SESSION_TTL_S, httponly=True, samesite="Strict", secure=is_secure)
    return response


@routes.delete("/ui/session")
@requires(ANONYMOUS)
async def log_out(request: web.Request) -> web.Response:
    """End the session, even if its credential cannot be verified right now."""
    response = web.json_response({})
    secret = sessions.read_session_secret(request.headers) or ""
    if owner := await request.app[AUTHENTICATOR].sessions.remove(secret):
        request.app[AGENT].audit.record(owner, "DELETE", request.path, "done", request[CALLER].source, reason="log out")
        response.del_cookie(sessions.format_cookie_name(sessions.read_csrf_token(request.headers) or ""))
    return response


@routes.post(TUNNEL_PATH)
@requires(ANONYMOUS)
async def drop_connection_identity(request: web.Request) -> web.Response:
    """Ignore this connection's uid and client certificate from now on, so that the CLI can hand it to a browser."""
    request.app[TUNNELS].add(request.task)  # aiohttp serves each connection in one task, so this identifies it
    return web.Response(status=204)


def _admit_login(request: web.Request) -> str:
    """Check an unauthenticated request, and return its origin.

    Requiring JSON prevents cross-site logins: another origin would need a CORS preflight, which the API never grants.
    """
    request.app[AUTHENTICATOR].check_connection(request[CALLER])
    check_fetch_site(request.headers)
    origin = request.headers.get("Origin", "")
    is_origin = origin.startswith(("http://", "https://")) and origin.isascii() and len(origin) <= ORIGIN_CHARS_MAX
    if request.content_type != JSON or not is_origin:
        raise web.HTTPForbidden(text="a login needs a JSON body and the browser's Origin header: check the proxy")
    if not request.app[LOGIN_LIMITER].try_acquire(request[CALLER].source, time.monotonic()):
        raise web.HTTPTooManyRequests(text="too many login attempts from this address: try again shortly")
    return origin


async def _obtain_credential(request: web.Request) -> sessions.BrowserLogin:
    """Return the credential for a login request: from a single-use link, an API token or an OIDC device code.

    A new credential's expiry is 0 here. The caller sets it once it has authenticated the credential.
    """
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            body = LoginRequest.model_validate_json(await request.clone(client_max_size=BODY_BYTES_MAX).read())
    except TimeoutError:
        raise web.HTTPRequestTimeout from None

    if body.link:
        session_store = request.app[AUTHENTICATOR].sessions
        secret = sessions.LINK_PREFIX + body.link
        if (login := session_store.find(secret)) is None:
            raise Unauthenticated("this link was used, has expired or is for another node: run 'swarmlet dashboard'")
        await session_store.remove(secret)
        return login

    if not body.device_code:
        return sessions.BrowserLogin(expires_at=0.0, authorization=f"Bearer {body.token}")
    client = _require_oidc_client(request)
    outbound = request.app[AGENT].outbound
    provider = await discover_provider(outbound, client)
    verifier, _, device_code = body.device_code.partition(".")
    issued = await device_flow.redeem_device_code(outbound, client, provider, device_code, verifier)
    return sessions.add_oidc_tokens(sessions.BrowserLogin(expires_at=0.0), client, issued)


def _require_oidc_client(request: web.Request) -> OidcClient:
    if (provider := get_oidc_provider(request.app[AGENT].consensus.replica.state)) is None:
        raise NotFound("this cluster has no OpenID provider: log in with a token")
    client: OidcClient = provider.value.client
    return client
