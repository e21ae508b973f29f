"""The agent's configuration as a typed, frozen model.

Field docstrings are user documentation: `swarmlet agent example-config` is generated from them. `cluster_keys` lists
the keys that the cluster stores.

- Only `name` and `address` are required. Defaults that depend on other keys are derived here.
- Unknown keys, wrong types and contradictions are rejected with a one-line error.
- Loading a configuration writes nothing.
"""

import os
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import ConfigDict, Field, model_validator

from swarmlet._util.ipv6 import IPV6_SETTINGS
from swarmlet.model.frozen import CheckedModel
from swarmlet.model.ids import API_PORT
from swarmlet.model.observed import Address
from swarmlet.model.secrets import EXTERNAL_NAME_PATTERN
from swarmlet.node.config import values
from swarmlet.workloads.admission import DYNAMIC_PORT_RANGE

MIB = 1024 * 1024
DERIVED = Path()
"""Placeholder default, replaced when `Config` derives the value from other fields."""
JOIN_MAX = 100
LABELS_MAX = 100
DEVICE_KINDS_MAX = 32
NETWORKS_MAX = 100
DNS_HOSTS_MAX = 16
INGRESS_NODES_MAX = 100
TRUSTED_MAX = 100
FILES_MAX = 100
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
DeviceKind = Annotated[str, Field(pattern=r"^[a-z0-9]([a-z0-9_.-]{0,61}[a-z0-9])?$")]
IngressPort = Annotated[int, Field(ge=0, le=65535)]
GraceS = Annotated[values.DurationS, Field(gt=0, le=86_400, allow_inf_nan=False)]


class ConfigSection(CheckedModel):
    """Base class for configuration sections: frozen, strictly typed, no unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, validate_default=False)


class ApiSettings(ConfigSection):
    """The HTTP API of this node."""

    listen: values.ApiAddress = Address("127.0.0.1", API_PORT)
    """IP address and port of the HTTP API. Requests need credentials, and remote requests also need TLS."""
    public: bool = False
    """Open the API to other machines: every node that does not set `listen` then listens on all its addresses."""
    unix: values.SocketPath = Field(default=DERIVED, examples=["/var/lib/swarmlet/api.sock"])
    """Unix socket on which the API also listens, for root and the agent's user.

    Default: `api.sock` in the data directory. "" disables it.
    """
    token_file: values.FilePath | None = Field(default=None, examples=["api.token"])
    """File (mode 0600) with a static admin token for this node.

    Prefer tokens from `swarmlet auth token`: they have roles, expire and can be revoked.
    """
    names: tuple[values.HostName, ...] = Field(default=(), strict=False, examples=[["swarm.example.org"]])
    """Extra host names and IP addresses for a voter's API certificate."""
    cert_file: values.FilePath | None = Field(default=None, examples=["api.crt"])
    """TLS certificate chain (PEM), reloaded when it changes. Default: a certificate issued by the cluster CA."""
    key_file: values.FilePath | None = Field(default=None, examples=["api.key"])
    """The private key of `cert_file` (PEM)."""
    allow_plain_http: bool = False
    """Also accept plain HTTP from the network, for use behind a TLS-terminating proxy or in a VPN."""
    requests_per_s: float = Field(default=200.0, ge=0, le=1_000_000)
    """Rate limit per client, averaged over ten seconds. Admins are exempt. 0 disables it."""


class RuntimeSettings(ConfigSection):
    """The container runtime."""

    kind: values.RuntimeKind = "podman"
    """Use "podman" to run containers, or "process" to run plain processes from `images_dir`.

    Processes are not isolated from the host, and run as the agent's user unless the service sets one.
    """
    podman_socket: values.PodmanSocket = "unix:///run/podman/podman.sock"
    """Podman's API socket. For rootless Podman it is usually unix:///run/user/UID/podman/podman.sock."""
    images_dir: values.FilePath = Field(default=DERIVED, examples=["/var/lib/swarmlet/images"])
    """Image directory of the process runtime.

    Each image is a subdirectory with its programs in `bin/`. Default: `images` in the data directory.
    """
    workers: int = Field(default=4, ge=1, le=64)
    """Maximum number of containers being created, set up or removed concurrently."""


