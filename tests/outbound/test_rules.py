"""Which addresses are refused, and which proxy is used."""

import pytest
from yarl import URL

from swarmlet.agent.from_config import load_outbound_rules
from swarmlet.node.config import ConfigError
from swarmlet.outbound.errors import AddressRefused
from swarmlet.outbound.rules import OutboundRules
from tests.api.api_builders import a_config


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "127.8.9.1", "0.0.0.0", "::", "::1", "::ffff:127.0.0.1", "64:ff9b::7f00:1"),
        *("169.254.169.254", "100.100.100.200", "fe80::1%eth0", "fd00:ec2::254", "::ffff:169.254.169.254"),
        *("10.210.3.7", "10.211.0.9", "::ffff:10.210.3.7", "fd73:776d:6c74::ad2:307"),
    ],
)
def test_loopback_metadata_tasks_and_services_are_refused_by_default(host: str) -> None:
    with pytest.raises(AddressRefused, match=r"outbound\.allow"):
        load_outbound_rules(a_config("")).check_address(host, 80)


@pytest.mark.parametrize("host", ["10.0.0.5", "192.168.1.2", "100.64.0.7", "203.0.113.9", "fd00::5", "2001:db8::1"])
def test_private_and_public_addresses_are_allowed(host: str) -> None:
    load_outbound_rules(a_config("")).check_address(host, 80)


def test_an_exception_covers_its_address_and_port() -> None:
    rules = load_outbound_rules(a_config('outbound.allow = ["127.0.0.1:3000", "[::1]"]'))

    rules.check_address("127.0.0.1", 3000)
    rules.check_address("::1", 22)
    for host, port in (("127.0.0.1", 3001), ("127.0.0.2", 3000)):
        with pytest.raises(AddressRefused, match=f'add "{host}:{port}" to'):
            rules.check_address(host, port)


def test_an_exception_is_an_address_and_not_a_name() -> None:
    with pytest.raises(ConfigError, match="not a host name"):
        a_config('outbound.allow = ["localhost:3000"]')


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("example.org", "example.org a.example.org localhost 127.0.0.2", "anexample.org"),
        (".example.org, *.example.net", "a.example.org a.example.net", "example.org example.net"),
        ("example.org:5000", "example.org:5000", "example.org"),
        ("10.0.0.0/8,192.0.2.1,", "10.1.2.3 192.0.2.1:5000", "192.0.2.2 example.org"),
        ("*", "example.org 10.1.2.3", ""),
    ],
)
def test_no_proxy_is_read_as_go_reads_it(no_proxy: str, direct: str, proxied: str) -> None:
    rules = OutboundRules().use_proxies_of({"https_proxy": "proxy:3128", "NO_PROXY": no_proxy})

    assert {rules.find_proxy(URL(f"https://{host}")) for host in direct.split()} == {None}
    assert all(rules.find_proxy(URL(f"https://{host}")) == "http://proxy:3128" for host in proxied.split())
