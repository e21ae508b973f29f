"""HTTP responses: a JSON document with its store revision, and streams that never end silently."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import structlog
from aiohttp import web
from pydantic import BaseModel

from swarmlet.api.schema import JSON, REVISION_HEADER
from swarmlet.errors import SwarmletError

log = structlog.get_logger()


def json_response(model: BaseModel, revision: int) -> web.Response:
    """Build a JSON response with the store revision in its header."""
    return web.Response(text=model.model_dump_json(), content_type=JSON, headers={REVISION_HEADER: str(revision)})


@asynccontextmanager
async def stream_response(request: web.Request, headers: Mapping[str, str]) -> AsyncIterator[web.StreamResponse]:
    """Yield a started streaming response.

    A response cannot report an error once it has started. An exception in the block is logged and aborts the
    connection instead, so that the client does not mistake a partial body for a complete one.
    """
    response = web.StreamResponse(headers=headers)
    await response.prepare(request)
    try:
        yield response
    except ConnectionError:
        raise  # the client has disconnected
    except Exception as error:
        is_expected = isinstance(error, SwarmletError)
        log.warning("response_interrupted", path=request.path, error=str(error), exc_info=not is_expected)
        if request.transport is not None:
            request.transport.abort()
