"""Injection through Compose values that reach firewall rules, paths or the engine (docs/concepts/threats.md)."""

import json

import pytest

from swarmlet.workloads.admission.offline import check_offline
from tests.compose.compose_builders import a_file, parse, parse_error

REST = """
networks: {default: {ipam: {config: [{subnet: 10.5.0.0/24}]}}}
volumes: {data: {}}
configs: {greeting: {content: hello}}
"""


@pytest.mark.parametrize(
    ("keys", "harmless"),
    [
        ("networks: {default: {ipv4_address: TEXT}}", "10.5.0.9"),
        ("ports: [{target: 80, published: 80, host_ip: TEXT}]", "10.0.0.1"),
        ("ports: [{target: 80, published: 80, protocol: TEXT}]", "tcp"),
        ("ports: [{target: 80, published: TEXT}]", "80"),
        ("dns: [TEXT]", "10.0.0.1"),
        ("extra_hosts: {db: TEXT}", "10.0.0.1"),
        ("x-swarmlet: {allow_to_nodes: [TEXT]}", "9100"),
    ],
)
def test_t9_11_nftables_injection_in_addresses_and_ports_is_rejected(keys: str, harmless: str) -> None:
    parse(a_file(keys.replace("TEXT", json.dumps(harmless)), REST))

    for tail in (" }; flush ruleset", "\nflush ruleset", "%x; flush ruleset"):
        assert ":4:" in str(parse_error(a_file(keys.replace("TEXT", json.dumps(harmless + tail)), REST)))


@pytest.mark.parametrize("image", ["--privileged", "../../containers/x/kill?", "nginx; reboot", "nginx\r\nHost: x"])
def test_t9_11_option_and_path_injection_in_image_names_is_rejected(image: str) -> None:
    assert "services.web.image" in str(parse_error(f"services: {{web: {{image: {json.dumps(image)}}}}}"))


@pytest.mark.parametrize(
    "other",
    [
        "privileged: true",
        "pid: host",
        "network_mode: host",
        "volumes: ['data:/data']",
        "configs: [{source: greeting, mode: 0400}]",
    ],
)
def test_userns_mode_auto_is_rejected_with_incompatible_options(other: str) -> None:
    assert "userns_mode: cannot be combined with" in str(parse_error(a_file(f"userns_mode: auto\n{other}", REST)))


def test_t9_11_addresses_are_normalized_and_ipv6_zone_injection_is_rejected() -> None:
    assert parse(a_file("dns: ['::ffff:10.211.0.5']")).spec == parse(a_file("dns: [10.211.0.5]")).spec
    assert "is not a valid IP address" in str(parse_error(a_file('dns: ["::1%x\\nflush ruleset"]')))


def test_t6_10_deeply_nested_config_target_is_rejected() -> None:
    parsed = parse(a_file(f"configs: [{{source: greeting, target: {'/a' * 1500}}}]", REST))

    assert [refusal.rule for refusal in check_offline(parsed.spec, applies_policy=False)] == ["mount-target"]
