"""These tests run on uvloop, the event loop of the agent and the proxy."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest
import uvloop

from swarmlet.network.proxy.tasks_here import TasksHere
from tests.network.traffic_host import Host


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture(params=["at once", "after a wait"])
def is_joined_at_once(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Both ways of a client to a task on the proxy's own host: by a `SocketPipe`, and by two of `Pipe`."""
    if request.param != "at once":
        monkeypatch.setattr(TasksHere, "connect_at_once", lambda *_: None)
    return bool(request.param == "at once")


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    made = Host(tmp_path)
    yield made
    for process in made.started:
        process.kill()
        process.wait()
