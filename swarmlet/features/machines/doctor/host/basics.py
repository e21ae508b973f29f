"""Quick host checks for `init`, `join` and agent startup. They take about a millisecond and never abort the caller."""

import os
import resource
import shutil
import socket
from pathlib import Path

from swarmlet.dataplane.host.host_networks import ROUTES, find_overlapping_network
from swarmlet.dataplane.ingress.http2.library import LIBRARY_NAME, LibraryUnavailable, load_library
from swarmlet.features.machines.doctor.host.checks import PROGRAMS, check_host_prerequisites
from swarmlet.features.machines.doctor.host.facts import BasicHostFacts, DiskFacts, IpRangeOverlap
from swarmlet.features.machines.doctor.results import CheckResult
from swarmlet.node.config import Config
from swarmlet.node.config.checks import ROUTE_PROBE_ADDRESSES, find_route
from swarmlet.node.config.rules import is_loopback
from swarmlet.node.runtime.cgroups import kernel_controllers

MOUNTS = Path("/proc/self/mounts")
HELPER_DIRECTORIES = "/usr/sbin:/sbin:/usr/libexec/podman:/usr/lib/podman"
FOREIGN_INTERFACE_PREFIXES = (
    "docker",
    "cni0",
    "flannel",
    "cilium_host",
    "vxlan.calico",
    "kube-",
    "weave",
    "lxdbr",
    "incusbr",
)
"""The names of network interfaces that other container systems create."""
MTU_OPTIONS = {socket.AF_INET: (socket.IPPROTO_IP, 14), socket.AF_INET6: (socket.IPPROTO_IPV6, 24)}
"""The socket level and option that read a route's MTU, by address family: IP_MTU and IPV6_MTU in ip(7), ipv6(7)."""


def run_basic_host_checks(config: Config) -> list[CheckResult]:
    """Collect basic facts about this host and check them."""
    try:
        return check_host_prerequisites(_collect_facts(config))
    except OSError as error:
        return [CheckResult("host", "warning", f"this host can't be examined: {error}", "run this as root")]


def program_search_path() -> str:
    """Return PATH extended with the system and Podman helper directories."""
    return f"{os.environ.get('PATH', os.defpath)}:{HELPER_DIRECTORIES}"


def configured_ip_ranges(config: Config) -> dict[str, str]:
    """Return the configured service and task IP ranges by config key, or none if kernel networking is unused."""
    proxy = config.proxy
    if config.runtime.kind != "podman" or os.geteuid() != 0 or not proxy.service_addresses:
        return {}
    ranges = {"proxy.service_addresses": proxy.service_addresses, "proxy.task_addresses": proxy.task_addresses}
    return {key: addresses for key, addresses in ranges.items() if addresses}


def nearest_existing_path(path: Path) -> Path:
    """Return the path or its closest existing ancestor, with symlinks resolved."""
    return next(candidate for candidate in (path, *path.parents) if os.access(candidate, os.F_OK)).resolve()


def measure_disk_space(path: Path) -> DiskFacts:
    """Return the size, free space and type of the file system that holds, or would hold, a path.

    Raises `OSError`.
    """
    existing = nearest_existing_path(path)
    stats = os.statvfs(existing)
    file_system = _find_file_system_type(existing)
    has_inode_limit = stats.f_files != 0  # btrfs, for example, reports 0 inodes in total
    free_inodes = stats.f_favail if has_inode_limit else None
    total_bytes = stats.f_blocks * stats.f_frsize
    free_bytes = stats.f_bavail * stats.f_frsize
    return DiskFacts(str(path), total_bytes, free_bytes, free_inodes, file_system)


def _find_file_system_type(path: Path) -> str:
    """Return the type of the innermost mount that contains a path, or ""."""
    type_by_mount_point = {}
    for line in MOUNTS.read_bytes().split(b"\n"):
        if line:
            _device, escaped_mount_point, file_system_type, *_ = line.split(b" ")
            mount_point = escaped_mount_point.replace(rb"\040", b" ")  # the kernel escapes spaces
            type_by_mount_point[mount_point] = file_system_type

    for directory in (path, *path.parents):
        if bytes(directory) in type_by_mount_point:
            return os.fsdecode(type_by_mount_point[bytes(directory)])
    return ""


def _collect_facts(config: Config) -> BasicHostFacts:
    ranges = configured_ip_ranges(config)
    # `nft` and `ip` are needed only if the node uses service or task IP ranges.
    optional = () if ranges else ("nft", "ip")
    needed = [program for program in PROGRAMS if program not in optional]
    missing = [program for program in needed if not shutil.which(program, path=program_search_path())]
    try:
        load_library()
    except LibraryUnavailable:
        missing.append(LIBRARY_NAME)
    return BasicHostFacts(
        disk=measure_disk_space(config.data_dir),
        descriptors=resource.getrlimit(resource.RLIMIT_NOFILE)[1],  # the hard limit
        mtu=_read_route_mtu(config),
        controllers=frozenset(kernel_controllers()) if config.runtime.kind == "podman" else None,
        missing_programs=tuple(missing),
        clashes=_find_route_overlaps(ranges),
        container_links=tuple(name for _, name in socket.if_nameindex() if name.startswith(FOREIGN_INTERFACE_PREFIXES)),
    )


def _find_route_overlaps(ranges: dict[str, str]) -> tuple[IpRangeOverlap, ...]:
    """Return the configured IP ranges that overlap one of this host's routes."""
    overlaps = []
    for key, addresses in ranges.items():
        if routed_network := find_overlapping_network(addresses, ROUTES.read_text()):
            overlaps.append(IpRangeOverlap(key, addresses, f"this host's route to {routed_network}"))
    return tuple(overlaps)


def _read_route_mtu(config: Config) -> int | None:
    """Return the MTU of the route to the first peer, or None. No packet is sent."""
    local = config.address
    # A node on a loopback address has only local peers.
    peers = [local] if is_loopback(local.host) else [peer for peer in config.join if peer.host != local.host]
    # If no peer has a route, use the documentation addresses (RFC 5737, RFC 3849), which take the default route.
    candidates = (*peers, *ROUTE_PROBE_ADDRESSES)
    peer = next((candidate for candidate in candidates if find_route(local, candidate)), None)
    if peer is None:
        return None

    family = socket.AF_INET6 if ":" in peer.host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(tuple(peer))
            return probe.getsockopt(*MTU_OPTIONS[family])
    except OSError:
        return None
