"""The route for the OpenAPI document. It is generated on first request, so most agents never load the generator."""

from functools import lru_cache

from aiohttp import web

from swarmlet.api.contracts import JSON
from swarmlet.api.queries import ReadQuery
from swarmlet.api.requests import ApiRoutes, aside
from swarmlet.api.rights import Right, Scope, needs

routes = ApiRoutes()


@routes.get("/v1/openapi.json", query=ReadQuery, returns=JSON)
@needs(Right.READ, Scope.FILTERED)
async def describe_api(request: web.Request) -> web.Response:
    """Return this API's OpenAPI document."""
    _, document = await aside(request, lambda _: _document(tuple(request.app.router.routes())))
    return web.Response(body=document, content_type="application/json")


@lru_cache(1)
def _document(served: tuple[web.AbstractRoute, ...]) -> bytes:
    from swarmlet.api.openapi import openapi_document

    return openapi_document(served)
