"""What a new node would collide with on its host: ports in use, routes, and firewalls."""

import re
from collections.abc import Iterator

from swarmlet.dataplane.host.host_networks import find_overlapping_network
from swarmlet.dataplane.service_ips.firewalls import IPTABLES, find_blocking_chain
from swarmlet.dataplane.service_ips.kernel import FORWARDING_BLOCKED, describe_forwarding_fix, detect_firewall_problem
from swarmlet.features.machines.doctor.host.checks import describe_range_overlap
from swarmlet.features.machines.doctor.host.facts import IpRangeOverlap
from swarmlet.features.machines.ssh.facts import Collision, HostFacts
from swarmlet.node.config import Config

OWN_PORTS = ("tcp", 0), ("udp", 0), ("tcp", 1), ("tcp", 2), ("udp", 2), ("udp", 3)
"""Protocols, and offsets from the peer port."""


def find_collisions(facts: HostFacts, config: Config) -> Iterator[Collision]:
    """Yield the collisions of a node that would have this configuration."""
    yield from _check_ports(facts, config)
    services = config.proxy.service_addresses
    tasks = config.proxy.task_addresses
    if config.runtime.kind != "podman" or not services:
        return

    for key, addresses in (("proxy.service_addresses", services), ("proxy.task_addresses", tasks)):
        if addresses and (route := find_overlapping_network(addresses, facts.routes)):
            problem = describe_range_overlap(IpRangeOverlap(key, addresses, f"its route to {route}"))
            yield Collision(f"{problem.message}: {problem.fix} with --set")

    if not tasks:
        return
    if input_problem := detect_firewall_problem(facts.ruleset, facts.port + 2, tasks):
        yield Collision(input_problem)
    if chain := find_blocking_chain(facts.ruleset, "forward", tasks):
        fix = describe_forwarding_fix(facts.ruleset, tasks)
        if chain.table in IPTABLES:  # Podman 4 adds its own exceptions to that table
            yield Collision(f"with Podman 5, {FORWARDING_BLOCKED}: {fix}", is_fatal=False)
        else:
            yield Collision(f"{FORWARDING_BLOCKED}: {fix}")


def _check_ports(facts: HostFacts, config: Config) -> Iterator[Collision]:
    sockets = re.findall(r'(?m)^(tcp|udp) +(?:\S+ +){3}\S+:(\d+) +\S+(?: +users:\(\("([^"]*)")?', facts.sockets)
    holders = {}
    for protocol, port_text, program in sockets:
        holders[protocol, int(port_text)] = program or "another program"

    required_ports = [("tcp", config.api.listen.port)]
    required_ports += [(protocol, facts.port + offset) for protocol, offset in OWN_PORTS]
    for protocol, port in required_ports:
        if holder := holders.get((protocol, port)):
            yield Collision(f"{holder} uses {protocol.upper()} port {port}, which swarmlet needs: stop it, or move it")
    for port in config.ingress.ports:
        if holder := holders.get(("tcp", port)):
            yield Collision(f"{holder} uses TCP port {port}, so the ingress cannot listen there", is_fatal=False)
