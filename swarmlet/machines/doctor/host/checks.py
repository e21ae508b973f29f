"""Judges a host's limits, disk, clock, ports and kernel. Pure."""

from collections.abc import Iterator, Sequence

from swarmlet.machines.doctor.host.facts import (
    BasicFacts,
    DiskFacts,
    FirewallFacts,
    KernelFacts,
    RangeClash,
    WantedPort,
)
from swarmlet.machines.doctor.results import CheckResult, Flaw, judged

MIB, GIB = 1 << 20, 1 << 30
FULL_BYTES, LOW_BYTES, AMPLE_BYTES, LOW_SHARE = 64 * MIB, GIB, 20 * GIB, 0.05
"""A disk is low with less than a large image needs, or with a small share that is not ample all the same."""
LOW_INODES = 10_000
VOLATILE, REMOTE = ("tmpfs", "ramfs"), ("nfs", "nfs4", "cifs", "smb3", "fuse.sshfs")
SLOW_SYNC_S = 0.025
"""Each change of the cluster waits for such a write. An SSD takes about 1 ms, and a spinning disk 10 ms."""
DESCRIPTORS_MIN = 8_192
STREAM_MTU, DATAGRAM_MTU, CONTAINER_MTU = 1_280, 1_448, 1_500
"""What the agents' TCP segments need, what their largest datagram needs over IPv6, and what containers assume."""
CONNTRACK_USED_MAX = 0.8
PROGRAMS = {
    "nft": ("nftables", "names of services and network rules"),
    "ip": ("iproute2", "routes for tasks"),
    "catatonit": ("catatonit", "pods and `init: true`"),
    "busybox": ("busybox-static", "exclusive services"),
}
"""Debian's package, and what needs the program."""
FEATURES = {
    "bridges": Flaw("failure", "containers get no network", "bridge veth"),
    "NAT": Flaw("failure", "services have no names", "nft_chain_nat nft_redir nft_fib_ipv4 nft_reject_ipv4"),
    "bridge filters": Flaw("failure", "networks do not keep this host's tasks apart", "nft_meta_bridge"),
    "socket matches": Flaw("warning", "tasks do not see their clients' addresses", "nft_socket nft_ct nft_nat"),
    "VXLAN": Flaw("warning", "proxy.direct falls back to relays across routers", "vxlan"),
    "WireGuard": Flaw("warning", "proxy.direct falls back to relays for encryption", "wireguard"),
}
"""What happens without each, and its kernel modules."""


def check_basics(facts: BasicFacts) -> list[CheckResult]:
    results = check_space("disk", facts.disk, "set data_dir")
    results += judged("descriptors", _descriptors(facts.descriptors), f"a process may open {facts.descriptors}")
    results += judged("mtu", _mtu(facts.mtu), f"{facts.mtu} bytes")
    if facts.controllers is not None:
        results += judged("cgroups", _cgroups(facts.controllers), "the kernel can limit CPU, memory and processes")
        results += judged("programs", map(_missing, facts.missing_programs), "all helpers are installed")
        results += judged("networks", _networks(facts), "no route overlaps the addresses of services and tasks")
    return results


def check_space(check: str, disk: DiskFacts, move: str) -> list[CheckResult]:
    """`move`: how to choose another disk."""
    free = f"{disk.free_bytes / GIB:.1f} GiB" if disk.free_bytes >= GIB else f"{disk.free_bytes // MIB} MiB"
    told, flaws = f"{disk.path} has {free} free", []
    fix = f"make room (`podman image prune --all` removes unused images), or {move} to a larger disk"
    if disk.free_bytes < max(LOW_BYTES, min(AMPLE_BYTES, disk.size_bytes * LOW_SHARE)):
        flaws.append(Flaw("failure" if disk.free_bytes < FULL_BYTES else "warning", told, fix))
    if disk.free_inodes is not None and disk.free_inodes < LOW_INODES:
        files = f"{disk.path} has inodes for {disk.free_inodes} more files"
        flaws.append(Flaw("warning" if disk.free_inodes else "failure", files, fix))
    if disk.file_system in VOLATILE + REMOTE:
        harm = "a reboot empties" if disk.file_system in VOLATILE else "is not safe for databases"
        flaws.append(Flaw("warning", f"{disk.path} is on {disk.file_system}, which {harm}", f"{move} to a local disk"))
    return judged(check, flaws, told)


