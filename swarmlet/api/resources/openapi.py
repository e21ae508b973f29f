"""The route for the OpenAPI document. It is generated on first request, so most agents never load the generator."""

from functools import lru_cache

from aiohttp import web

from swarmlet.api.authorization import Permission, PermissionScope, requires_permission
from swarmlet.api.contracts import JSON
from swarmlet.api.queries import ReadQuery
from swarmlet.api.requests import ApiRoutes, run_view_in_thread

routes = ApiRoutes()


@routes.get("/v1/openapi.json", query=ReadQuery, returns=JSON)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def describe_api(request: web.Request) -> web.Response:
    """Return this API's OpenAPI document."""
    _, document = await run_view_in_thread(request, lambda _: _document(tuple(request.app.router.routes())))
    return web.Response(body=document, content_type="application/json")


@lru_cache(1)
def _document(served: tuple[web.AbstractRoute, ...]) -> bytes:
    from swarmlet.api.openapi import openapi_document

    return openapi_document(served)
