"""The way of each request to its handler: it is authenticated, then authorized, before its body is read."""

from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec.structs import replace

from swarmlet.admission import RefusalKind, Refused
from swarmlet.api.access.callers import CALLER, ApiCaller
from swarmlet.api.access.gate import GATE
from swarmlet.api.access.rights import PRINCIPAL, Right, authorize, requirement_of
from swarmlet.api.requests import PEER


@web.middleware
async def access_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.transport is None:
        raise ConnectionResetError
    caller = request[CALLER] = ApiCaller.of(request.transport)
    needed = requirement_of(request.match_info.handler)
    if needed is not None and needed.right is None:
        return await handler(request)
    principal = request[PRINCIPAL] = await request.app[GATE].authenticate(caller, request.headers)
    if request.match_info.http_exception is not None:
        raise request.match_info.http_exception
    if needed is None or needed.right is None:
        raise web.HTTPForbidden(text="this route names no right, so nobody may use it")
    await authorize(request.app[PEER], principal, needed.right, needed.scope, request.match_info)
    try:
        return await handler(request)
    except Refused as refused:
        first = refused.refusals[0]
        if first.kind is not RefusalKind.UNKNOWN or principal.may(Right.READ):
            raise
        # The rest of the message lists what there is instead, in all stacks.
        raise Refused(replace(first, message=first.message.partition("; there is ")[0])) from None
