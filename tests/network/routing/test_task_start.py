"""Tests for the wait before a task's program runs."""

import asyncio
from contextlib import suppress

import pytest

from lab.certificates import CA
from swarmlet._util.waiting import ChangeSignal
from swarmlet.dataplane.launch import launch_process
from swarmlet.model.frozen import encode
from swarmlet.model.objects import ServiceIp
from swarmlet.model.observed import ObservedState
from swarmlet.network.routing import supervisor, task_start
from tests.dataplane.dataplane_host import DataPlaneHost
from tests.network.network_builders import ALICE, a_service, a_state, a_task, a_template
from tests.network.routing.test_controller import a_controller


async def test_task_waits_for_its_service_ip_unless_the_service_is_gone(
    host: DataPlaneHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_start, "SERVICE_IP_WAIT_S", 3600.0)
    monkeypatch.setattr(
        supervisor,
        "launch_process",
        lambda *arguments: host.started.append(launch_process(*arguments)) or host.started[-1],
    )
    task = a_task("t1", ALICE, a_template())
    state, changed = a_state(a_service("web", a_template()), task), ChangeSignal()
    data_plane = a_controller(host.directory, host.setup, CA.credentials(ALICE))
    data_plane.supervisor.needed.set()
    running = asyncio.create_task(data_plane.run(lambda: state, ObservedState, dict, changed))
    try:
        waiting = asyncio.create_task(task_start.wait_for_task_network(data_plane, lambda: state, changed, task))
        await asyncio.wait_for(task_start.wait_for_task_network(data_plane, a_state, changed, task), 30)
        assert await data_plane.wait_until_applied(30)
        assert not waiting.done()

        service_ip = ServiceIp(address="10.211.0.5", service=task.service)
        state.put(service_ip.key, encode(service_ip), 9)
        changed.notify()
        await asyncio.wait_for(waiting, 30)
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
