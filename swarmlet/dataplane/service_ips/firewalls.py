"""Finds the chain of another program's firewall that would drop a task's packet, in the output of `nft list ruleset`.

One table cannot accept what another drops, so each base chain is followed on its own, in the order of its rules. A
packet is blocked if it reaches a `policy drop`, or a rule that drops or rejects everything, without meeting an
exception. This is a heuristic: an exception names the tasks' addresses, their bridge or the port, or has no condition.
"""

import re
from collections.abc import Mapping
from ipaddress import ip_network
from typing import Literal, NamedTuple

from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX

IPTABLES = "ip filter", "ip6 filter"
"""The tables that iptables, ufw and Docker write to."""
FIREWALLD = "inet firewalld"
"""Not analyzed, since Podman changes its zones at run time."""
JUMPS_MAX = 16
"""The kernel's limit."""
_NOISE = re.compile(r'counter( packets \d+ bytes \d+)?|(comment|log prefix) "[^"]*"|xt match "?comment"?|\blog\b')
"""Matches the parts of a rule that do not affect its verdict: counters, comments and logging."""
_RULE = re.compile(r'(.*?)\s*(accept|drop|reject|return|xt target "?REJECT"?|(?:jump|goto) (\S+))( with .*)?')
"""Splits a rule into its conditions, its verdict, and the target chain of a jump or goto."""


class Chain(NamedTuple):
    """A base chain, such as `Chain("ip filter", "INPUT")`."""

    table: str
    name: str


class _Packet(NamedTuple):
    subnet: str
    port: int


def find_blocking_chain(ruleset: str, hook: Literal["input", "forward"], subnet: str, port: int = 0) -> Chain | None:
    """Return a chain that blocks new connections from a subnet of tasks, to one port of the host or to anywhere."""
    family = "ip6" if ":" in subnet else "ip"
    # The listing has a `table FAMILY NAME { … }` block for each table, with its chains indented by one tab.
    for table, body in re.findall(rf"(?ms)^table ((?:{family}|inet) \S+) \{{(.*?)^\}}", ruleset):
        if table == FIREWALLD:
            continue
        chains = dict(re.findall(r"(?ms)^\tchain (\S+) \{(.*?)^\t\}", body))
        for name, rules in chains.items():
            base_chain = re.search(rf"hook {hook} [^;]*;\s*policy (\w+)", rules)
            if base_chain is None:
                continue
            policy = base_chain[1]
            verdict = _evaluate_chain(chains, name, _Packet(subnet, port), JUMPS_MAX) or policy
            if verdict == "drop":
                return Chain(table, name)
    return None


def _evaluate_chain(chains: Mapping[str, str], name: str, packet: _Packet, jumps_left: int) -> str:
    """Return "accept" or "drop", or "" if the packet may leave the chain without a verdict."""
    if not jumps_left:
        return ""
    for line in chains.get(name, "").splitlines():
        rule = _RULE.fullmatch(_NOISE.sub("", line).strip())
        if rule is None or _excludes(rule[1], packet):
            continue
        conditions = rule[1]
        verdict = rule[2]
        target = rule[3]
        # An `accept` counts only if it seems meant for tasks: the rule has no condition, or one on source addresses,
        # ports or the tasks' interfaces. A jump to a `target` chain passes, as the recursion tests that chain's rules.
        is_for_tasks = (
            target or not conditions or re.search(f'ip6? saddr|dport|iifname !=|"{TASK_BRIDGE_PREFIX}', conditions)
        )

        if verdict == "return":
            return ""
        if target:
            verdict = _evaluate_chain(chains, target, packet, jumps_left - 1)
        if verdict == "accept" and is_for_tasks:
            return verdict
        # Other conditions are not evaluated, so only a rule without any is known to block the packet.
        is_drop_or_reject = verdict not in ("accept", "")
        if is_drop_or_reject and not conditions:
            return "drop"
    return ""


def _excludes(conditions: str, packet: _Packet) -> bool:
    """Return whether a rule is for other sources, interfaces or ports."""
    # The rule lists source addresses, as `{ A, B }` or singly, and none of them overlaps the tasks' subnet.
    sources = re.search(r"ip6? saddr (\{[^}]*\}|[\da-f.:/]+(?!\S))", conditions)
    if sources and not any(_overlaps(source, packet.subnet) for source in re.split(r"[\s,]+", sources[1])):
        return True
    # The rule names an input interface that is not a task bridge.
    if re.search(rf'iif(name)? "(?!{TASK_BRIDGE_PREFIX})', conditions):
        return True
    # The rule lists destination ports or ranges, such as `{ 22, 8000-8100 }`, which may not include the packet's.
    if ports := re.search(r"dport (\{[^}]*\}|\S+)", conditions):
        ranges = re.findall(r"(\d+)(?:-(\d+))?", ports[1])
        return not any(int(first) <= packet.port <= int(last or first) for first, last in ranges)
    return False


def _overlaps(source: str, subnet: str) -> bool:
    try:
        return ip_network(source, strict=False).overlaps(ip_network(subnet))
    except ValueError:  # a range, or another part of a concatenation
        return False
