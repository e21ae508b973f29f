"""Pure checks of a host's limits, disk, clock, ports and kernel."""

from collections.abc import Iterator, Sequence

from swarmlet.dataplane.ingress.http2.library import LIBRARY_NAME, PACKAGE_NAME
from swarmlet.features.machines.doctor.host.facts import (
    BasicHostFacts,
    DiskFacts,
    FirewallFacts,
    IpRangeOverlap,
    KernelFacts,
    RequiredPort,
    VolumeFacts,
)
from swarmlet.features.machines.doctor.results import CheckProblem, CheckResult, build_check_results
from swarmlet.model.quantities import format_size
from swarmlet.model.settings import SET_COMMAND

MIB = 1 << 20
GIB = 1 << 30
# Thresholds for free disk space. `LOW_BYTES` is about the size of a large image.
FULL_BYTES = 64 * MIB
LOW_BYTES = GIB
AMPLE_BYTES = 20 * GIB
LOW_SHARE = 0.05
"""The threshold for low free space as a share of the disk, clamped between `LOW_BYTES` and `AMPLE_BYTES`."""
LOW_INODES = 10_000
VOLATILE_FILE_SYSTEMS = ("tmpfs", "ramfs")
NETWORK_FILE_SYSTEMS = ("nfs", "nfs4", "cifs", "smb3", "fuse.sshfs")
SLOW_SYNC_S = 0.025
"""Every cluster write waits for an fsync. An SSD takes about 1 ms and a spinning disk 10 ms."""
DESCRIPTORS_MIN = 8_192
STREAM_MTU = 1_280
"""The MTU that TCP connections between agents assume."""
DATAGRAM_MTU = 1_448
"""The MTU that the largest gossip datagram needs over IPv6."""
CONTAINER_MTU = 1_500
"""The MTU of the containers' interfaces."""
CONNTRACK_USED_MAX = 0.8
PROGRAMS = {
    "nft": ("nftables", "service discovery and network policy"),
    "ip": ("iproute2", "routes for tasks"),
    "catatonit": ("catatonit", "pods and `init: true`"),
    "busybox": ("busybox-static", "the test of a new machine"),
}
"""For each helper program: its Debian package and the features that need it."""
VOLUME_PROGRAMS = {
    "rsync": ("rsync", "moves and restores of volumes"),
    "tar": ("tar", "imports and exports of volumes"),
    "btrfs": ("btrfs-progs", "replicated volumes"),
    "mkfs.ext4": ("e2fsprogs", "clones, rehearsals and test restores"),
    "restic": ("restic", "backups of volumes"),
    "git": ("git", "deploys from Git"),
}
LIBRARIES = {LIBRARY_NAME: (PACKAGE_NAME, "HTTP/2 and gRPC in the ingress")}
POOL_LOW_SHARE = 0.1
"""The free share below which the btrfs pool, which stores replicated volumes, gets a warning."""
KERNEL_FEATURES = {
    "bridges": CheckProblem("failure", "containers get no network", "bridge veth"),
    "NAT": CheckProblem(
        "failure", "service discovery does not work", "nft_chain_nat nft_redir nft_fib_ipv4 nft_reject_ipv4"
    ),
    "packet logs": CheckProblem("warning", "closed ports of services accept connections", "nft_log nfnetlink_log"),
    "bridge filters": CheckProblem("failure", "network policy does not isolate this host's tasks", "nft_meta_bridge"),
    "socket matches": CheckProblem("warning", "tasks do not see their clients' addresses", "nft_socket nft_ct nft_nat"),
}
"""For each kernel feature: how severe its absence is, the consequence, and the modules that provide it."""


def check_host_prerequisites(facts: BasicHostFacts) -> list[CheckResult]:
    """Check disk space, descriptor limit, MTU, cgroups, helper programs and network overlaps."""
    results = check_disk_space("disk", facts.disk, "set data_dir")
    results += build_check_results(
        "descriptors", _check_descriptors(facts.descriptors), f"the open file limit is {facts.descriptors}"
    )
    results += build_check_results("mtu", _check_mtu(facts.mtu), f"{facts.mtu} bytes")
    if facts.controllers is not None:  # it is None on a node that runs plain processes, which needs none of these
        results += build_check_results(
            "cgroups", _check_cgroups(facts.controllers), "the kernel can limit CPU, memory and processes"
        )
        results += build_check_results(
            "programs", map(_describe_missing_program, facts.missing_programs), "all helper programs are installed"
        )
        results += build_check_results(
            "networks", _check_networks(facts), "no route overlaps the service and task IP ranges"
        )
    return results