class ProxySettings(ConfigSection):
    """Service networking. Published ports listen on every node."""

    listen_address: values.IpAddress = "::"
    """Local address of the ingress and of published ports, unless a service sets its own.

    "::" means all IPv4 and IPv6 addresses, also on a host without IPv6. "0.0.0.0" means only IPv4.
    """
    dynamic_ports: values.PortRange = Field(default=(DYNAMIC_PORT_RANGE[0], DYNAMIC_PORT_RANGE[-1]), strict=False)
    """First and last port for automatically assigned published ports.

    The default is the Kubernetes NodePort range, below Linux's ephemeral ports.
    """
    drain_s: float = Field(default=1.0, ge=0, le=3600, allow_inf_nan=False)
    """How long a stopping task's open connections may drain before it gets its stop signal.

    It receives no new connections meanwhile.
    """
    service_addresses: values.AddressRange = "10.211.0.0/16"
    """Range of service IPs, to which service names resolve.

    No host may use these addresses for anything else. Use the same value on every node. "" disables service IPs and
    service discovery.
    """
    task_addresses: values.AddressRange = "10.210.0.0/16"
    """Range of container IPs; each node gets 256.

    No host may use these addresses for anything else. Use the same value on every node. "" lets each node's engine
    assign addresses, which other nodes then do not know.
    """
    cores: int = Field(default=1, ge=1, le=64)
    """Number of CPU cores for the data plane.

    Each runs a 30 MB process that handles roughly ten thousand requests or a gigabyte per second.
    """

    @property
    def listen_host(self) -> str:
        """The address to bind for `listen_address`. A kernel without IPv6 has no dual-stack sockets."""
        return "0.0.0.0" if self.listen_address == "::" and not IPV6_SETTINGS.exists() else self.listen_address


class AcmeSettings(ConfigSection):
    """Automatic certificates from Let's Encrypt or another ACME CA."""

    email: values.Email = ""
    """Contact address of the ACME account. Setting it enables ACME, and accepts the CA's terms of service."""
    directory: values.PublicHttpsUrl = LETS_ENCRYPT
    """URL of the CA's ACME directory. The default is Let's Encrypt."""
    ca_file: values.FilePath | None = Field(default=None, examples=["/etc/swarmlet/acme-ca.pem"])
    """File on every voter with the CA certificate (PEM) of a private ACME server. Default: the system's CAs."""
    dns_from: str | None = Field(default=None, pattern=f"^{EXTERNAL_NAME_PATTERN}$", examples=["dns"])
    """The name of a secret with a DNS provider and its credentials, for DNS challenges. Wildcards require it.

    It has lines such as `provider: cloudflare` and `auth_token: TOKEN`. Only the leader uses it.
    """


class CertificateFiles(ConfigSection):
    """A certificate file and its key file (an entry of `ingress.certificates`)."""

    cert: values.FilePath
    """The certificate chain (PEM), leaf certificate first."""
    key: values.FilePath
    """The certificate's private key (PEM)."""


