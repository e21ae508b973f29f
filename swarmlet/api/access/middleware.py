"""Middleware that authenticates, rate-limits and authorizes each request before its body is read.

A long-running request is re-authenticated every second. Its connection is aborted if the credential is revoked or
expires, or if its roles change.
"""

import asyncio
import base64
from collections.abc import Mapping
from contextlib import suppress

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec.structs import replace

from swarmlet.api.access.authentication import AUTHENTICATOR, VIEWER
from swarmlet.api.access.callers import CALLER, TUNNELS, ApiCaller
from swarmlet.api.access.forwarding import format_voter_hint
from swarmlet.api.agent_context import AGENT
from swarmlet.api.authorization import PRINCIPAL, authorize, get_requirement, withhold_unsanitized_clones
from swarmlet.api.schema import REGISTRY_ROOT
from swarmlet.model.access import Permission
from swarmlet.workloads.admission import AdmissionError, RefusalKind

RECHECK_EVERY_S = 1.0
log = structlog.get_logger()


@web.middleware
async def access_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Authenticate, rate-limit and authorize a request, then call its handler."""
    if request.transport is None:
        raise ConnectionResetError
    caller = ApiCaller.from_transport(request.transport).with_claim(request.headers)
    request[CALLER] = caller
    if request.task in request.app[TUNNELS]:
        # The CLI has handed this connection to a browser, which must not inherit the CLI's identity.
        caller = replace(caller, user=None, certificate=None, claimed_name="")
        request[CALLER] = caller

    requirement = get_requirement(request.match_info.handler)
    if requirement is not None and requirement.permission is None:
        return await handler(request)  # the route is public

    agent = request.app[AGENT]
    principal = await request.app[AUTHENTICATOR].authenticate(caller, _read_headers(request))
    # A clone is a copy of a stack with its data. Access to it may be suspended until that data has been sanitized.
    request[PRINCIPAL] = withhold_unsanitized_clones(agent, principal)
    request.app[AUTHENTICATOR].enforce_rate_limit(caller, principal)
    principal = request[PRINCIPAL]

    # Only authenticated callers learn that a route does not exist.
    if request.match_info.http_exception is not None:
        raise request.match_info.http_exception
    if requirement is None or requirement.permission is None:
        raise web.HTTPForbidden(text="this route declares no permission, so all access is denied")
    # On a worker, even root is only a viewer, which deserves an explanation. Authentication gives such a user the
    # constant `VIEWER` itself, so `is` tells that user from a viewer with a token.
    is_local_user_on_worker = principal.grants is VIEWER
    if is_local_user_on_worker and not principal.has_permission(requirement.permission):
        raise web.HTTPForbidden(text=f"root is only a viewer here, since {format_voter_hint(agent)}")
    await authorize(agent, principal, requirement.access, request.match_info)

    # The Unix socket and the token file have no expiry time and cannot be revoked, so they need no watcher.
    revocation_watcher = asyncio.create_task(_end_when_revoked(request)) if principal.expires_at is not None else None
    try:
        return await handler(request)
    except AdmissionError as refused:
        # The message for an unknown object may name other stacks' objects. A caller without cluster-wide read access
        # gets the variant that does not. All other errors pass unchanged.
        first_refusal = refused.refusals[0]
        if first_refusal.kind is not RefusalKind.UNKNOWN or principal.has_permission(Permission.READ):
            raise
        raise AdmissionError(
            replace(first_refusal, message=first_refusal.scoped_message or first_refusal.message)
        ) from None
    finally:
        if revocation_watcher is not None:
            revocation_watcher.cancel()


def _read_headers(request: web.Request) -> Mapping[str, str]:
    """Return the request's headers, with the password of `docker login` as a bearer token.

    Only the registry accepts Basic credentials, because a browser that has them sends them unasked.
    """
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "basic" and request.path.startswith(REGISTRY_ROOT):
        with suppress(ValueError):  # malformed credentials leave the headers unchanged
            headers = request.headers.copy()
            _, _, password = base64.b64decode(encoded).partition(b":")
            headers["Authorization"] = "Bearer " + password.decode()
            return headers
    return request.headers


async def _end_when_revoked(request: web.Request) -> None:
    """Authenticate a running request periodically, and abort its connection if that fails or its roles change."""
    principal = request[PRINCIPAL]
    try:
        while principal.grants == request[PRINCIPAL].grants:
            await asyncio.sleep(RECHECK_EVERY_S)
            principal = await request.app[AUTHENTICATOR].authenticate(request[CALLER], _read_headers(request))
    except Exception as error:  # usually `Unauthenticated`: the credential was revoked or has expired
        log.info("request_aborted", principal=principal.name, exc_info=not isinstance(error, web.HTTPException))
    if request.transport is not None:
        request.transport.abort()
