"""The engine client, against a server that misbehaves in ways a real Podman cannot be made to."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from swarmlet.node.runtime.interface import NoSuchContainer, RuntimeUnavailable
from swarmlet.node.runtime.podman.client_pool import SLOW_S
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.responses import UnexpectedResponse

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def engine_served_by(handler: Handler, directory: Path) -> AsyncIterator[PodmanEngine]:
    runner = web.ServerRunner(web.Server(handler, handler_cancellation=True))
    await runner.setup()
    await web.UnixSite(runner, directory / "a b").start()  # podman-py would turn the space into a plus sign
    engine = PodmanEngine(f"unix://{directory}/a b", workers=1)
    try:
        yield engine
    finally:
        await engine.close()
        await runner.cleanup()


def always(body: bytes, status: int = 200) -> Handler:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(body=body, status=status)

    return respond


async def test_requests_are_sent_by_podman_py(tmp_path: Path) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.json_response({"Id": request.headers["User-Agent"]}, status=201)

    async with engine_served_by(respond, tmp_path) as engine:
        assert (await engine.create_container({})).startswith("PodmanPy/")


async def test_a_failed_connect_names_its_cause_and_leaks_no_socket(tmp_path: Path) -> None:
    engine = PodmanEngine(f"unix://{tmp_path}/missing", workers=1)

    with pytest.raises(RuntimeUnavailable, match=r"/missing: .*No such file or directory"):
        await engine.ping()

    await engine.close()
    gc.collect()  # an unclosed socket warns now, and warnings fail the test


async def test_proxy_variables_and_the_users_podman_configuration_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "containers").mkdir()
    (tmp_path / "containers/containers.conf").write_text("not TOML")

    async with engine_served_by(always(b"0"), tmp_path) as engine:
        await engine.ping()
        assert await engine.streams.wait("c1") == 0


async def test_a_server_error_is_not_taken_for_a_missing_object(tmp_path: Path) -> None:
    async with engine_served_by(always(b'{"message": "database is locked"}', 500), tmp_path) as engine:
        with pytest.raises(EngineRefused, match=r"^database is locked$"):
            await engine.has_image("example.com/web:1")


async def test_not_found_means_a_missing_container_only_if_the_request_names_one(tmp_path: Path) -> None:
    async with engine_served_by(always(b'{"message": "no such image"}', 404), tmp_path) as engine:
        with pytest.raises(NoSuchContainer):
            await engine.start_container("c1")
        with pytest.raises(EngineRefused, match="no such image"):
            await engine.create_container({})


async def test_a_list_tolerates_a_new_form_of_an_optional_field(tmp_path: Path) -> None:
    body = b'[{"Id": "a", "StartedAt": "in a new form"}, {"Id": "b"}]'
    async with engine_served_by(always(body), tmp_path) as engine:
        assert [row.id for row in await engine.list_containers([])] == ["a", "b"]


@pytest.mark.parametrize(
    "body", [b'[{"Id": "a"}, {"Id": {"new": "form"}}]', b'{"message": "no list"}', b"null", b"<p>"]
)
async def test_an_unreadable_list_is_not_taken_for_an_empty_one(tmp_path: Path, body: bytes) -> None:
    async with engine_served_by(always(body), tmp_path) as engine:
        with pytest.raises(UnexpectedResponse):
            await engine.list_containers([])


async def test_a_request_without_a_response_fails_at_its_deadline(tmp_path: Path) -> None:
    async def hang(_: web.BaseRequest) -> web.Response:
        return await asyncio.Future()

    async with engine_served_by(hang, tmp_path) as engine:
        with pytest.raises(RuntimeUnavailable, match=r"no response within 0\.05 s to inspect an exec session"):
            await engine.inspect_exec("s1", timeout_s=0.05)


async def test_a_cancelled_write_keeps_its_slot_and_delays_neither_reads_nor_pings(tmp_path: Path) -> None:
    arrived, released = asyncio.Event(), asyncio.Event()
    completed: list[str] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        if request.path.endswith("/slow/start"):
            arrived.set()
            await released.wait()
        if request.method == "POST":
            completed.append(request.path.split("/")[-2])
        return web.Response(status=204)

    async with engine_served_by(respond, tmp_path) as engine:
        slow = asyncio.create_task(engine.start_container("slow"))
        await arrived.wait()
        slow.cancel()
        queued = asyncio.create_task(engine.start_container("queued"))
        await engine.ping()
        assert await engine.has_pod("p1")
        released.set()
        await queued

    assert completed == ["slow", "queued"]


async def test_an_initialised_container_starts_while_others_are_still_being_initialised(tmp_path: Path) -> None:
    arrived, released = asyncio.Event(), asyncio.Event()
    completed: list[str] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        if request.path.endswith("/init"):
            arrived.set()
            await released.wait()
        completed.append(request.path.split("/")[-2])
        return web.Response(status=204)

    async with engine_served_by(respond, tmp_path) as engine:
        others = [asyncio.create_task(engine.init_container(name)) for name in ("second", "third")]
        await arrived.wait()
        starting = asyncio.create_task(engine.start_container("first"))
        await asyncio.wait([starting], timeout=SLOW_S / 2)
        released.set()
        await asyncio.gather(starting, *others)

    assert completed == ["first", "second", "third"]


async def test_replicas_share_their_reads_of_one_image(tmp_path: Path) -> None:
    requested: list[str] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        requested.append(request.path.split("/")[-2])
        return web.json_response({"Id": requested[-1]})

    async with engine_served_by(respond, tmp_path) as engine:
        names = ["web"] * 10 + ["db"]
        images = await asyncio.gather(*map(engine.inspect_image, names))

    assert [image.id for image in images] == names
    assert sorted(requested) == ["db", "web", "web"]
