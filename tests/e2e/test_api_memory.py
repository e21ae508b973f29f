"""What anonymous clients of the API and the registry can make a real agent hold, measured as its resident memory."""

import asyncio
import http.client
import ssl
from collections.abc import Iterator
from contextlib import closing

import pytest

from lab.cluster import Agent, cluster, eventually
from swarmlet.features.dashboard.assets import STATIC
from swarmlet.model.ids import Address
from tests.memory_floods import ProcessMemory, a_flood
from tests.network.network_builders import DEADLINE_S

pytestmark = pytest.mark.cluster

API_PORT = 8420
REGISTRY_REQUEST = b"GET /v2/ HTTP/1.1\r\nHost: localhost\r\n"
UNFINISHED_HEAD = REGISTRY_REQUEST + (b"a: " + b"x" * 8_000 + b"\r\n") * 120
LARGEST_ASSET = max(STATIC.iterdir(), key=lambda path: path.stat().st_size)
LARGE_FILE = f"GET /ui/{LARGEST_ASSET.name} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
SMALL_HEADERS = REGISTRY_REQUEST + b"ab: cd\r\n" * 120 + b"\r\n"
UPLOAD = b"POST /v2/shop/web/blobs/uploads/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9999999\r\n\r\n"


@pytest.fixture
def agent() -> Iterator[Agent]:
    with cluster(1, "process") as lab:
        lab.start()
        yield lab.agents[0]


def upload_as_admin(agent: Agent) -> int:
    """Send a large body on a new connection from the attacker's address, and return the status."""
    headers = {"Authorization": f"Bearer {agent.token_file.read_text().strip()}"}
    with closing(http.client.HTTPConnection(agent.host.address, API_PORT, timeout=DEADLINE_S)) as connection:
        connection.request("POST", "/v2/shop/web/blobs/uploads/", bytes(1 << 20), headers)
        return connection.getresponse().status


async def attack_and_upload(agent: Agent, connections: int, data: bytes, tls: ssl.SSLContext | None = None) -> None:
    assert agent.process is not None
    assert await asyncio.to_thread(upload_as_admin, agent) == 202
    memory = ProcessMemory(agent.process.pid)
    async with a_flood(Address(agent.host.address, API_PORT), connections, tls, "localhost") as flood:
        flood.send(data)
        await memory.check_until_idle()
        assert await asyncio.to_thread(upload_as_admin, agent) == 202
        await memory.check_until_idle()


def test_unfinished_heads_are_bounded_and_reported(agent: Agent) -> None:
    asyncio.run(attack_and_upload(agent, 200, UNFINISHED_HEAD))

    eventually("it is a problem", lambda: "too much memory" in str(agent.get("/v1/status")["problems"]), DEADLINE_S)


@pytest.mark.full
@pytest.mark.parametrize(
    "data",
    [LARGE_FILE * 30, LARGE_FILE + SMALL_HEADERS * 31, LARGE_FILE + UPLOAD + bytes(1 << 19)],
    ids=["unread files", "pipelined small headers", "a body behind an unread file"],
)
def test_memory_is_bounded_and_an_admin_is_served(agent: Agent, data: bytes) -> None:
    asyncio.run(attack_and_upload(agent, 800, data))


@pytest.mark.full
def test_unfinished_heads_over_tls_are_bounded(agent: Agent) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE

    asyncio.run(attack_and_upload(agent, 160, UNFINISHED_HEAD, tls))