def check_disk_space(check: str, disk: DiskFacts, relocation_hint: str) -> list[CheckResult]:
    """Check a disk's free space, inodes and file system. `relocation_hint` says how to choose another disk."""
    free = format_size(disk.free_bytes)
    message = f"{disk.path} has {free} free"
    problems = []
    fix = f"free up space (`swarmlet image prune` removes unused images), or {relocation_hint} to a larger disk"
    low_threshold_bytes = max(LOW_BYTES, min(AMPLE_BYTES, disk.size_bytes * LOW_SHARE))
    if disk.free_bytes < low_threshold_bytes:
        problems.append(CheckProblem("failure" if disk.free_bytes < FULL_BYTES else "warning", message, fix))
    if disk.free_inodes is not None and disk.free_inodes < LOW_INODES:
        inode_message = f"{disk.path} has inodes for {disk.free_inodes} more files"
        problems.append(CheckProblem("warning" if disk.free_inodes else "failure", inode_message, fix))
    if disk.file_system in VOLATILE_FILE_SYSTEMS + NETWORK_FILE_SYSTEMS:
        consequence = (
            "is cleared on reboot" if disk.file_system in VOLATILE_FILE_SYSTEMS else "is not safe for databases"
        )
        file_system_message = f"{disk.path} is on {disk.file_system}, which {consequence}"
        problems.append(CheckProblem("warning", file_system_message, f"{relocation_hint} to a local disk"))
    return build_check_results(check, problems, message)


