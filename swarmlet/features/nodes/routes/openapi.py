"""The route for the OpenAPI document. It is generated on first request, so most agents never load the generator."""

from functools import lru_cache
from itertools import chain

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.route_modules import ROUTE_LOADER
from swarmlet.api.routes import Routes
from swarmlet.api.schema import JSON
from swarmlet.features.nodes import endpoints

routes = Routes()


@routes.handle(endpoints.GET_OPENAPI_DOCUMENT)
async def describe_api(call: Call) -> web.Response:
    """Return this API's OpenAPI document."""
    served = await call.request.app[ROUTE_LOADER].load_all()
    _, document = await call.compute_in_thread(lambda _: _build_document(served))
    return web.Response(body=document, content_type=JSON)


@lru_cache(1)
def _build_document(served: tuple[Routes, ...]) -> bytes:
    from swarmlet.api.openapi import openapi_document

    routes = chain.from_iterable(group.items for group in served)
    return openapi_document(routes)
