"""Pure checks of a host's limits, disk, clock, ports and kernel."""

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
"""A disk is low if it cannot fit a large image, or if its free share is small and below `AMPLE_BYTES`."""
LOW_INODES = 10_000
VOLATILE, REMOTE = ("tmpfs", "ramfs"), ("nfs", "nfs4", "cifs", "smb3", "fuse.sshfs")
SLOW_SYNC_S = 0.025
"""Every cluster write waits for an fsync. An SSD takes about 1 ms and a spinning disk 10 ms."""
DESCRIPTORS_MIN = 8_192
STREAM_MTU, DATAGRAM_MTU, CONTAINER_MTU = 1_280, 1_448, 1_500
"""The MTUs needed by agent TCP connections, by the largest gossip datagram over IPv6, and by containers."""
CONNTRACK_USED_MAX = 0.8
PROGRAMS = {
    "nft": ("nftables", "names of services and network rules"),
    "ip": ("iproute2", "routes for tasks"),
    "catatonit": ("catatonit", "pods and `init: true`"),
    "busybox": ("busybox-static", "exclusive services"),
}
"""For each helper program: its Debian package and the features that need it."""
FEATURES = {
    "bridges": Flaw("failure", "containers get no network", "bridge veth"),
    "NAT": Flaw("failure", "services have no names", "nft_chain_nat nft_redir nft_fib_ipv4 nft_reject_ipv4"),
    "bridge filters": Flaw("failure", "networks do not keep this host's tasks apart", "nft_meta_bridge"),
    "socket matches": Flaw("warning", "tasks do not see their clients' addresses", "nft_socket nft_ct nft_nat"),
    "VXLAN": Flaw("warning", "proxy.direct falls back to relays across routers", "vxlan"),
    "WireGuard": Flaw("warning", "proxy.direct falls back to relays for encryption", "wireguard"),
}
"""For each kernel feature: the consequence of its absence and its modules."""


def check_basics(facts: BasicFacts) -> list[CheckResult]:
    """Check disk space, descriptor limit, MTU, cgroups, helper programs and network overlaps."""
    results = check_space("disk", facts.disk, "set data_dir")
    results += judged("descriptors", _descriptors(facts.descriptors), f"a process may open {facts.descriptors}")
    results += judged("mtu", _mtu(facts.mtu), f"{facts.mtu} bytes")
    if facts.controllers is not None:
        results += judged("cgroups", _cgroups(facts.controllers), "the kernel can limit CPU, memory and processes")
        results += judged("programs", map(_missing, facts.missing_programs), "all helpers are installed")
        results += judged("networks", _networks(facts), "no route overlaps the addresses of services and tasks")
    return results


def check_space(check: str, disk: DiskFacts, move: str) -> list[CheckResult]:
    """Check a disk's free space, inodes and file system. `move` tells the user how to choose another disk."""
    free = f"{disk.free_bytes / GIB:.1f} GiB" if disk.free_bytes >= GIB else f"{disk.free_bytes // MIB} MiB"
    message, problems = f"{disk.path} has {free} free", []
    fix = f"make room (`podman image prune --all` removes unused images), or {move} to a larger disk"
    if disk.free_bytes < max(LOW_BYTES, min(AMPLE_BYTES, disk.size_bytes * LOW_SHARE)):
        problems.append(Flaw("failure" if disk.free_bytes < FULL_BYTES else "warning", message, fix))
    if disk.free_inodes is not None and disk.free_inodes < LOW_INODES:
        files = f"{disk.path} has inodes for {disk.free_inodes} more files"
        problems.append(Flaw("warning" if disk.free_inodes else "failure", files, fix))
    if disk.file_system in VOLATILE + REMOTE:
        harm = "a reboot empties" if disk.file_system in VOLATILE else "is not safe for databases"
        problems.append(
            Flaw("warning", f"{disk.path} is on {disk.file_system}, which {harm}", f"{move} to a local disk")
        )
    return judged(check, problems, message)


