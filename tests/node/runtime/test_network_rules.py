"""Tests for detecting a network's firewall rules, as written by netavark's iptables and nftables drivers."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from swarmlet.node.runtime.podman import network_rules
from swarmlet.node.runtime.podman.network_rules import FirewallRuleRepairer, has_outbound_rules

IPTABLES = """\
table ip nat {
	chain POSTROUTING {
		type nat hook postrouting priority srcnat; policy accept;
		counter packets 3 bytes 180 jump NETAVARK-HOSTPORT-MASQ
		ip saddr 10.88.0.0/16 counter packets 1 bytes 60 jump NETAVARK-1D8721804F16F
	}
}
"""
NFTABLES = """\
table inet netavark {
	chain POSTROUTING {
		type nat hook postrouting priority srcnat; policy accept;
		ip saddr 10.88.0.0/16 jump nv_2f259bab_10_88_0_0_nm16
	}
}
"""


@pytest.mark.parametrize("ruleset", [IPTABLES, NFTABLES])
def test_outbound_rules_are_detected_by_the_jump_to_the_network_chain(ruleset: str) -> None:
    assert has_outbound_rules(ruleset, "10.88.0.0/16")
    assert not has_outbound_rules(ruleset, "10.89.0.0/24")
    assert not has_outbound_rules("", "10.88.0.0/16")


def test_agent_rules_are_not_mistaken_for_engine_rules() -> None:
    own = "table ip swarmlet_8423 {\n\tip saddr 10.88.0.0/16 ip daddr 10.211.0.0/16 jump redirected"
    assert not has_outbound_rules(f"{own}\n}}\n", "10.88.0.0/16")
    assert has_outbound_rules(f"{own}\n}}\n{NFTABLES}", "10.88.0.0/16")


@pytest.mark.parametrize(
    ("read", "mended"),
    [
        (["", "", "", NFTABLES] * 3, [False, True] * 3),
        (["", ""] * 3, [False] * 10),
    ],
    ids=["flushed again while they are put back", "held by another firewall"],
)
async def test_rule_repair_gives_up_after_repeated_failures(
    monkeypatch: pytest.MonkeyPatch, read: list[str], mended: list[bool]
) -> None:
    """`read` lists the rulesets that `nft` returns, before and after each attempt."""
    rulesets = iter(read)

    async def ruleset() -> str:
        return next(rulesets)

    monkeypatch.setattr(network_rules, "_read_ruleset", ruleset)
    podman: Any = SimpleNamespace(temporary_pod=nullcontext)
    rules = FirewallRuleRepairer(podman, podman, lambda: ["10.88.0.2"])
    rules._subnets_by_network = {"podman": ("10.88.0.0/16",)}

    assert [await rules.restore_rules() for _ in mended] == mended
    assert next(rulesets, None) is None
