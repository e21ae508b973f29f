"""Parsing network policy, internal networks, load balancing and scale-to-zero settings."""

from typing import Any

import pytest

from swarmlet.model.service.balancing import Balancing, ConnectionLimits, Locality
from swarmlet.model.service.callers import AllowedSource
from tests.compose.compose_builders import parse, parse_error

FILE = """
services:
  web: {{image: web}}
  my.db: {{image: db}}
  debug: {{image: web, profiles: [debug]}}
  db:
    image: db
    {also}
    x-swarmlet: {{{ours}}}
networks: {{back: null}}
"""


def spec_of(ours: str, also: str = "ports: []") -> Any:
    return parse(FILE.format(ours=ours, also=also)).spec.services["db"]


@pytest.mark.parametrize(
    ("written", "callers"),
    [
        ("[]", ()),
        ("[web, batch.reports]", (AllowedSource(service="shop.web"), AllowedSource(service="batch.reports"))),
        ("[my.db, debug]", (AllowedSource(service="shop.my.db"), AllowedSource(service="shop.debug"))),
        (
            "[10.0.0.0/8, 192.0.2.7, 'fd00::/8']",
            tuple(AllowedSource(addresses=cidr) for cidr in ("10.0.0.0/8", "192.0.2.7/32", "fd00::/8")),
        ),
        ("[{network: back, ports: [9100]}]", (AllowedSource(network="shop_back", ports=(9100,)),)),
    ],
)
def test_allow_from_accepts_services_networks_and_addresses(written: str, callers: tuple[AllowedSource, ...]) -> None:
    assert spec_of(f"allow_from: {written}").allow_from == callers


def test_allow_from_entry_in_dns_name_order_warns() -> None:
    stack = parse(FILE.format(ours="", also="")).spec.name
    (warning,) = parse(FILE.format(ours=f"allow_from: [web.{stack}]", also="")).warnings
    assert "is a service of the stack web; for this stack's write 'web'" in str(warning)


def test_balancing_and_proxy_protocol_are_parsed() -> None:
    spec = spec_of("balance: {prefer: zone, sticky: true}, proxy_protocol: [443, 80, 80]")
    assert spec.balancing == Balancing(prefer=Locality.ZONE, sticky=True)
    assert spec.template.proxy_protocol == (80, 443)


def test_port_names_that_are_dns_labels_are_kept() -> None:
    ports = "ports: [{target: 53, protocol: udp, name: DNS}, {target: 80, name: for people}, 443]"
    assert spec_of("", ports).port_names == {"_dns._udp": 53}


def test_connection_limits_and_timeouts_are_parsed() -> None:
    spec = spec_of("connections: {max: 9, idle: 1m, udp_idle: 5s, drain: 20s}")
    assert (spec.connections, spec.template.drain_s) == (ConnectionLimits(count_max=9, idle_s=60, udp_idle_s=5), 20)


def test_all_callers_are_allowed_by_default() -> None:
    assert spec_of("").allow_from is None


@pytest.mark.parametrize(
    ("ours", "also", "says"),
    [
        ("allow_from: [wep]", "ports: []", "no service of this stack is called 'wep', write web"),
        ("allow_from: [10.0.0.1/8]", "ports: []", "write 10.0.0.0/8"),
        ("allow_from: [{ports: [80]}]", "ports: []", "must name one of three"),
        ("allow_from: ''", "ports: []", "must be a list"),
        ("allow_from: [web]", "network_mode: host", "cannot be combined with 'network_mode: host'"),
        ("allow_from: [web], pod: p", "ports: []", "cannot be combined with 'pod'"),
        ("scale_to_zero: {idle: 1s}", "ports: []", "write at least 5s"),
        ("scale_to_zero: {}", "deploy: {endpoint_mode: dnsrr}", "cannot be combined with 'endpoint_mode: dnsrr'"),
        ("scale_to_zero: {}", "deploy: {mode: global}", "cannot be combined with 'mode: global'"),
        ("proxy_protocol: [80]", "network_mode: host", "cannot be combined with 'network_mode'"),
        ("exclusive: true, connections: {drain: 1m}", "ports: []", "could outlast its lease"),
    ],
)
def test_invalid_network_settings_are_rejected_with_a_fix(ours: str, also: str, says: str) -> None:
    assert says in str(parse_error(FILE.format(ours=ours, also=also)))


@pytest.mark.parametrize(
    ("networks", "is_isolated"),
    [("[back]", True), ("[back, front]", False), ("[default]", False), ("[back, shut]", True)],
)
def test_service_with_only_internal_networks_is_isolated(networks: str, is_isolated: bool) -> None:
    text = f"""
services: {{db: {{image: db, networks: {networks}}}}}
networks: {{back: {{internal: true}}, front: null, shut: {{internal: true, name: vault}}}}
"""
    assert parse(text).spec.services["db"].isolated is is_isolated


def test_misplaced_allow_from_suggests_moving_it_not_removing_it() -> None:
    assert "move it below 'x-swarmlet'" in str(parse_error(FILE.format(ours="", also="allow_from: [web]")))
