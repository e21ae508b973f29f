"""Container options: DNS, limits, devices, privileges and mounted files.

Most mirror the engine options that Compose exposes. Every default means "use the engine's default", so unused options
affect neither a template's size nor its revision.
"""

import base64
from enum import StrEnum
from posixpath import normpath
from typing import Annotated, Literal

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.secrets import SecretKind, secret_id, secret_owner_stack
from swarmlet.model.texts import EncryptedSpecText, MovedText, PublicLocation, PublicName, PublicSetting

HOST_GATEWAY = "host-gateway"
"""Compose's placeholder for the node's own address in `extra_hosts`."""
UNLIMITED = -1
FileMode = Annotated[int, Field(ge=0, le=0o7777)]
DEFAULT_CAPABILITIES = frozenset({
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "SETFCAP",
    "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
})  # fmt: skip
"""Docker's default capabilities, except `NET_RAW`."""
NET_RAW = "NET_RAW"
"""This capability lets a task forge its source address, which network policy uses to identify the task."""


class PullPolicy(StrEnum):
    """The condition under which an image is pulled."""

    MISSING = "missing"
    ALWAYS = "always"
    NEVER = "never"


class NetworkMode(StrEnum):
    """The network mode of a container."""

    BRIDGE = "bridge"
    HOST = "host"
    """Share the node's network namespace and ports."""
    NONE = "none"


class Namespace(StrEnum):
    """A Linux namespace that a container may share with its host."""

    PID = "pid"
    IPC = "ipc"
    UTS = "uts"
    USER = "user"
    CGROUP = "cgroup"


class Ulimit(FrozenModel):
    """A soft and hard resource limit for a container's processes."""

    name: PublicName
    """As in setrlimit(2), in lower case: `nofile`."""
    soft: int = Field(ge=UNLIMITED)
    hard: int = Field(ge=UNLIMITED)


CDI_NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.-]*/[A-Za-z0-9][A-Za-z0-9_.-]*=[A-Za-z0-9][A-Za-z0-9_.:-]*"
"""`VENDOR/CLASS=NAME`, as defined by the Container Device Interface."""
DEVICE_ID_PATTERN = r"[^,\s]{1,200}"
"""Identifies a device in a node's configuration. Paths and CDI names are valid IDs."""


class Device(FrozenModel):
    """A host device exposed to a container."""

    source: PublicLocation
    """Path on the node, or a CDI device name."""
    target: PublicLocation
    permissions: PublicSetting = "rwm"

    @property
    def is_cdi(self) -> bool:
        """Whether the source is a CDI name, in which case the target and permissions are ignored."""
        return not self.source.startswith("/")


class FileOwnership(FrozenModel):
    """The owner and permissions that a config's or secret's file has on the client, and keeps in the container."""

    uid: int = Field(ge=0, lt=2**31)
    gid: int = Field(ge=0, lt=2**31)
    mode: FileMode


class FileMount(FrozenModel):
    """A config or secret mounted as a read-only file or directory in the container."""

    target: PublicLocation
    """Absolute path in the container."""
    content_base64: MovedText = Field(repr=False)
    """The content as the Compose parser has read it.

    It is never stored: a deploy encrypts it and sets `value` instead.
    """
    uid: int = Field(default=0, ge=0)
    gid: int = Field(default=0, ge=0)
    mode: FileMode = 0o444
    secret: bool = False
    source: PublicName = ""
    """The name of the secret or config (`model.secrets`)."""
    value: PublicName = ""
    """The ID of its encrypted `SecretValue`."""
    path: PublicLocation = ""
    """Set if the mount is a file or directory of the Compose project: its relative path.

    `value` then refers to the index of the uploaded files (`model.bundles`).
    """
    is_directory: bool = False

    @property
    def kind(self) -> SecretKind:
        """Whether the file is a secret or a config."""
        return SecretKind.SECRET if self.secret else SecretKind.CONFIG

    @property
    def secret_id(self) -> str:
        """The `KIND/NAME` ID of the mounted secret or config."""
        return secret_id(self.kind, self.source)

    @property
    def is_external(self) -> bool:
        """Whether the secret or config is managed outside any Compose file."""
        return self.source != "" and secret_owner_stack(self.source) is None

    def with_secret_reference(self, source: str, value: str) -> "FileMount":
        """Return a copy that refers to a stored secret value instead of holding the content inline."""
        return self.model_copy(update={"content_base64": "", "source": source, "value": value})

    @property
    def content(self) -> bytes:
        """The decoded inline file content."""
        return base64.b64decode(self.content_base64)