class IngressSettings(ConfigSection):
    """HTTP and HTTPS ingress. The ports are open only while some service has an `ingress`."""

    http_port: IngressPort = 80
    """Port for plain HTTP. 0 disables HTTP."""
    https_port: IngressPort = 443
    """Port for HTTPS. 0 disables HTTPS."""
    nodes: tuple[values.Name, ...] = Field(
        default=(), strict=False, max_length=INGRESS_NODES_MAX, examples=[["node1", "node2"]]
    )
    """Names of the nodes that serve ingress. Default: all nodes."""
    vip: values.Vips = Field(default=(), examples=["10.77.0.100"])
    """A floating IP (IPv4 or IPv6), or a list of them.

    Choose unused addresses in the nodes' subnet. One healthy ingress node holds each address, and another takes over if
    it fails. Needs root, nftables and a majority of voters.
    """
    trusted_proxies: tuple[values.Network, ...] = Field(
        default=(), strict=False, max_length=TRUSTED_MAX, examples=[["10.0.0.0/8"]]
    )
    """Addresses of load balancers in front of the nodes whose X-Forwarded-For headers are trusted.

    Any other sender is treated as the client.
    """
    internal_networks: tuple[values.Network, ...] | None = Field(
        default=None, strict=False, max_length=TRUSTED_MAX, examples=[["192.168.1.0/24"]]
    )
    """Addresses of the clients that may use routes with `internal: true`.

    Default: loopback, the private ranges (RFC 1918 and 4193) and 100.64.0.0/10.
    """
    access_log: float = Field(default=0.0, ge=0, le=1, allow_inf_nan=False)
    """Fraction of requests written to the agent's log: 0 for none, 0.01 for one in a hundred, 1 for all."""
    domain: str = Field(
        default="", pattern=r"^([a-z0-9-]{1,63}(\.[a-z0-9-]{1,63}){1,8})?$", examples=["dev.example.org"]
    )
    """The domain under which previews of pull requests are served. Point a wildcard DNS record for it at the nodes."""
    dns_hosts: tuple[values.HostPattern, ...] = Field(
        default=(), strict=False, max_length=DNS_HOSTS_MAX, examples=[["example.org", "*.example.org"]]
    )
    """The routes' hosts whose A and AAAA records the leader keeps on the healthy ingress nodes. Default: none.

    `*.example.org` stands for all names below that domain. It uses the provider in `ingress.acme.dns_from`.
    """
    acme: AcmeSettings = Field(default_factory=AcmeSettings)
    certificates: tuple[CertificateFiles, ...] = Field(
        default=(), strict=False, max_length=FILES_MAX, examples=[[{"cert": "shop.pem", "key": "shop.key"}]]
    )
    """Certificate chains and keys (PEM) that another program renews on this node.

    They are imported whenever they are newer than the cluster's copy.
    """

    @property
    def ports(self) -> tuple[int, ...]:
        """The enabled HTTP and HTTPS ports."""
        return tuple(port for port in (self.http_port, self.https_port) if port)


class TimeoutSettings(ConfigSection):
    """Longer timeouts for very slow hosts. Use the same values on every node.

    Distant hosts need none, because the timeouts follow the round-trip time.
    """

    election_scale: float = Field(default=1.0, ge=1, le=20, allow_inf_nan=False)
    """Factor for Raft's heartbeat interval and election timeout (0.5 to 1 s)."""
    gossip_scale: float = Field(default=1.0, ge=1, le=20, allow_inf_nan=False)
    """Factor for the probe interval and for the time until a silent node is declared dead (about 3 s)."""


class SchedulingSettings(ConfigSection):
    """Task placement and rollouts."""

    agent_grace: GraceS = 60.0
    """How long to wait before rescheduling tasks when an agent is down but its host is up.

    Give seconds, or a duration such as "90s". Containers keep running while the agent is stopped, crashed or upgrading.
    """
    replace_after: GraceS = 20.0
    """How long a host may be silent before its tasks are replaced: seconds, or a duration such as "2m".

    A service's `x-swarmlet.replace_after` overrides this. A stateless service with no ready replica left does not wait.
    """
    observation: Annotated[values.DurationS, Field(ge=0, le=3600, allow_inf_nan=False)] = 5.0
    """How long a new task must stay ready before its rollout can succeed. A crash in that time fails the rollout.

    Give seconds, or a duration such as "10s". A service's `update_config.monitor` overrides this.
    """
    rebalance: Literal["off", "gentle"] = "off"
    """Whether the leader moves tasks to improve spread or satisfy placement preferences.

    With "gentle", an idle cluster moves one task at a time and starts the replacement first. With "off", tasks stay
    where they are. `swarmlet cluster rebalance` works in either mode.
    """


class StoreSettings(ConfigSection):
    """The replicated cluster store."""

    size_max: values.SizeBytes = Field(default=512 * MIB, ge=MIB, le=1536 * MIB, examples=["512MiB"])
    """Maximum size of the store, in bytes or with a unit.

    Beyond it, only writes that free space are accepted. A full store needs about 2.5 times this much memory on each
    node.
    """