def check_disk_speed(latencies_s: Sequence[float], election_timeout_s: float) -> list[CheckResult]:
    """Warn if fsync latency is high or exceeds the Raft election timeout."""
    median_s = sorted(latencies_s)[len(latencies_s) // 2]
    slowest_s = max(latencies_s)
    message = (
        f"a synced write takes {median_s * 1000:.1f} ms, the slowest of {len(latencies_s)} {slowest_s * 1000:.1f} ms"
    )
    fix = "set data_dir to an SSD that no busy program shares, or choose other voters (`swarmlet cluster voters`)"
    is_slow = median_s > SLOW_SYNC_S or slowest_s > election_timeout_s
    return build_check_results("disk speed", [CheckProblem("warning", message, fix)] if is_slow else [], message)


def check_clock(is_synchronised: bool) -> list[CheckResult]:
    """Warn if no time service synchronizes the clock."""
    fix = "timedatectl set-ntp true, or apt-get install chrony"
    problems = [] if is_synchronised else [CheckProblem("warning", "the clock is not synchronized by NTP", fix)]
    return build_check_results("clock", problems, "synchronized by NTP")


def check_ports(ports: Sequence[RequiredPort]) -> list[CheckResult]:
    """Report unavailable ports. Ingress ports are only warnings, since they are bound on demand."""
    problems = []
    for port in ports:
        if not port.obstacle:
            continue
        message = f"port {port.port}/{port.protocol}, for {port.purpose}, {port.obstacle}"
        fix = f"make the port available, or choose another one with {port.key}"
        if port.key.startswith("ingress."):
            problems.append(CheckProblem("warning", message, f"{fix} ('{SET_COMMAND}')"))
        else:
            problems.append(CheckProblem("failure", message, fix))

    numbers = ", ".join(map(str, sorted({port.port for port in ports})))
    return build_check_results("ports", problems, f"no other program uses {numbers}")


def check_kernel(facts: KernelFacts) -> list[CheckResult]:
    """Report missing kernel features, disabled IP forwarding, a nearly full conntrack table and SELinux."""
    problems = []
    for name, (severity, consequence, modules) in KERNEL_FEATURES.items():
        # `features` has the kernel's error for each feature, which is empty if the feature works.
        if kernel_error := facts.features.get(name):
            fix = f"modprobe -a {modules}, or boot a distribution's kernel"
            problems.append(CheckProblem(severity, f"without {name}, {consequence} ({kernel_error})", fix))

    if facts.is_forwarding_off:
        fix = "sysctl -w net.ipv4.ip_forward=1, and the same in /etc/sysctl.d"
        problems.append(CheckProblem("failure", "IP forwarding is off, so tasks reach nothing beyond this host", fix))
    if facts.conntrack_used > CONNTRACK_USED_MAX:
        message = f"the connection tracking table is {facts.conntrack_used:.0%} full, and drops new connections at 100%"
        problems.append(CheckProblem("warning", message, "double net.netfilter.nf_conntrack_max with sysctl"))
    if facts.enforces_selinux:
        message = "SELinux is enforcing, with which swarmlet was never run: tasks may be denied their mounts"
        problems.append(CheckProblem("warning", message, "look for denials with `ausearch -m avc`"))
    return build_check_results("kernel", problems, f"it supports {', '.join(facts.features)}")


def check_firewall(facts: FirewallFacts) -> list[CheckResult]:
    """Report firewall rules that drop task traffic."""
    problems = []
    # Each fix is set only if the firewall drops that kind of traffic.
    if facts.input_fix:
        message = "a firewall drops packets from tasks to this host, so service discovery does not work"
        problems.append(CheckProblem("failure", message, facts.input_fix))
    if facts.forwarding_fix:
        message = "a firewall drops packets that this host forwards, so its tasks can't reach the outside"
        problems.append(CheckProblem("failure", message, facts.forwarding_fix))
    if facts.ipv6_forwarding_fix:
        message = "a firewall drops packets that this host forwards over IPv6, so its tasks reach only IPv4 addresses"
        problems.append(CheckProblem("failure", message, facts.ipv6_forwarding_fix))
    return build_check_results("firewall", problems, "no default policy or catch-all rule drops the packets of tasks")


def check_volumes(facts: VolumeFacts) -> list[CheckResult]:
    """Report what the host lacks for volumes, and problems of their disk and btrfs pool."""
    results = build_check_results("volumes", _check_volumes(facts), "they can be moved, replicated and backed up")
    return results + check_disk_space("volume disk", facts.disk, "set volumes.dir")


def describe_range_overlap(overlap: IpRangeOverlap) -> CheckProblem:
    """Describe an overlap between a configured IP range and an existing network."""
    message = f"{overlap.key} ({overlap.addresses}) overlaps {overlap.other}"
    return CheckProblem("failure", message, f"remove that network, or set another {overlap.key} on all nodes")


def _check_descriptors(limit: int) -> Iterator[CheckProblem]:
    if limit < DESCRIPTORS_MIN:
        message = f"the open file limit is only {limit}"
        yield CheckProblem(
            "warning", message, "start the agent with LimitNOFILE=1048576 (systemd), or after `ulimit -n 65536`"
        )


def _check_mtu(mtu: int | None) -> Iterator[CheckProblem]:
    """Yield the problems that follow from the MTU of the route to the other nodes."""
    fix = f"ip link set DEVICE mtu {CONTAINER_MTU}, if the network supports it"
    if mtu is None:
        yield CheckProblem("skipped", "this host has no route to check", "specify a peer in `join`")
    elif mtu < STREAM_MTU:
        yield CheckProblem("failure", f"the MTU is {mtu}, and connections between agents assume {STREAM_MTU}", fix)
    elif mtu < DATAGRAM_MTU:
        yield CheckProblem("warning", f"the MTU is {mtu}, so gossip may be fragmented", f"allow IP fragments, or {fix}")
    if mtu is not None and mtu < CONTAINER_MTU:
        message = f"the MTU is {mtu}: TCP connections of tasks adapt to it, and their larger datagrams are fragmented"
        yield CheckProblem("note", message, f"allow IP fragments, or {fix}")


def _check_cgroups(controllers: frozenset[str]) -> Iterator[CheckProblem]:
    if missing := sorted({"cpu", "memory", "pids"} - controllers):
        fix = "boot without cgroup_disable (a Raspberry Pi needs cgroup_enable=memory); in a container, delegate them"
        yield CheckProblem(
            "warning", f"tasks can't be limited without the cgroup controllers {', '.join(missing)}", fix
        )


def _describe_missing_program(program: str) -> CheckProblem:
    """Describe a missing program or library: a warning if common features need it, otherwise a note."""
    package, dependent_features = (PROGRAMS | VOLUME_PROGRAMS | LIBRARIES)[program]
    message = f"{program} is missing, which {dependent_features} need"
    return CheckProblem(
        "warning" if program in ("nft", "ip", "rsync", "tar", *LIBRARIES) else "note",
        message,
        f"apt-get install {package}",
    )


def _check_volumes(facts: VolumeFacts) -> Iterator[CheckProblem]:
    """Yield what the host lacks for copying and replicating volumes, and the problems of its btrfs pool."""
    yield from map(_describe_missing_program, facts.missing_programs)
    if facts.lacks_helper:
        message = f"no helper listens in {facts.disk.path}, and the agent's sandbox prevents it from copying volumes"
        fix = "systemctl start swarmlet-volumes.socket; that unit and its service must name this directory"
        yield CheckProblem("failure", message, fix)
    if not facts.has_namespaces:
        message = "this user cannot create user namespaces, which copies of volumes need"
        yield CheckProblem("warning", message, "allow unprivileged user namespaces, or run the agent as root")
    if not facts.is_root:
        yield CheckProblem("note", "a node without root cannot hold replicated volumes", "run the agent as root")
    elif not facts.has_btrfs:
        fix = "boot a distribution's kernel that has the btrfs module"
        yield CheckProblem("note", "the kernel lacks btrfs, which replicated volumes need", fix)
    if facts.is_pool_read_only:
        fix = "look for disk errors in `dmesg`, fix their cause, and reboot"
        yield CheckProblem("failure", "the btrfs pool has become read-only", fix)
    if facts.pool and facts.pool.free_bytes < facts.pool.size_bytes * POOL_LOW_SHARE:
        message = f"the btrfs pool has only {format_size(facts.pool.free_bytes)} free"
        yield CheckProblem("warning", message, "delete snapshots, or raise volumes.pool_size and restart the agent")
    if facts.pool_missing_bytes >= MIB:
        message = f"the btrfs pool's file is {format_size(facts.pool_missing_bytes)} short of volumes.pool_size"
        yield CheckProblem("warning", message, f"free that space in {facts.disk.path}, and restart the agent")


def _check_networks(facts: BasicHostFacts) -> Iterator[CheckProblem]:
    """Yield overlaps with the configured IP ranges, and a note if another container engine has networks here."""
    yield from map(describe_range_overlap, facts.clashes)
    if facts.container_links:
        message = f"another container engine has networks here ({', '.join(facts.container_links)})"
        yield CheckProblem(
            "note", message, "publish different ports in each: its NAT rules can claim a port without listening on it"
        )
