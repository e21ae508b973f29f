"""The tests before hosts are set up: what is on each host, and whether the hosts and the cluster reach each other."""

import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from swarmlet.client import ApiClient
from swarmlet.client.ssh import SshDestination
from swarmlet.features.machines.commands.provisioning.logins import format_api_address, run_on_all
from swarmlet.features.machines.endpoints import SEND_PROBES
from swarmlet.features.machines.schema.doctor import PROBES_MAX, PortProbe, ProbeRequest
from swarmlet.features.machines.ssh import probing, steps
from swarmlet.features.machines.ssh.collisions import find_collisions
from swarmlet.features.machines.ssh.connection import HostConnection
from swarmlet.features.machines.ssh.declaration import HOSTS_MAX
from swarmlet.features.machines.ssh.facts import HostFacts, IpAddress, parse_ip
from swarmlet.features.machines.ssh.reach import CLUSTER, Peer, Port, Probe, list_probes
from swarmlet.model.ids import is_private_address
from swarmlet.node.config import Config
from swarmlet.node.config.loader import ConfigFile

SSH_CONFIG_TIMEOUT_S = 30.0


def examine_host(host: HostConnection, settings: Sequence[str], voter: str = "") -> HostFacts:
    """Collect a host's facts, its public address behind NAT, and its conflicts with a node that has these settings."""
    facts = steps.inspect_host(host, voter)
    nat_address = None
    for address in _resolve(host.destination):
        if not is_private_address(str(address)) and address not in facts.addresses:
            nat_address = address
            break
    facts = facts._replace(nat_address=nat_address)

    # On a host that is already a node, swarmlet's own ports and routes would look like conflicts.
    if facts.is_configured or facts.is_running or facts.has_run:
        return facts
    # The name and address are placeholders. Only the ports and IP ranges matter here.
    config_file = ConfigFile(Path("/etc/swarmlet/node.toml"), 'name = "new"\naddress = "::"', tuple(settings))
    config = Config.parse(config_file)
    return facts._replace(collisions=tuple(find_collisions(facts, config)))


def probe_hosts(client: ApiClient, peers: Sequence[Peer], hosts: Mapping[str, HostConnection]) -> dict[Probe, bool]:
    """Test the ports between new hosts and live members (the peers), and return whether each probe arrived.

    Each probe carries a unique token. `hosts` has the SSH connections by node name. Raises `SwarmletError`.
    """
    prefix = probing.create_token_prefix()
    tokens = {probe: f"{prefix}{number}" for number, probe in enumerate(list_probes(peers))}
    new_peers = [peer for peer in peers if peer.is_new]
    if not new_peers or not tokens:
        return {}

    def send(source: str) -> list[str]:
        source_tokens = {probe: token for probe, token in tokens.items() if probe.source == source}
        if source == CLUSTER:
            return _send_from_cluster(client, source_tokens)
        return probing.send_probes(hosts[source], source_tokens)

    try:
        # Start a listener on each new host, send all probes, and then ask the listeners which tokens they have got.
        run_on_all(lambda peer: probing.start_listening(hosts[peer.name], peer.port), new_peers)
        sources = [CLUSTER, *(peer.name for peer in new_peers)]
        sender_reports = run_on_all(send, sources, parallel=HOSTS_MAX)
        listener_reports = run_on_all(
            lambda peer: probing.collect_tokens(hosts[peer.name], peer.port, prefix), new_peers
        )
    finally:
        run_on_all(probing.stop_listening, [hosts[peer.name] for peer in new_peers])

    # A probe to a new host has arrived if that host's listener got its token. A member runs no listener, so a probe
    # to it has arrived if the sender reports its token as connected.
    sender_report_lines: set[str] = set()
    for lines in sender_reports:
        sender_report_lines.update(lines)
    tokens_by_listener = {}
    for listener, lines in zip(new_peers, listener_reports, strict=True):
        tokens_by_listener[listener.name] = set(lines)
    results = {}
    for probe, token in tokens.items():
        arrived_tokens = tokens_by_listener.get(probe.target.name, sender_report_lines)
        results[probe] = token in arrived_tokens

    # The relay port belongs to a member's data plane. If it refuses connections and nobody has reached it, the data
    # plane is simply not running. That is not a network problem, so such a probe counts as passed.
    relaying_peers = set()
    for probe, has_arrived in results.items():
        if has_arrived and probe.port is Port.RELAY:
            relaying_peers.add(probe.target)
    for probe, token in tokens.items():
        was_refused = f"{token} refused" in sender_report_lines
        if probe.port is Port.RELAY and probe.target not in relaying_peers and was_refused:
            results[probe] = True
    return results


def _send_from_cluster(client: ApiClient, tokens: Mapping[Probe, str]) -> list[str]:
    """Let a voter send probes, and return the tokens of those that connected."""
    probes = []
    for probe, token in tokens.items():
        port_probe = PortProbe(
            protocol="udp" if probe.port.protocol == "udp" else "tcp",
            ip=probe.address,
            port=probe.target.port + probe.port.offset,
            token=token,
        )
        probes.append(port_probe)

    connected_tokens: list[str] = []
    for first in range(0, len(probes), PROBES_MAX):
        request = ProbeRequest(probes=probes[first : first + PROBES_MAX])
        connected_tokens += client.call(SEND_PROBES, body=request).connected
    return connected_tokens


def _resolve(destination: str) -> list[IpAddress]:
    """Return the addresses that ssh would connect to, IPv4 first, as far as this computer can tell."""
    parsed = SshDestination.parse(format_api_address(destination))
    assert parsed is not None
    with suppress(OSError, UnicodeError, subprocess.SubprocessError):
        command = ["ssh", "-G", *parsed.build_arguments()]
        output = subprocess.run(command, capture_output=True, text=True, timeout=SSH_CONFIG_TIMEOUT_S, check=True)
        # `ssh -G` prints the effective configuration as `key value` lines.
        options = {}
        for line in output.stdout.splitlines():
            key, _, value = line.partition(" ")
            options[key] = value
        # With a ProxyCommand, the host name may resolve to the tunnel's provider instead of the host.
        if "proxycommand" not in options:
            address_infos = sorted(socket.getaddrinfo(options.get("hostname"), 22, type=socket.SOCK_STREAM))
            addresses = []
            for *_, endpoint in address_infos:
                if address := parse_ip(str(endpoint[0])):
                    addresses.append(address)
            return addresses
    return []  # ssh uses a ProxyCommand, or a lookup has failed