class ImageSettings(ConfigSection):
    """Storage for this node's part of the cluster's image registry."""

    dir: values.FilePath = Field(default=DERIVED, examples=["/var/lib/swarmlet-images"])
    """Directory for image layers and manifests.

    Default: `data_dir` with the suffix `-images`, so that resetting the agent deletes no pushed image.
    """
    min_free: values.SizeBytes = Field(default=256 * MIB, examples=["256MiB"])
    """Free space that images leave on that disk, so that they cannot stop the Raft log or the tasks."""
    build_memory: values.SizeBytes = Field(default=2048 * MIB, ge=16 * MIB, examples=["2GiB"])
    """Memory limit for each step of a build on this node."""
    build_cpus: float = Field(default=2.0, ge=0.01, le=4096, allow_inf_nan=False, examples=[2.0])
    """CPU limit for each step of a build on this node."""


class ScanningSettings(ConfigSection):
    """Vulnerability scanning, which runs on one of the voters that have Podman."""

    database_url: values.PublicUrl = "https://grype.anchore.io/databases"
    """Where grype's database is downloaded from. If empty, use `swarmlet image db import`."""
    syft_image: str = "docker.io/anchore/syft:v1.44.0"
    """The image that lists an image's packages."""
    grype_image: str = "docker.io/anchore/grype:v0.124.0"
    """The image that matches packages against the database."""
    memory: values.SizeBytes = Field(default=2048 * MIB, ge=128 * MIB, examples=["2GiB"])
    """Memory limit of a scan, unless the node has less to spare. An image that needs more is reported as unknown."""


class VolumeSettings(ConfigSection):
    """Storage for volumes on this node."""

    dir: values.FilePath = Field(default=DERIVED, examples=["/var/lib/swarmlet-volumes"])
    """Directory for the data of volumes.

    Default: `data_dir` with the suffix `-volumes`, so that resetting the agent deletes no data.
    """
    pool_size: values.SizeBytes = Field(default=10 * 1024 * MIB, ge=256 * MIB, examples=["10GiB"])
    """Size of the btrfs file that holds replicated volumes, unless `dir` is on btrfs.

    It is allocated when the node gets its first replicated volume. Raise it and restart the agent to grow the file; it
    never shrinks.
    """


class AllocatableResources(ConfigSection):
    """Resources that this node makes available to tasks."""

    cpus: float | None = Field(default=None, gt=0, le=4096, allow_inf_nan=False, examples=[3.5])
    """Number of CPUs; fractions are allowed. Default: all that the runtime reports."""
    memory: values.SizeBytes | None = Field(default=None, ge=1, examples=["6GiB"])
    """Memory, in bytes or with a unit. Default: all that the runtime reports."""
    devices: dict[DeviceKind, values.Devices] = Field(
        default_factory=dict,
        max_length=DEVICE_KINDS_MAX,
        examples=[{"gpu": ["nvidia.com/gpu=0", "nvidia.com/gpu=1"], "licence": 3}],
    )
    """GPUs and other devices that services can reserve (`reservations.devices`, `generic_resources`), by kind.

    With a list of paths or CDI names, each task gets its own devices, and `device_ids` selects one by name or by id: `{
    name = "/dev/ttyUSB0", id = "left" }`. With a number, the devices are only counted, and a task accesses them through
    its own `devices`.
    """

    @property
    def device_counts(self) -> dict[str, int]:
        """The number of devices of each kind."""
        return {kind: len(devices) if isinstance(devices, tuple) else devices for kind, devices in self.devices.items()}

    @property
    def named_devices(self) -> dict[str, dict[str, str]]:
        """Device names by kind and id."""
        names_by_kind = {}
        for kind, devices in self.devices.items():
            if isinstance(devices, tuple):
                names_by_kind[kind] = {device.id: device.name for device in devices}
        return names_by_kind


