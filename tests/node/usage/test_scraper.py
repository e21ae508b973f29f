"""Tests for scraping a task's metrics over a real connection, including bad responses."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from aiohttp import web

from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import Endpoint, Health, NodeUsage, Phase, TaskStatus
from swarmlet.model.service.autoscale import PrometheusMetric
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerSpec, ContainerUsage
from swarmlet.node.usage import scraper
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.node.usage.scraper import PAGE_BYTES_MAX, ScrapeResult, ScrapeTarget, scrape
from tests.network.routing.test_encrypted_headers import KnownTexts
from tests.node.runtime.fake_runtime import FakeRuntime

ONE = TaskId("one")
REQUESTS = PrometheusMetric(port=9100, name="requests_total", target_average=1)
WAITING = PrometheusMetric(port=9100, name="waiting", target_average=1)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Served:
    def __init__(self) -> None:
        self.page = "requests_total 10\nwaiting 3\n"
        self.asked: list[str] = []
        self.handler: Handler = self._answer
        self.port = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(request.path)
        return await self.handler(request)

    async def _answer(self, _request: web.Request) -> web.StreamResponse:
        return web.Response(text=self.page)

    def endpoint(self) -> Endpoint:
        return Endpoint(target_port=9100, host="127.0.0.1", port=self.port)

    async def scraped(self, *metrics: PrometheusMetric) -> ScrapeResult:
        return await scrape([ScrapeTarget(ONE, [self.endpoint()], metrics, "", KnownTexts())])


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    created = Served()
    app = web.Application()
    app.router.add_get("/{path:.*}", created.handle)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    created.port = runner.addresses[0][1]
    yield created
    await runner.cleanup()


async def test_page_is_fetched_once_for_all_its_metrics(served: Served) -> None:
    other = WAITING.model_copy(update={"path": "/other"})

    found = await served.scraped(REQUESTS, WAITING, other)

    assert {key: sum(reading.series.values()) for (_, key), reading in found.readings.items()} == {
        REQUESTS.key: 10,
        WAITING.key: 3,
        other.key: 3,
    }
    assert sorted(served.asked) == ["/metrics", "/other"]
    assert found.problems == {}


async def test_one_unreadable_metric_does_not_hide_the_others(served: Served) -> None:
    served.page = "waiting 3\n"

    found = await served.scraped(REQUESTS, WAITING)

    assert [key for _, key in found.readings] == [WAITING.key]
    assert found.problems == {ONE: "there is no requests_total"}


async def refuse(_request: web.Request) -> web.StreamResponse:
    return web.Response(status=404)


async def send_elsewhere(_request: web.Request) -> web.StreamResponse:
    raise web.HTTPFound("/metrics2")


async def say_far_too_much(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    for _ in range(PAGE_BYTES_MAX // 65_536 + 2):
        await response.write(b"x" * 65_536)
    return response


@pytest.mark.parametrize(
    ("handler", "problem"),
    [
        (refuse, "GET /metrics on port 9100 returned 404"),
        (send_elsewhere, "GET /metrics on port 9100 returned 302"),
        (say_far_too_much, "GET /metrics returned more than 1 MiB"),
    ],
)
async def test_bad_response_is_reported_as_a_problem(served: Served, handler: Handler, problem: str) -> None:
    served.handler = handler

    found = await served.scraped(REQUESTS)

    assert (found.readings, found.problems) == ({}, {ONE: problem})


async def test_endless_response_is_cut_off_at_the_deadline(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scraper, "REQUEST_TIMEOUT_S", 0.05)

    async def never(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        while not request.transport.is_closing():  # type: ignore[union-attr]
            await response.write(b"#\n")
        return response

    served.handler = never

    assert "no response on port 9100" in (await served.scraped(REQUESTS)).problems[ONE]


async def test_closed_port_and_missing_address_are_reported(served: Served) -> None:
    served.port = 1

    assert (await served.scraped(REQUESTS)).problems[ONE].startswith("port 9100: Cannot connect")
    elsewhere = REQUESTS.model_copy(update={"port": 9999})
    assert (await served.scraped(elsewhere)).problems == {ONE: "port 9999 has no address yet"}


async def test_sampling_publishes_the_metrics_of_watched_tasks(served: Served) -> None:
    runtime = FakeRuntime()
    now, published = [0.0], []
    spec = ContainerSpec(ONE, ServiceId("demo.web"), "one", TaskTemplate(image="web:1"))
    await runtime.start(await runtime.create(spec))
    runtime.used[ONE] = ContainerUsage(1.0, 1 << 20)
    status = TaskStatus(
        task=ONE,
        service=ServiceId("demo.web"),
        revision="r",
        phase=Phase.RUNNING,
        health=Health.HEALTHY,
        endpoints=(served.endpoint(),),
    )
    loop = UsageLoop(runtime, lambda: {ONE: status}, dict, lambda: 3, published.append, KnownTexts(), lambda: now[0])

    for at in (0, 5):
        now[0] = at
        served.page = f"requests_total {at * 4}\nwaiting 3\n"
        await loop.sample_and_publish({ONE: (REQUESTS, WAITING)})

    assert published == [NodeUsage(tasks={ONE: (0, 1024)}, metrics={ONE: {REQUESTS.key: 4.0, WAITING.key: 3.0}})]


@pytest.mark.parametrize(
    "page", ['waiting{a="1"} 1e308\nwaiting{a="2"} 1e308\n', "waiting " + "9" * 400, "waiting hunter2"]
)
async def test_t4_26_a_hostile_page_spoils_only_its_own_reading(served: Served, page: str) -> None:
    served.page, other = "requests_total 1\n" + page, TaskId("other")

    found = await scrape(
        [
            ScrapeTarget(ONE, [served.endpoint()], [WAITING], "", KnownTexts()),
            ScrapeTarget(other, [served.endpoint()], [REQUESTS], "", KnownTexts()),
        ]
    )

    assert list(found.readings) == [(other, REQUESTS.key)]
    assert "hunter2" not in found.problems[ONE]


async def test_t4_26_a_stack_of_hanging_tasks_does_not_hold_up_another(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scraper, "CONCURRENCY_MAX", 1)
    other_has_asked = asyncio.Event()

    async def hang_until_the_other_asks(request: web.Request) -> web.StreamResponse:
        if request.path == "/other":
            other_has_asked.set()
        await other_has_asked.wait()
        return web.Response(text="waiting 1\n")

    served.handler = hang_until_the_other_asks
    other = ScrapeTarget(
        TaskId("other"), [served.endpoint()], [WAITING.model_copy(update={"path": "/other"})], "bank", KnownTexts()
    )

    assert not (await scrape([ScrapeTarget(ONE, [served.endpoint()], [WAITING], "shop", KnownTexts()), other])).problems


async def test_a_problem_quotes_no_query_string(served: Served) -> None:
    served.handler = refuse

    found = await served.scraped(WAITING.model_copy(update={"path": "/m?token=hunter2"}))

    assert found.problems == {ONE: "GET /(hidden) on port 9100 returned 404"}


@pytest.mark.parametrize(("stack", "requested_paths"), [("shop", ["/hidden"]), ("blog", [])])
async def test_an_encrypted_path_is_decrypted_only_for_its_own_stack(
    served: Served, stack: str, requested_paths: list[str]
) -> None:
    metric = WAITING.model_copy(update={"path": "\0shop:/hidden"})

    result = await scrape([ScrapeTarget(ONE, [served.endpoint()], [metric], stack, KnownTexts())])

    assert served.asked == requested_paths
    assert ((ONE, metric.key) in result.readings) == bool(requested_paths)
