"""Tests for detecting and reporting host ports that other programs use."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

from swarmlet.model.observed import HostPorts
from swarmlet.node import host_reports
from swarmlet.node.host_reports import HostPortsLoop, foreign_ports, listening_ports
from swarmlet.node.runtime.listeners import read_proc_listeners

TABLE = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 352 1 00000000307bc3b4 100
   1: 0100007F:C350 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 353 1 00000000307bc3b4 100
   2: 0100007F:0050 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 354 1 00000000307bc3b4 100
"""


def test_only_listeners_below_the_ephemeral_range_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tcp").write_text(TABLE)
    monkeypatch.setattr(
        host_reports, "listening_sockets", lambda: read_proc_listeners([tmp_path / "tcp", tmp_path / "missing"])
    )

    assert listening_ports("0.0.0.0") == {22: {"0.0.0.0"}}


async def test_only_ports_of_other_programs_are_reported_as_foreign(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_reports, "PORTS_INTERVAL_S", 0.01)
    messages: list[HostPorts] = []
    arrived = asyncio.Event()

    def publish(ports: HostPorts) -> None:
        messages.append(ports)
        if ports.others:
            arrived.set()

    with socket.create_server(("127.0.0.1", 21_001)), socket.create_server(("127.0.0.1", 21_002)):
        loop = asyncio.create_task(HostPortsLoop([21_003], lambda: {21_002}, publish, "0.0.0.0", -1).run())
        async with asyncio.timeout(10):
            await arrived.wait()
        loop.cancel()

    assert (messages[0].agent, messages[0].others) == ((21_003,), ())
    assert 21_001 in messages[-1].others
    assert messages[-1].bound_addresses[21_001] == ("127.0.0.1",)
    assert 21_002 not in messages[-1].others


def test_a_listener_on_another_address_does_not_take_the_port() -> None:
    with socket.create_server(("127.0.0.2", 21_004)), socket.create_server(("0.0.0.0", 21_005)):
        assert listening_ports("127.0.0.3").keys() & {21_004, 21_005} == {21_005}
        assert listening_ports("127.0.0.2").keys() >= {21_004, 21_005}
        assert listening_ports("0.0.0.0").keys() >= {21_004, 21_005}


def test_tcp_and_udp_ports_of_other_users_than_the_data_plane_are_foreign() -> None:
    ports = {21_006, 21_007, 21_008}
    with (
        socket.create_server(("0.0.0.0", 21_006)),
        socket.socket(type=socket.SOCK_DGRAM) as datagrams,
        socket.create_server(("127.0.0.1", 21_008)),
    ):
        datagrams.bind(("0.0.0.0", 21_007))
        assert foreign_ports(os.geteuid() + 1) & ports == {21_006, 21_007}
        assert not foreign_ports(os.geteuid()) & ports