class TaskLogSettings(ConfigSection):
    """The archive of the tasks' logs on each node, and its shipping (`swarmlet logs`)."""

    size_max: values.SizeBytes = Field(default=1024 * MIB, ge=MIB, le=65_536 * MIB, examples=["1GiB"])
    """Maximum compressed size on each node."""
    sink: values.PublicUrl | None = Field(default=None, examples=["https://otlp.example.org/v1/logs"])
    """URL to which each node posts the logs as OTLP over HTTP. Default: none."""
    headers_from: str | None = Field(default=None, pattern=f"^{EXTERNAL_NAME_PATTERN}$", examples=["log-sink"])
    """The name of a secret with the sink's headers, such as `Authorization: Bearer TOKEN`. Every node can read it."""


class UpdateSettings(ConfigSection):
    """Automatic updates of the services that have `x-swarmlet.auto_update`."""

    delay: Annotated[values.DurationS, Field(ge=0, le=365 * 86_400, allow_inf_nan=False)] = 3 * 86_400.0
    """How long an update waits after the cluster has first seen it, so that a bad release can be withdrawn."""
    window: values.MaintenanceWindow = "02:00-05:00"
    """When updates are applied: optional days, two times, and an optional time zone (default: UTC).

    An example is "sat,sun 22:00-04:00 Europe/Berlin". "00:00-24:00" means always.
    """


class BackupSettings(ConfigSection):
    """Backups of volumes. Choose a destination with `swarmlet backup repository set`."""

    automatic: bool = True
    """Whether a cluster of several nodes that has no destination backs up every stack hourly to its other nodes.

    Those backups take at most a fifth of each disk. With false, only a `backup` key or a request causes one.
    """


class AuditSettings(ConfigSection):
    """This node's audit log of changes and denied requests (`swarmlet auth audit`)."""

    size_max: values.SizeBytes = Field(default=160 * MIB, ge=MIB, le=1024 * MIB, examples=["160MiB"])
    """Maximum size on disk; a record takes about 200 bytes.

    A quarter is reserved for changes, so other records cannot evict them.
    """


class AlertSettings(ConfigSection):
    """Alert checks. Configure destinations with `swarmlet alert receiver set`."""

    disk_hours: float = Field(default=4.0, gt=0, le=720)
    """Alert when a disk is predicted to fill up within this many hours."""
    disks: tuple[values.FilePath, ...] = Field(default=(Path("/var/lib/containers"),), strict=False)
    """Directories whose disks are monitored in addition to `data_dir` and `images.dir`. Missing ones are ignored."""


class OutboundSettings(ConfigSection):
    """Connections from this node to addresses that users supply: registries, Git, receivers, OIDC and backups."""

    allow: tuple[values.AllowedAddress, ...] = Field(
        default=(), strict=False, max_length=NETWORKS_MAX, examples=[["127.0.0.1:3000"]]
    )
    """Loopback, link-local, metadata, task and service addresses that may be called. All others are allowed anyway.

    Every deployer can then make this node send requests there. An IP address without a port allows all its ports.
    """


