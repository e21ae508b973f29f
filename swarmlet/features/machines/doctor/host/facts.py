"""Input data for the host checks."""

from collections.abc import Mapping

from msgspec import Struct


class DiskFacts(Struct, frozen=True):
    """The size, free space and type of a file system."""

    path: str
    size_bytes: int
    free_bytes: int
    free_inodes: int | None = None
    """None if the file system has no fixed inode count."""
    file_system: str = ""


class IpRangeOverlap(Struct, frozen=True):
    """An overlap between a configured IP range and another network on the host."""

    key: str
    """The config key of the range."""
    addresses: str
    other: str
    """A description of the other network."""


class BasicHostFacts(Struct, frozen=True):
    """Host facts that need only a few system calls, with no subprocesses or writes."""

    disk: DiskFacts
    descriptors: int
    """The hard limit on open files."""
    mtu: int | None
    """MTU of the route to the first peer, or of the default route. None if there is no route."""
    controllers: frozenset[str] | None
    """Available cgroup controllers. None for a node that runs plain processes."""
    missing_programs: tuple[str, ...] = ()
    clashes: tuple[IpRangeOverlap, ...] = ()
    """The configured IP ranges that overlap one of the host's routes."""
    container_links: tuple[str, ...] = ()
    """Network devices of other container systems."""


class RequiredPort(Struct, frozen=True):
    """A port that the data plane needs, and whether it is available."""

    host: str
    port: int
    protocol: str
    purpose: str
    key: str
    """The config key that changes the port."""
    obstacle: str = ""
    """Why the port is unavailable. Empty if it is free or used by swarmlet."""


class KernelFacts(Struct, frozen=True):
    """The kernel's support for the networking features that tasks need."""

    features: Mapping[str, str]
    """The kernel's error for each tested feature; empty if the feature works."""
    is_forwarding_off: bool = False
    """Only set once a task bridge exists, because Podman enables forwarding when it creates one."""
    conntrack_used: float = 0.0
    """Fraction of the conntrack table in use."""
    enforces_selinux: bool = False


class FirewallFacts(Struct, frozen=True):
    """The effect of the host firewall on DNS and forwarded traffic from tasks."""

    input_fix: str = ""
    """Advice on how to let packets from tasks reach the data plane. Empty unless the firewall drops them."""
    forwarding_fix: str = ""
    """Advice on how to allow forwarded packets. Empty unless the firewall drops them."""
    ipv6_forwarding_fix: str = ""


class VolumeFacts(Struct, frozen=True):
    """The host's support for storing, moving, replicating and backing up volumes."""

    disk: DiskFacts
    missing_programs: tuple[str, ...] = ()
    is_root: bool = True
    has_btrfs: bool = True
    has_namespaces: bool = True
    """Whether this user can create the namespaces that confine rsync and tar."""
    lacks_helper: bool = False
    """Whether the agent runs in systemd's sandbox without the helper service that copies volumes for it."""
    pool: DiskFacts | None = None
    """None unless the btrfs pool is mounted."""
    pool_missing_bytes: int = 0
    """The part of the configured size that the pool's file has not allocated."""
    is_pool_read_only: bool = False


class PodmanFacts(Struct, frozen=True):
    """The version, configuration and responsiveness of the host's Podman service."""

    version: str
    is_tested_version: bool = True
    oci_runtime: str = ""
    task_profile_fix: str = ""
    """The command that installs swarmlet's AppArmor profile, if it is missing and crun would need it."""
    task_profile_update: str = ""
    """The command that replaces that profile, if it differs from this release's."""
    runc_version: str = ""
    """Empty if runc is not installed."""
    has_hybrid_cgroups: bool = False
    """Whether controllers are split between cgroup v1 and v2."""
    has_limits: bool = True
    """False for a rootless engine to which systemd delegates no memory and pids controllers."""
    network_backend: str = ""
    storage_driver: str = ""
    event_logger: str = ""
    free_locks: int | None = None
    copies_hosts_file: bool = False
    """Whether its configuration copies the host's /etc/hosts into containers."""
    idle_timeout_s: int | None = None
    """After how long without a client Podman's service exits; 0 means never.

    None if systemd owns the socket, or this user cannot see the process.
    """
    listing_s: float = 0.0
    """How long Podman took to list its containers."""
    disk: DiskFacts | None = None
    clashes: tuple[IpRangeOverlap, ...] = ()
    """The configured IP ranges that overlap one of Podman's networks."""