def check_disk_speed(syncs_s: Sequence[float], election_s: float) -> list[CheckResult]:
    """Warn if fsync latency is high or exceeds the Raft election timeout."""
    median_s = sorted(syncs_s)[len(syncs_s) // 2]
    message = (
        f"a synced write takes {median_s * 1000:.1f} ms, the slowest of {len(syncs_s)} {max(syncs_s) * 1000:.1f} ms"
    )
    fix = "set data_dir to an SSD that no busy program shares, or let other nodes vote (`swarmlet cluster voters`)"
    is_slow = median_s > SLOW_SYNC_S or max(syncs_s) > election_s
    return judged("disk speed", [Flaw("warning", message, fix)] if is_slow else [], message)


def check_clock(is_synchronised: bool) -> list[CheckResult]:
    """Warn if no time service synchronizes the clock."""
    fix = "timedatectl set-ntp true, or apt-get install chrony"
    problems = [] if is_synchronised else [Flaw("warning", "no time service keeps this host's clock right", fix)]
    return judged("clock", problems, "a time service keeps it right")


def check_ports(ports: Sequence[WantedPort]) -> list[CheckResult]:
    """Report unavailable ports. Ingress ports are only warnings, since they are bound on demand."""
    problems = (
        Flaw(
            "warning" if port.key.startswith("ingress.") else "failure",
            f"port {port.port}/{port.protocol}, for {port.purpose}, {port.obstacle}",
            f"make the port available, or choose another one with {port.key}",
        )
        for port in ports
        if port.obstacle
    )
    numbers = ", ".join(map(str, sorted({port.port for port in ports})))
    return judged("ports", problems, f"no other program has {numbers}")


def check_kernel(facts: KernelFacts) -> list[CheckResult]:
    """Report missing kernel features, disabled IP forwarding and a nearly full conntrack table."""
    problems = [
        Flaw(grade, f"without {name}, {harm} ({refusal})", f"modprobe -a {modules}, or boot a distribution's kernel")
        for name, (grade, harm, modules) in FEATURES.items()
        if (refusal := facts.features.get(name))
    ]
    if facts.is_forwarding_off:
        fix = "sysctl -w net.ipv4.ip_forward=1, and the same in /etc/sysctl.d"
        problems.append(Flaw("failure", "IP forwarding is off, so tasks reach nothing beyond this host", fix))
    if facts.conntrack_used > CONNTRACK_USED_MAX:
        message = f"the connection tracking table is {facts.conntrack_used:.0%} full, and drops new connections at 100%"
        problems.append(Flaw("warning", message, "double net.netfilter.nf_conntrack_max with sysctl"))
    return judged("kernel", problems, f"it has {', '.join(facts.features)}")


def check_firewall(facts: FirewallFacts) -> list[CheckResult]:
    """Report firewall rules that drop task traffic. These are warnings, since the analysis is heuristic."""
    problems, port = [], facts.names_port
    if facts.drops_names:
        fix = f"ufw allow from {facts.containers} to any port {port}, and the same for {port + 1}"
        problems.append(Flaw("warning", "a firewall drops what tasks send to this host, so names do not work", fix))
    if facts.drops_forwarded:
        fix = f"accept forwarded packets from {facts.containers}, as `ufw route allow from {facts.containers}` does"
        problems.append(Flaw("warning", "a firewall drops what this host forwards for its tasks", fix))
    return judged("firewall", problems, "no default policy drops the packets of tasks")


def overlap(clash: RangeClash) -> Flaw:
    """Describe an overlap between a configured IP range and an existing network."""
    message = f"{clash.key} ({clash.addresses}) overlaps {clash.other}"
    return Flaw("failure", message, f"remove that network, or set another {clash.key} on all nodes")


def _descriptors(limit: int) -> Iterator[Flaw]:
    if limit < DESCRIPTORS_MIN:
        message = f"a process may open only {limit} files and connections"
        yield Flaw("warning", message, "start the agent with LimitNOFILE=1048576 (systemd), or after `ulimit -n 65536`")


def _mtu(mtu: int | None) -> Iterator[Flaw]:
    fix = f"ip link set DEVICE mtu {CONTAINER_MTU}, if the network carries that"
    if mtu is None:
        yield Flaw("skipped", "this host has no route to look at", "name a peer in `join`")
    elif mtu < STREAM_MTU:
        yield Flaw("failure", f"the MTU is {mtu}, and connections between agents assume {STREAM_MTU}", fix)
    elif mtu < DATAGRAM_MTU:
        yield Flaw("warning", f"the MTU is {mtu}, so gossip may be fragmented", f"let IP fragments pass, or {fix}")
    elif mtu < CONTAINER_MTU:
        message = f"the MTU is {mtu} and containers have {CONTAINER_MTU}, so their downloads depend on ICMP"
        yield Flaw("note", message, f"let ICMP 'fragmentation needed' pass, or {fix}")


def _cgroups(controllers: frozenset[str]) -> Iterator[Flaw]:
    if missing := sorted({"cpu", "memory", "pids"} - controllers):
        fix = "boot without cgroup_disable (a Raspberry Pi needs cgroup_enable=memory); in a container, delegate them"
        yield Flaw("warning", f"tasks can't be limited without the cgroup controllers {', '.join(missing)}", fix)


def _missing(program: str) -> Flaw:
    package, users = PROGRAMS[program]
    message = f"{program} is missing, which {users} need"
    return Flaw("warning" if program in ("nft", "ip") else "note", message, f"apt-get install {package}")


def _networks(facts: BasicFacts) -> Iterator[Flaw]:
    yield from map(overlap, facts.clashes)
    if facts.container_links:
        message = f"another container system has networks here ({', '.join(facts.container_links)})"
        yield Flaw("note", message, "publish different ports in each: its NAT rules take a port without a listener")