class LogSettings(ConfigSection):
    """The agent's own log, on standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """Minimum log level."""
    format: Literal["text", "json"] = "text"
    """Human-readable lines or JSON objects."""


class ConfigValues(ConfigSection):
    """The complete configuration of an agent."""

    name: values.Name = Field(examples=["node1"])
    """The node's name, unique in the cluster."""
    cluster: values.Name = "swarmlet"
    """The cluster's name, the same on all its nodes. Nodes of other clusters are ignored."""
    address: values.PeerAddress = Field(examples=["10.77.0.1:8421"])
    """The local IP address and port for peer traffic, UDP and TCP. The default port is 8421."""
    advertise: values.PeerAddress | None = Field(default=None, examples=["10.77.0.1:8421"])
    """The address at which peers reach this node.

    Default: `address`, or if that is 0.0.0.0 or [::], the source address of the route to the peers.
    """
    data_dir: values.FilePath = Field(default=DERIVED, examples=["/var/lib/swarmlet"])
    """Directory for the node's identity and Raft log.

    Never share it between nodes. Default: /var/lib/swarmlet for root, otherwise ~/.local/share/swarmlet/NAME.
    """
    bootstrap: bool = False
    """Create a new cluster on first start, like `swarmlet init`.

    A token for the next two hosts is written to the file `join-token` in `data_dir`. Set this on one node only. Ignored
    once the node is a member.
    """
    join: tuple[values.PeerAddress, ...] = Field(
        default=(), strict=False, max_length=JOIN_MAX, examples=[["10.77.0.2:8421", "10.77.0.3:8421"]]
    )
    """Addresses of peers used to find the cluster. One reachable peer is enough; they are retried indefinitely."""
    join_token: str = Field(default="", repr=False)
    """Token for joining through the peers in `join` on first start.

    Take it from the first node's `join-token` file or from `swarmlet cluster join-token create`. Ignored once the node
    is a member. Keep this file private (mode 0600) while the token is valid.
    """
    labels: dict[str, str] = Field(
        default_factory=dict, max_length=LABELS_MAX, examples=[{"disk": "ssd", "owner": "team-a"}]
    )
    """Arbitrary key-value labels for this node."""
    zone: values.Zone = Field(default="", examples=["rack1"])
    """This node's failure domain, such as a rack or data centre.

    Voters are spread across zones. "" puts the node in a zone of its own.
    """
    api: ApiSettings = Field(default_factory=ApiSettings)
    runtime: RuntimeSettings = Field(default_factory=RuntimeSettings)
    proxy: ProxySettings = Field(default_factory=ProxySettings)
    ingress: IngressSettings = Field(default_factory=IngressSettings)
    timeouts: TimeoutSettings = Field(default_factory=TimeoutSettings)
    scheduling: SchedulingSettings = Field(default_factory=SchedulingSettings)
    store: StoreSettings = Field(default_factory=StoreSettings)
    volumes: VolumeSettings = Field(default_factory=VolumeSettings)
    images: ImageSettings = Field(default_factory=ImageSettings)
    scanning: ScanningSettings = Field(default_factory=ScanningSettings)
    resources: AllocatableResources = Field(default_factory=AllocatableResources)
    alerts: AlertSettings = Field(default_factory=AlertSettings)
    logs: TaskLogSettings = Field(default_factory=TaskLogSettings)
    updates: UpdateSettings = Field(default_factory=UpdateSettings)
    backups: BackupSettings = Field(default_factory=BackupSettings)
    audit: AuditSettings = Field(default_factory=AuditSettings)
    outbound: OutboundSettings = Field(default_factory=OutboundSettings)
    log: LogSettings = Field(default_factory=LogSettings)

    @property
    def serves_ingress(self) -> bool:
        """Whether this node serves ingress traffic."""
        return bool(self.ingress.ports) and (not self.ingress.nodes or self.name in self.ingress.nodes)

    @model_validator(mode="before")
    @classmethod
    def _default_data_dir(cls, given: dict[str, Any]) -> dict[str, Any]:
        return {"data_dir": default_data_dir(str(given.get("name", "")), os.geteuid()), **given}

    @model_validator(mode="after")
    def _derive_paths(self) -> Self:
        """Fill in the paths whose defaults depend on `data_dir`."""
        # The model is frozen, so its fields are replaced through `vars`.
        if self.api.unix == DERIVED:
            vars(self)["api"] = self.api.model_copy(update={"unix": self.data_dir / "api.sock"})
        if self.runtime.images_dir == DERIVED:
            vars(self)["runtime"] = self.runtime.model_copy(update={"images_dir": self.data_dir / "images"})
        if self.volumes.dir == DERIVED:
            vars(self)["volumes"] = self.volumes.model_copy(update={"dir": Path(f"{self.data_dir}-volumes")})
        if self.images.dir == DERIVED:
            vars(self)["images"] = self.images.model_copy(update={"dir": Path(f"{self.data_dir}-images")})
        return self


def default_data_dir(name: str, effective_user_id: int) -> Path:
    """Return the default data directory: system-wide for root, per node name for other users."""
    if effective_user_id == 0:
        return Path("/var/lib/swarmlet")
    return Path("~/.local/share/swarmlet", name)
