"""How a worker passes a voter's response on."""

import asyncio
from collections.abc import AsyncGenerator

from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from swarmlet.api.access.forwarding import _relay_response
from swarmlet.api.access.response_head import ResponseHead
from swarmlet.api.schema import JSON_LINES
from swarmlet.cluster.transport import encode_message


async def test_lines_in_response_to_a_write_are_passed_on_before_they_end() -> None:
    async def respond() -> AsyncGenerator[bytes, None]:
        yield encode_message(ResponseHead, ResponseHead(200, {"Content-Type": JSON_LINES}))
        yield b"{}\n"
        await asyncio.Event().wait()

    async def handle(request: web.Request) -> web.StreamResponse:
        return await _relay_response(request, respond())

    app = web.Application()
    app.router.add_post("/", handle)
    async with TestClient(TestServer(app)) as client, asyncio.timeout(20), client.post("/") as response:
        assert await response.content.readline() == b"{}\n"
