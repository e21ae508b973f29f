"""The facts about a host from which its setup is planned, and the read-only script that collects them."""

import re
from collections import defaultdict
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from swarmlet.model.ids import PEER_PORT

IpAddress = IPv4Address | IPv6Address

LISTENERS = "swarmlet-reach"
"""The name of the transient systemd unit that listens for connectivity probes. An interrupted run may leave it."""
INSPECT = (
    f"set +e; systemctl stop {LISTENERS} 2>/dev/null"
    # `setting KEY` reads a value of node.toml, and `identity KEY` one of identity.json.
    + r"""
fact() { echo "fact:$1=$2"; }
setting() { awk -F "[\"']" "/^$1 *=/ { print \$2; exit }" /etc/swarmlet/node.toml 2>/dev/null; }
data=$(setting data_dir); data=${data:-/var/lib/swarmlet}
identity() { awk -F '"' "\$2 == \"$1\" { print \$4 }" "$data/identity.json" 2>/dev/null; }
echo
sed "s/^/fact:os=/" /etc/os-release
fact machine "$(uname -m)"
fact hostname "$(uname -n)"
fact instance "$(cat /proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/net)"
fact python "$(/usr/bin/python3 -V 2>/dev/null)"
fact addresses "$(hostname -I 2>/dev/null)"
"""
    # `routed` is the source address of the first route that exists: to the voter, or else to an example address that
    # only a default route leads to. Link-local addresses are skipped. `release` is the ID in the installed path.
    + r"""fact routed "$(for ip in "$@" 192.0.2.1 2001:db8::1; do ip -o route get "$ip"; done 2>/dev/null |
  grep -o " src [^ ]*" | cut -c6- | grep -m1 -v ^fe80:)"
fact release "$(readlink -e /usr/local/bin/swarmlet | grep ^/opt/swarmlet/releases/ | cut -d/ -f5)"
fact configured_name "$(setting name)"
fact configured_address "$(setting address)"
fact advertised "$(setting advertise)"
fact node_id "$(identity node_id)"
fact node_name "$(identity name)"
[ -d /run/systemd/system ] && fact systemd yes
command -v podman >/dev/null && fact podman yes
grep -qs '"certificate"' "$data/trust.json" && fact certificate yes
[ -e "$data/generation.json" ] && fact has_run yes
systemctl is-active --quiet swarmlet 2>/dev/null && fact running yes
[ -e "/etc/sudoers.d/swarmlet-$SUDO_UID" ] && fact sudo_rule yes
"""
    # If nft fails, `translate_iptables` stands in for it. It turns the iptables rules into `add rule ip filter CHAIN …`
    # commands, and groups those by chain like nft's listing. `listing KEY` prints its input as a fact of many lines.
    + r"""translate_iptables() {
  iptables-save -t filter | iptables-restore-translate -f /dev/stdin | awk '
    $1 == "add" && NF > 4 { name = $5; $1 = $2 = $3 = $4 = $5 = ""; rules[name] = rules[name] $0 "\n" }
    END { print "table ip filter {"; for (name in rules) printf "\tchain %s {\n%s\t}\n", name, rules[name]; print "}" }'
}
listing() { head -n 3000 | sed "s/^/fact:$1=/"; }
ss -Hlntup 2>/dev/null | listing sockets
listing routes </proc/net/route
{ nft --terse list ruleset || translate_iptables; } 2>/dev/null | listing ruleset
exit 0
"""
)
"""The shell script that prints a `fact:KEY=VALUE` line per fact. Its optional argument is a voter's IP address."""


class Collision(NamedTuple):
    """A conflict on a host, such as a port in use, that hinders a new node. The message includes the remedy."""

    message: str
    is_fatal: bool = True


class HostFacts(NamedTuple):
    """The state of a host before its setup."""

    os_release: str
    machine: str
    """The CPU architecture, as `uname -m` prints it."""
    hostname: str
    instance: str
    """Identifies the running system. Unlike /etc/machine-id, it differs between clones of one disk."""
    addresses: tuple[IpAddress, ...]
    routed_address: IpAddress | None = None
    """The source address of the route to the cluster, or of the default route if there is no cluster yet."""
    python: str = ""
    """The version of /usr/bin/python3, such as 3.11. Empty if it is not installed."""
    has_systemd: bool = True
    has_podman: bool = False
    release_id: str = ""
    """Empty unless a release is completely installed."""
    is_configured: bool = False
    configured_address: IpAddress | None = None
    port: int = PEER_PORT
    node_id: str = ""
    """Created before the host joins, so it does not imply membership."""
    node_name: str = ""
    """The name that an earlier setup chose."""
    has_certificate: bool = False
    has_run: bool = False
    """Whether an agent has ever run with this data directory."""
    is_running: bool = False
    needs_sudo_rule: bool = False
    """True if the user could not reach the API without typing a password."""
    sockets: str = ""
    """The output of `ss`."""
    routes: str = ""
    """The content of /proc/net/route."""
    ruleset: str = ""
    """The output of `nft list ruleset`."""
    nat_address: IpAddress | None = None
    """The public address by which SSH reaches the host, if no interface has it, as behind 1:1 NAT."""
    collisions: tuple[Collision, ...] = ()


def parse_facts(output: str, *, needs_password: bool) -> HostFacts:
    """Parse the output of `INSPECT`, ignoring anything that the login shell printed."""
    reported: dict[str, str] = defaultdict(str)
    for line in output.splitlines():
        if line.startswith("fact:"):
            key, _, value = line.removeprefix("fact:").partition("=")
            # A fact of several lines repeats its key, so each line is appended.
            reported[key] = f"{reported[key]}\n{value}".strip()
    return HostFacts(
        os_release=reported["os"],
        machine=reported["machine"],
        hostname=reported["hostname"],
        instance=reported["instance"],
        addresses=tuple(filter(None, map(parse_ip, reported["addresses"].split()))),
        routed_address=parse_ip(reported["routed"]),
        python=".".join(reported["python"].removeprefix("Python ").split(".")[:2]),  # major and minor version
        has_systemd=bool(reported["systemd"]),
        has_podman=bool(reported["podman"]),
        release_id=reported["release"],
        is_configured=bool(reported["configured_name"]),
        configured_address=parse_ip(reported["advertised"] or reported["configured_address"]),
        port=parse_port(reported["configured_address"]),
        node_id=reported["node_id"],
        node_name=reported["node_name"] or reported["configured_name"],
        has_certificate=bool(reported["certificate"]),
        has_run=bool(reported["has_run"]),
        is_running=bool(reported["running"]),
        needs_sudo_rule=needs_password and not reported["sudo_rule"],
        sockets=reported["sockets"],
        routes=reported["routes"],
        ruleset=reported["ruleset"],
    )


def parse_port(address: str) -> int:
    """Return the port of a peer address, or the default one."""
    match = re.fullmatch(r"(?:\[.*\]|[^:]*):([0-9]{1,5})", address)
    return int(match[1]) if match else PEER_PORT


def parse_ip(text: str) -> IpAddress | None:
    """Return the IP of an address with or without a port, or None if it has none or is a wildcard."""
    for candidate in (text, text.rpartition(":")[0]):
        with suppress(ValueError):
            address = ip_address(candidate.strip("[]"))
            return None if address.is_unspecified else address
    return None
