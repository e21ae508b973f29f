"""Tests for the agent's data plane controller: configuration updates and restarting a hung process."""

import asyncio
import http.client
import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from lab.certificates import CA
from lab.ports import a_free_port
from swarmlet._util.waiting import ChangeSignal
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.dataplane.launch import launch_process
from swarmlet.dataplane.protocol.messages import ControlKind, DataPlaneConfig
from swarmlet.model.frozen import encode
from swarmlet.model.observed import ObservedState
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.state import ClusterState
from swarmlet.network.routing import controller, supervisor
from tests.dataplane.dataplane_host import DataPlaneHost
from tests.network.network_builders import ALICE, a_service, a_state, a_template, until
from tests.network.routing.test_encrypted_headers import KnownTexts


def a_controller(directory: Path, setup: DataPlaneConfig, contexts: PeerTlsContexts) -> controller.DataPlaneController:
    return controller.DataPlaneController(
        directory,
        setup,
        contexts,
        lambda: ("log", 1, ""),
        KnownTexts(),
        needed=asyncio.Event(),
        get_certificates=lambda: None,
        on_use=lambda _service: None,
        on_canary_counts=lambda _counts: None,
    )


async def test_hung_data_plane_is_killed_and_restarted(host: DataPlaneHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise all published ports of the node would stay down until an operator noticed."""
    monkeypatch.setattr(supervisor, "HEARTBEAT_INTERVAL_S", 1.0)
    monkeypatch.setattr(supervisor, "SILENT_CHECKS_MAX", 8)
    monkeypatch.setattr(
        supervisor,
        "launch_process",
        lambda *arguments: host.started.append(launch_process(*arguments)) or host.started[-1],
    )
    contexts = CA.credentials(ALICE)
    data_plane = a_controller(host.directory, host.setup, contexts)
    data_plane.supervisor.needed.set()
    running = asyncio.create_task(data_plane.run(ClusterState, ObservedState, dict))
    try:
        await until(lambda: data_plane.supervisor._expects_heartbeats and data_plane.supervisor.writer is not None, 30)
        hanging = data_plane.supervisor.pid
        os.kill(hanging, signal.SIGSTOP)

        await until(lambda: data_plane.supervisor.writer is not None and data_plane.supervisor.pid != hanging, 30)
        assert data_plane.problems() == []
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def test_ingress_port_is_open_only_while_a_service_has_routes(
    host: DataPlaneHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        supervisor,
        "launch_process",
        lambda *arguments: host.started.append(launch_process(*arguments)) or host.started[-1],
    )
    setup = host.setup._replace(http_port=a_free_port())
    contexts = CA.credentials(ALICE)
    data_plane = a_controller(host.directory, setup, contexts)
    away = HttpRoute(host="a.example.org", port=80, policy=HttpPolicy(redirect="https://b.example.org"))
    service, changed = a_service("web", a_template()), ChangeSignal()
    answering = service.model_copy(update={"spec": service.spec.model_copy(update={"ingress": (away,)})})
    state = a_state(answering)
    running = asyncio.create_task(data_plane.run(lambda: state, ObservedState, dict, changed))
    try:
        await until(lambda: _status(setup.http_port, "a.example.org") == 308, 30)
        assert _status(setup.http_port, "c.example.org") == 404
        assert "not caught up" in data_plane.ingress_unavailable_reason()
        data_plane.mark_serving(is_caught_up=True)
        assert data_plane.ingress_unavailable_reason() == ""

        state.put(service.key, encode(service), 2)
        changed.notify()
        await until(lambda: _status(setup.http_port, "a.example.org") is None)
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def test_tasks_wait_for_firewall_rules_with_a_timeout(
    host: DataPlaneHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    contexts = CA.credentials(ALICE)
    data_plane = a_controller(host.directory, host.setup, contexts)
    monkeypatch.setattr(controller, "RULES_WAIT_S", 0.0)
    await data_plane.wait_for_firewall_rules()

    monkeypatch.setattr(controller, "RULES_WAIT_S", 3600.0)
    waiting = asyncio.create_task(data_plane.wait_for_firewall_rules())
    await asyncio.sleep(0)
    assert not waiting.done()
    data_plane.on_message(ControlKind.FIREWALL_INSTALLED, ())
    await until(waiting.done)


async def test_wait_for_the_data_plane_is_limited_and_outlasts_its_restart(
    host: DataPlaneHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        supervisor,
        "launch_process",
        lambda *arguments: host.started.append(launch_process(*arguments)) or host.started[-1],
    )
    data_plane = a_controller(host.directory, host.setup, CA.credentials(ALICE))
    data_plane.supervisor.needed.set()
    running = asyncio.create_task(data_plane.run(ClusterState, ObservedState, dict))
    try:
        assert await data_plane.wait_until_applied(30)

        os.kill(data_plane.supervisor.pid, signal.SIGSTOP)
        waiting = asyncio.create_task(data_plane.wait_until_applied(30))
        assert not await data_plane.wait_until_applied(0.1)
        assert not waiting.done()

        os.kill(data_plane.supervisor.pid, signal.SIGKILL)
        assert await waiting
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def test_tasks_do_not_wait_for_a_data_plane_that_cannot_be_started(
    host: DataPlaneHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "build_command_line", lambda _directory: ["/nonexistent"])
    data_plane = a_controller(host.directory, host.setup, CA.credentials(ALICE))
    data_plane.supervisor.needed.set()
    running = asyncio.create_task(data_plane.run(ClusterState, ObservedState, dict))
    try:
        await until(data_plane.problems)
        assert not await asyncio.wait_for(data_plane.wait_until_applied(3600), 30)
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


def _status(port: int, name: str) -> int | None:
    """Return the HTTP status for the host name, or None if nothing listens."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request("GET", "/", headers={"Host": name})
        return connection.getresponse().status
    except ConnectionError:
        return None
    finally:
        connection.close()