def check_disk_speed(syncs_s: Sequence[float], election_s: float) -> list[CheckResult]:
    median_s = sorted(syncs_s)[len(syncs_s) // 2]
    told = f"a synced write takes {median_s * 1000:.1f} ms, the slowest of {len(syncs_s)} {max(syncs_s) * 1000:.1f} ms"
    fix = "set data_dir to an SSD that no busy program shares, or let other nodes vote (`swarmlet cluster voters`)"
    is_slow = median_s > SLOW_SYNC_S or max(syncs_s) > election_s
    return judged("disk speed", [Flaw("warning", told, fix)] if is_slow else [], told)


def check_clock(is_synchronised: bool) -> list[CheckResult]:
    fix = "timedatectl set-ntp true, or apt-get install chrony"
    flaws = [] if is_synchronised else [Flaw("warning", "no time service keeps this host's clock right", fix)]
    return judged("clock", flaws, "a time service keeps it right")


def check_ports(ports: Sequence[WantedPort]) -> list[CheckResult]:
    """The ingress listens only once a service asks for it."""
    flaws = (
        Flaw(
            "warning" if each.key.startswith("ingress.") else "failure",
            f"port {each.port}/{each.protocol}, for {each.purpose}, {each.obstacle}",
            f"make the port available, or choose another one with {each.key}",
        )
        for each in ports
        if each.obstacle
    )
    numbers = ", ".join(map(str, sorted({each.port for each in ports})))
    return judged("ports", flaws, f"no other program has {numbers}")


def check_kernel(facts: KernelFacts) -> list[CheckResult]:
    flaws = [
        Flaw(grade, f"without {name}, {harm} ({refusal})", f"modprobe -a {modules}, or boot a distribution's kernel")
        for name, (grade, harm, modules) in FEATURES.items()
        if (refusal := facts.features.get(name))
    ]
    if facts.is_forwarding_off:
        fix = "sysctl -w net.ipv4.ip_forward=1, and the same in /etc/sysctl.d"
        flaws.append(Flaw("failure", "IP forwarding is off, so tasks reach nothing beyond this host", fix))
    if facts.conntrack_used > CONNTRACK_USED_MAX:
        told = f"the connection tracking table is {facts.conntrack_used:.0%} full, and drops new connections at 100%"
        flaws.append(Flaw("warning", told, "double net.netfilter.nf_conntrack_max with sysctl"))
    return judged("kernel", flaws, f"it has {', '.join(facts.features)}")


def check_firewall(facts: FirewallFacts) -> list[CheckResult]:
    """Warnings only, since rules can't be understood for certain."""
    flaws, port = [], facts.names_port
    if facts.drops_names:
        fix = f"ufw allow from {facts.containers} to any port {port}, and the same for {port + 1}"
        flaws.append(Flaw("warning", "a firewall drops what tasks send to this host, so names do not work", fix))
    if facts.drops_forwarded:
        fix = f"accept forwarded packets from {facts.containers}, as `ufw route allow from {facts.containers}` does"
        flaws.append(Flaw("warning", "a firewall drops what this host forwards for its tasks", fix))
    return judged("firewall", flaws, "no default policy drops the packets of tasks")


def overlap(clash: RangeClash) -> Flaw:
    told = f"{clash.key} ({clash.addresses}) overlaps {clash.other}"
    return Flaw("failure", told, f"remove that network, or set another {clash.key} on all nodes")


def _descriptors(limit: int) -> Iterator[Flaw]:
    if limit < DESCRIPTORS_MIN:
        told = f"a process may open only {limit} files and connections"
        yield Flaw("warning", told, "start the agent with LimitNOFILE=1048576 (systemd), or after `ulimit -n 65536`")


def _mtu(mtu: int | None) -> Iterator[Flaw]:
    fix = f"ip link set DEVICE mtu {CONTAINER_MTU}, if the network carries that"
    if mtu is None:
        yield Flaw("skipped", "this host has no route to look at", "name a peer in `join`")
    elif mtu < STREAM_MTU:
        yield Flaw("failure", f"the MTU is {mtu}, and connections between agents assume {STREAM_MTU}", fix)
    elif mtu < DATAGRAM_MTU:
        yield Flaw("warning", f"the MTU is {mtu}, so gossip may be fragmented", f"let IP fragments pass, or {fix}")
    elif mtu < CONTAINER_MTU:
        told = f"the MTU is {mtu} and containers have {CONTAINER_MTU}, so their downloads depend on ICMP"
        yield Flaw("note", told, f"let ICMP 'fragmentation needed' pass, or {fix}")


def _cgroups(controllers: frozenset[str]) -> Iterator[Flaw]:
    if missing := sorted({"cpu", "memory", "pids"} - controllers):
        fix = "boot without cgroup_disable (a Raspberry Pi needs cgroup_enable=memory); in a container, delegate them"
        yield Flaw("warning", f"tasks can't be limited without the cgroup controllers {', '.join(missing)}", fix)


def _missing(program: str) -> Flaw:
    package, users = PROGRAMS[program]
    told = f"{program} is missing, which {users} need"
    return Flaw("warning" if program in ("nft", "ip") else "note", told, f"apt-get install {package}")


def _networks(facts: BasicFacts) -> Iterator[Flaw]:
    yield from map(overlap, facts.clashes)
    if facts.container_links:
        told = f"another container system has networks here ({', '.join(facts.container_links)})"
        yield Flaw("note", told, "publish different ports in each: its NAT rules take a port without a listener")
