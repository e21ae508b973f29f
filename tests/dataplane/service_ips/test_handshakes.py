"""Tests that a closed port of a service refuses the handshake, on a real bridge."""

import shutil
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.dataplane.service_ips.handshakes import extract_syn
from tests.dataplane.network_namespace import run_in_network_namespace
from tests.dataplane.service_ips import handshake_scenarios as scenarios


def play(scene: Callable[..., object], filters_bridges: bool = False) -> None:
    run_in_network_namespace(
        "from tests.dataplane.bridge_scenarios import play\n"
        f"from {scenarios.__name__} import *; play({scene.__name__}, {filters_bridges})"
    )


@pytest.mark.parametrize("filters_bridges", [False, pytest.param(True, marks=pytest.mark.full)])
@pytest.mark.parametrize(
    "scene",
    [
        scenarios.a_port_is_refused_until_the_moment_it_opens,
        scenarios.a_handshake_waits_for_the_next_task,
    ],
)
@pytest.mark.root
def test_handshake_scenario_on_a_real_bridge(scene: Callable[..., object], filters_bridges: bool) -> None:
    play(scene, filters_bridges)


@pytest.mark.full
def test_nc_and_haproxy_see_a_closed_port() -> None:
    assert shutil.which("nc") and shutil.which("haproxy"), "apt-get install netcat-openbsd haproxy"
    play(scenarios.real_clients_fail_over)


@pytest.mark.full
def test_psql_fails_over_to_its_second_host() -> None:
    assert scenarios.POSTGRESQL, "apt-get install postgresql"
    play(scenarios.psql_tries_the_next_host)


@given(st.binary(max_size=120))
def test_malformed_packets_are_ignored(packet: bytes) -> None:
    syn = extract_syn(packet)

    assert syn is None or len(syn) >= 40