class Logging(FrozenModel):
    """A container's log driver and size limit."""

    driver: Literal["file", "none"] = "file"
    size_bytes_max: int = Field(default=0, ge=0)
    """Size above which the oldest output is dropped. 0 uses the runtime's limit."""


class SecurityOptions(FrozenModel):
    """A container's security options: privilege escalation, user namespace, seccomp, AppArmor and SELinux."""

    no_new_privileges: bool = False
    """Explicitly requested by the service. See `TaskTemplate.forbids_new_privileges`."""
    allow_privilege_escalation: bool = False
    """Opt out of no-new-privileges, so that setuid programs such as sudo work."""
    private_userns: bool = False
    """Use a user namespace whose IDs are shared with no other container or the host (`userns_mode: auto`)."""
    seccomp: PublicLocation = ""
    """Path of a profile on the node, or `unconfined`. Empty uses the engine's default."""
    apparmor: PublicSetting = ""
    selinux: tuple[PublicSetting, ...] = ()
    """Options of the container's label, like `disable` or `type:container_t`."""
    mask: tuple[PublicLocation, ...] = ()
    unmask: tuple[PublicLocation, ...] = ()


class ContainerOptions(FrozenModel):
    """Engine-level options of a task's container."""

    init: bool = False
    """Run a small init process that reaps zombie processes."""
    hostname: PublicLocation = ""
    domainname: PublicLocation = ""
    extra_hosts: tuple[PublicLocation, ...] = ()
    """`NAME:ADDRESS`, for /etc/hosts."""
    dns: tuple[PublicLocation, ...] = ()
    dns_search: tuple[PublicLocation, ...] = ()
    dns_options: tuple[PublicSetting, ...] = ()
    network: NetworkMode = NetworkMode.BRIDGE
    host_namespaces: tuple[Namespace, ...] = ()
    ulimits: tuple[Ulimit, ...] = ()
    sysctls: dict[PublicName, EncryptedSpecText] = Field(default_factory=dict)
    devices: tuple[Device, ...] = ()
    group_add: tuple[PublicName, ...] = ()
    privileged: bool = False
    security: SecurityOptions = SecurityOptions()
    shm_size_bytes: int = Field(default=0, ge=0)
    """Size of /dev/shm. 0 uses the engine's default."""
    cpu_shares: int = Field(default=0, ge=0)
    cpuset: PublicSetting = ""
    oom_score_adj: int = Field(default=0, ge=-1000, le=1000)
    stop_signal: int = Field(default=0, ge=0, le=64)
    """0 uses the image's stop signal, or SIGTERM."""
    tty: bool = False
    stdin_open: bool = False
    annotations: dict[PublicName, EncryptedSpecText] = Field(default_factory=dict)
    logging: Logging = Logging()


def is_reserved_mount_target(target: str) -> bool:
    """Return whether a mount would replace files that the engine or OCI runtime trusts while it sets a container up."""
    path = normpath("/" + target.lstrip("/"))
    if path == "/etc":
        # Podman opens `passwd` and `group` of such a mount on the host, and follows symbolic links in doing so.
        return True
    is_device = path in ("/dev", "/dev/null", "/dev/console", "/dev/ptmx")
    return is_device or f"{path}/".startswith(("/dev/pts/", "/proc/"))
