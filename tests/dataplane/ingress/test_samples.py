"""Tests for the ingress's sample of recent requests."""

import asyncio
from itertools import product
from string import ascii_lowercase

import pytest

from lab.ports import a_free_port
from swarmlet.dataplane.ingress.samples import EXPIRY_S, PATHS_MAX, PathSample
from swarmlet.dataplane.protocol.messages import ControlKind, write_message
from tests.dataplane.dataplane_host import DataPlaneHost, wait_for_message
from tests.dataplane.ingress.ingress_builders import HOST, OWN_CERTIFICATE, a_request, a_rule, a_service, an_ingress
from tests.dataplane.ingress.test_process import ask, tell
from tests.network.network_builders import an_endpoint

WORDS = ["".join(letters) for letters in product(ascii_lowercase, repeat=3)][:10_000]


@pytest.mark.parametrize("flood", ["/item/{number}", "/blog/{word}", "/{word}.php"])
def test_a_flood_neither_displaces_a_path_nor_keeps_a_later_one_out(flood: str) -> None:
    sample = PathSample("/")
    flood_paths = [flood.format(number=number, word=word) for number, word in enumerate(WORDS)]
    for now, path in enumerate(["/checkout", *flood_paths, "/cart", "/cart"]):
        sample.record(b"shop", 80, False, path.encode(), now)

    urls = sample.list_urls(20_000)

    assert {"http://shop:80/checkout", "http://shop:80/cart"} < set(urls)
    assert len(urls) <= PATHS_MAX
    assert sample.list_urls(20_000 + EXPIRY_S) == []


async def test_only_the_public_path_of_a_successful_get_is_sampled() -> None:
    async with a_service() as web, an_ingress(a_rule("/app", strips_path=True), to=[web.address]) as served:
        await ask(served.port, "/app/cart?token=secret")
        await served.ask(a_request("/app/order", "POST"), b"ok")
        await served.ask(a_request("/app/live", "GET", HOST, "Connection: Upgrade", "Upgrade: websocket"), b"ok")
        web.answer = b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n"
        await ask(served.port, "/app/missing")

        assert served.ingress.list_sampled_urls("shop", 0) == [f"http://{HOST}:{served.port}/app/cart"]
        assert served.ingress.list_sampled_urls("blog", 0) == []


@pytest.mark.needs("curl")
async def test_http2_requests_are_sampled() -> None:
    async with a_service() as web, an_ingress(to=[web.address], certificates=OWN_CERTIFICATE) as served:
        url = f"https://{HOST}:{served.https_port}/cart"
        options = "-sk", "--noproxy", "*", "--connect-to", "::127.0.0.1:", "-w", "%{http_version}"
        curl = await asyncio.create_subprocess_exec("curl", *options, url, stdout=asyncio.subprocess.PIPE)

        assert (await curl.communicate())[0] == b"ok2"
        assert served.ingress.list_sampled_urls("shop", 0) == [url]


async def test_the_sample_survives_a_deploy_but_not_its_stack() -> None:
    async with a_service() as web, an_ingress(a_rule(stack_created=1), to=[web.address]) as served:
        await ask(served.port, "/cart")
        served.learn(a_rule(stack_created=1, compresses=True))
        assert served.ingress.list_sampled_urls("shop", 1)
        assert not served.ingress.list_sampled_urls("shop", 2), "this node has not heard of the new stack yet"

        served.learn(a_rule(stack_created=2, compresses=True))

        assert not served.ingress.list_sampled_urls("shop", 2)


async def test_the_samples_of_all_processes_are_merged(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port(), cores=2)
    host.start()
    async with a_service() as web, host.agent() as (agent, output):
        await wait_for_message(output, ControlKind.LOG, "data_plane_worker_started")
        tell(agent, an_endpoint("a", web.address))
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        for word in WORDS[:4]:
            await ask(host.setup.http_port, f"/{word}")

        write_message(agent, ControlKind.SAMPLE_REQUEST, 7, "shop", 0)

        number, urls = await wait_for_message(output, ControlKind.QUERY_RESULT)
        assert (number, len(urls)) == (7, 4)
