"""Finding conflicts between a new node and its host: ports in use, overlapping routes, and firewall rules."""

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
"""The ports that a node listens on, each as a protocol and an offset from the node's peer port."""


def find_collisions(facts: HostFacts, config: Config) -> Iterator[Collision]:
    """Yield the collisions of a node that would have this configuration."""
    yield from _check_ports(facts, config)
    service_range = config.proxy.service_addresses
    task_range = config.proxy.task_addresses
    if config.runtime.kind != "podman" or not service_range:
        return

    for key, addresses in (("proxy.service_addresses", service_range), ("proxy.task_addresses", task_range)):
        if addresses and (route := find_overlapping_network(addresses, facts.routes)):
            problem = describe_range_overlap(IpRangeOverlap(key, addresses, f"its route to {route}"))
            yield Collision(f"{problem.message}: {problem.fix} with --set")

    if not task_range:
        return
    discovery_port = facts.port + 2  # where the data plane serves service discovery to tasks
    if input_problem := detect_firewall_problem(facts.ruleset, discovery_port, task_range):
        yield Collision(input_problem)
    if chain := find_blocking_chain(facts.ruleset, "forward", task_range):
        fix = describe_forwarding_fix(facts.ruleset, task_range)
        if chain.table in IPTABLES:  # Podman 4 adds its own exceptions to that table
            yield Collision(f"with Podman 5, {FORWARDING_BLOCKED}: {fix}", is_fatal=False)
        else:
            yield Collision(f"{FORWARDING_BLOCKED}: {fix}")


def _check_ports(facts: HostFacts, config: Config) -> Iterator[Collision]:
    """Yield a collision for each port that the node needs and another program listens on."""
    # From each line of `ss` output, extract the protocol, the local port and, if shown, the program's name.
    sockets = re.findall(r'(?m)^(tcp|udp) +(?:\S+ +){3}\S+:(\d+) +\S+(?: +users:\(\("([^"]*)")?', facts.sockets)
    program_by_port = {}
    for protocol, port_text, program in sockets:
        program_by_port[protocol, int(port_text)] = program or "another program"

    required_ports = [("tcp", config.api.listen.port)]
    required_ports += [(protocol, facts.port + offset) for protocol, offset in OWN_PORTS]
    for protocol, port in required_ports:
        if owner := program_by_port.get((protocol, port)):
            yield Collision(f"{owner} uses {protocol.upper()} port {port}, which swarmlet needs: stop it, or move it")
    for port in config.ingress.ports:
        if owner := program_by_port.get(("tcp", port)):
            yield Collision(f"{owner} uses TCP port {port}, so the ingress cannot listen there", is_fatal=False)
