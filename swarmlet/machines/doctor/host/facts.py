"""What the checks of a host know."""

from collections.abc import Mapping

from msgspec import Struct


class DiskFacts(Struct, frozen=True):
    path: str
    size_bytes: int
    free_bytes: int
    free_inodes: int | None = None
    """None where the file system has no fixed number."""
    file_system: str = ""


class RangeClash(Struct, frozen=True):
    key: str
    """Of the configuration."""
    addresses: str
    other: str


class BasicFacts(Struct, frozen=True):
    """A few system calls tell these: no program is started and nothing is written."""

    disk: DiskFacts
    descriptors: int
    mtu: int | None
    """Of the route to the first peer, or of the default route; None without one."""
    controllers: frozenset[str] | None
    """Of cgroups; None for a node that runs plain processes."""
    missing_programs: tuple[str, ...] = ()
    clashes: tuple[RangeClash, ...] = ()
    container_links: tuple[str, ...] = ()
    """Network devices of other container systems."""


class WantedPort(Struct, frozen=True):
    host: str
    port: int
    protocol: str
    purpose: str
    key: str
    """The key of the configuration that moves it."""
    obstacle: str = ""
    """Empty where it is free, or swarmlet has it."""


class KernelFacts(Struct, frozen=True):
    features: Mapping[str, str]
    """By the name of each feature that was tried, the kernel's refusal; empty where it works."""
    is_forwarding_off: bool = False
    """Although tasks have a bridge. Before that it does not matter: Podman turns it on."""
    conntrack_used: float = 0.0
    """The share of its table."""


class FirewallFacts(Struct, frozen=True):
    containers: str
    """The range of their addresses."""
    names_port: int
    drops_names: bool = False
    drops_forwarded: bool = False


class PodmanFacts(Struct, frozen=True):
    version: str
    is_tried: bool = True
    oci_runtime: str = ""
    has_hybrid_cgroups: bool = False
    """Controllers in both hierarchies."""
    has_limits: bool = True
    """False for a rootless engine to which systemd delegates no memory and pids controllers."""
    network_backend: str = ""
    storage_driver: str = ""
    event_logger: str = ""
    free_locks: int | None = None
    copies_hosts_file: bool = False
    """As far as its configuration goes."""
    idle_timeout_s: int | None = None
    """0: none. None: systemd has its socket, or this user can't see its process."""
    listing_s: float = 0.0
    disk: DiskFacts | None = None
    clashes: tuple[RangeClash, ...] = ()
