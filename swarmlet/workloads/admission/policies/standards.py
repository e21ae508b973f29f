"""The `baseline` and `restricted` security levels: Kubernetes' Pod Security Standards, applied to Compose.

A check is a function from a service to its violations. Compose can reach the host in more ways than a pod (volume
drivers, OCI runtime annotations, image transports), so `baseline` has more rules than the standard.

Source: https://kubernetes.io/docs/concepts/security/pod-security-standards/
"""

import re
from collections.abc import Callable, Container, Iterator, Mapping
from posixpath import normpath
from typing import NamedTuple

from swarmlet.errors import quote_for_message
from swarmlet.model.ids import is_metadata_address
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.policy import SecurityLevel
from swarmlet.model.service.container import (
    DEFAULT_CAPABILITIES,
    HOST_GATEWAY,
    NET_RAW,
    Namespace,
    NetworkMode,
    is_reserved_mount_target,
)
from swarmlet.model.spec import Mount, MountKind, ServiceSpec
from swarmlet.workloads.admission.policies.host_paths import CLOCK_FILES, HOST_PATHS, bound_path_of


class RuleViolation(NamedTuple):
    """A service's violation of one policy rule."""

    key: str
    """The offending key in the service's Compose definition."""
    message: str
    """What the service does, and what to write instead."""
    host_path: str = ""
    """The host path that an admin could allow for the stack to resolve the violation. Empty if there is none."""


PolicyCheck = Callable[[ServiceSpec], Iterator[RuleViolation]]

# fmt: off
SAFE_SYSCTLS = frozenset({
    "kernel.shm_rmid_forced", "net.ipv4.ip_local_port_range", "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start", "net.ipv4.ping_group_range", "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl", "net.ipv4.tcp_keepalive_probes", "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem", "net.ipv4.tcp_syncookies", "net.ipv4.tcp_wmem",
})
ENGINE_PREFIXES = (
    "run.oci.", "io.podman.", "io.containers.", "io.container.", "io.kubernetes.cri", "io.katacontainers.",
    "org.systemd.", "org.criu.", "org.opencontainers.runc.", "cdi.k8s.io/", "module.wasm.", "PODMAN_",
)
"""Prefixes of annotations and labels that a container engine or OCI runtime acts on."""
# fmt: on
SECCOMP_FOLDERS = ("/etc/swarmlet/seccomp/", "/usr/share/containers/")
"""The folders from which a seccomp profile may be loaded.

Only the host's administrator can write to them, whereas any other path might be a file that a task left in a volume.
"""
SAFE_FILE_SYSTEMS = frozenset({"tmpfs", "nfs", "nfs4", "cifs", "smb3", "ceph"})
"""The volume types that are in memory or on the network, and so expose no files of the host."""
ID_MAX = 2**31 - 1
"""The highest allowed user or group id. Larger ids wrap around to root in some runtimes (CVE-2024-40635)."""
_SAFE_SELINUX = r"type:container(_init|_kvm|_engine)?_t|level:.+"
_UNSAFE_MOUNT_OPTIONS = r"""(?i)["'\\]|(^|,)\s*(r?bind|move|remount|loop|cred|secretfile|conf|u?helper|x-)"""
"""Matches options with which mount(8) ignores the type or reads a host file, and quoting that could hide them."""
_ENGINE_SOCKET = r".*/(docker|podman|containerd|crio)\.sock|/|/var|(/var)?/run(/user(/[0-9]+)?)?(/podman|/containerd)?"
"""Container engine sockets and their parent directories."""


def host_path_of(mount: Mount) -> str:
    """Return the host path that a mount exposes, or an empty string."""
    if mount.kind is MountKind.BIND:
        return mount.source
    # A volume's `device` counts as a host path unless its type and its options are known to be safe.
    options = mount.driver_options
    device = options.get("device", "")
    is_safe = options.get("type") in SAFE_FILE_SYSTEMS and not re.search(_UNSAFE_MOUNT_OPTIONS, options.get("o", ""))
    looks_like_option = device.startswith("-")  # mount(8) could take it for an option
    return "" if is_safe and not looks_like_option else device


def _check_privileged(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if spec.template.options.privileged:
        yield RuleViolation("privileged", "it is privileged; remove 'privileged'")


def _check_host_network(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if spec.template.options.network is NetworkMode.HOST:
        yield RuleViolation(
            "network_mode", "it uses its host's network and ports; remove 'network_mode' and write 'ports'"
        )


def _check_host_namespaces(spec: ServiceSpec) -> Iterator[RuleViolation]:
    for namespace in spec.template.options.host_namespaces:
        key = "userns_mode" if namespace is Namespace.USER else namespace.value
        yield RuleViolation(key, f"it shares its host's {namespace} namespace; remove '{key}'")


def check_extra_hosts(spec: ServiceSpec, addresses: Container[str]) -> Iterator[RuleViolation]:
    """Flag `extra_hosts` entries (`NAME:ADDRESS`) with one of these node addresses.

    Network policy lets a task connect to the ports of a node that it names there (`policy.egress`).
    """
    for line in spec.template.options.extra_hosts:
        _, _, address = line.partition(":")
        if address in addresses:
            yield RuleViolation("extra_hosts", f"{quote_for_message(line)} opens host ports to it; remove that line")


def _check_host_ports(spec: ServiceSpec) -> Iterator[RuleViolation]:
    yield from check_extra_hosts(spec, {HOST_GATEWAY})
    for line in spec.template.options.extra_hosts:
        _, _, address = line.partition(":")
        if is_metadata_address(address):
            message = f"{quote_for_message(line)} opens the cloud's metadata service to it; remove that line"
            yield RuleViolation("extra_hosts", message)
    if spec.allow_to_nodes:
        yield RuleViolation("x-swarmlet.allow_to_nodes", "it connects to host ports; remove 'allow_to_nodes'")


def _check_capabilities(spec: ServiceSpec) -> Iterator[RuleViolation]:
    added = sorted(set(spec.template.cap_add) - DEFAULT_CAPABILITIES)
    # `NET_RAW` by itself falls under the separate rule `raw-sockets`.
    if added and added != [NET_RAW]:
        yield RuleViolation("cap_add", f"it adds {', '.join(added)}; remove that from 'cap_add'")


def _check_raw_sockets(spec: ServiceSpec) -> Iterator[RuleViolation]:
    """Flag a service whose only added capability is `NET_RAW`.

    Docker grants it by default, so it has a rule of its own. An admin can thus allow it without also allowing the
    capabilities that give control of the host.
    """
    if set(spec.template.cap_add) - DEFAULT_CAPABILITIES == {NET_RAW}:
        yield RuleViolation("cap_add", "with NET_RAW it could pose as another task; remove that from 'cap_add'")


def is_clock_file(mount: Mount) -> bool:
    """Return whether a mount only reads the host's time zone, which every policy allows."""
    return mount.kind is MountKind.BIND and mount.read_only and mount.source in CLOCK_FILES


def breaks_host_paths_rule(mount: Mount) -> bool:
    """Return whether a mount needs an allowed path, or an exception from the rule `host-paths`."""
    path = host_path_of(mount)
    # The container engine's socket falls under the rule `engine-socket`. Access to the engine includes access to all
    # host paths, so it needs no second exception.
    return path != "" and not is_clock_file(mount) and not _exposes_engine(path)


def _check_host_paths(spec: ServiceSpec) -> Iterator[RuleViolation]:
    for mount in spec.template.mounts:
        if breaks_host_paths_rule(mount):
            path = host_path_of(mount)
            if mount.kind is not MountKind.BIND:
                remedy = "no 'driver_opts'"
            elif path in CLOCK_FILES:
                remedy = "':ro' after it"
            else:
                remedy = "a named volume or a relative path"
            message = f"it mounts the host path {quote_for_message(path)}; write {remedy}"
            yield RuleViolation(f"volumes.{mount.target}", message, bound_path_of(mount))


def _exposes_engine(path: str) -> bool:
    """Return whether a host path is a container engine's socket, or a directory that contains one."""
    return re.fullmatch(_ENGINE_SOCKET, normpath("/" + path.lstrip("/"))) is not None


def _check_engine_socket(spec: ServiceSpec) -> Iterator[RuleViolation]:
    for mount in spec.template.mounts:
        path = host_path_of(mount)
        if path and _exposes_engine(path):
            yield RuleViolation(
                f"volumes.{mount.target}",
                f"{quote_for_message(path)} exposes the container engine to it; remove the mount",
            )


def _check_devices(spec: ServiceSpec) -> Iterator[RuleViolation]:
    for device in spec.template.options.devices:
        remedy = "write 'deploy.resources.reservations.devices' for one that a node offers"
        yield RuleViolation("devices", f"it uses the host device {quote_for_message(device.source)}; {remedy}")
    for mount in spec.template.mounts:
        driver_flags = mount.driver_options.get("o", "").split(",")
        if "dev" in mount.options or "dev" in driver_flags:
            yield RuleViolation(
                f"volumes.{mount.target}", "it mounts with device files enabled; remove the option 'dev'"
            )


def _check_seccomp(spec: ServiceSpec) -> Iterator[RuleViolation]:
    profile = spec.template.options.security.seccomp
    # A path that is not normalized could leave the trusted folders through `..`.
    if profile and (normpath(profile) != profile or not profile.startswith(SECCOMP_FOLDERS)):
        remedy = f"remove it, or write a profile below {SECCOMP_FOLDERS[0]}"
        yield RuleViolation("security_opt", f"its seccomp profile is {quote_for_message(profile)}; {remedy}")


def _check_apparmor(spec: ServiceSpec) -> Iterator[RuleViolation]:
    profile = spec.template.options.security.apparmor
    if profile and (profile == "unconfined" or not re.fullmatch(r"[\w.-]+", profile)):
        yield RuleViolation(
            "security_opt", f"its AppArmor profile is {quote_for_message(profile)}; remove it, or write a loaded one"
        )


def _check_selinux(spec: ServiceSpec) -> Iterator[RuleViolation]:
    for option in spec.template.options.security.selinux:
        if not re.fullmatch(_SAFE_SELINUX, option):
            yield RuleViolation(
                "security_opt", f"its SELinux label has {quote_for_message(option)}; write 'label=type:container_t'"
            )


def _check_proc_mount(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if spec.template.options.security.unmask:
        yield RuleViolation("security_opt", "it unmasks kernel paths; remove 'unmask' and 'systempaths'")
    for mount in spec.template.mounts:
        # The runtime trusts reserved targets such as /etc and /proc. A new tmpfs there is harmless, since no task can
        # have planted symbolic links in it. A bind mount of the same host path is left to the rule `host-paths`.
        is_harmless = mount.kind is MountKind.TMPFS or (mount.kind is MountKind.BIND and mount.source == mount.target)
        if is_reserved_mount_target(mount.target) and not is_harmless:
            yield RuleViolation(
                f"volumes.{mount.target}",
                "it mounts over files that the container runtime trusts; write another target",
            )


def _check_sysctls(spec: ServiceSpec) -> Iterator[RuleViolation]:
    for name in sorted(spec.template.options.sysctls.keys() - SAFE_SYSCTLS):
        yield RuleViolation("sysctls", f"it sets {quote_for_message(name)}; remove that from 'sysctls'")


def _check_engine_options(spec: ServiceSpec) -> Iterator[RuleViolation]:
    """Flag annotations, labels and groups that change how the container engine runs the container."""
    options = spec.template.options
    for key, names in (("annotations", options.annotations), ("labels", spec.template.labels)):
        for name in names:
            if name.startswith(ENGINE_PREFIXES):
                yield RuleViolation(
                    key, f"{quote_for_message(name)} configures the container engine; remove that from '{key}'"
                )
    if "keep-groups" in options.group_add:
        yield RuleViolation("group_add", "it keeps the container engine's groups; remove 'keep-groups'")


def _check_host_priority(spec: ServiceSpec) -> Iterator[RuleViolation]:
    options = spec.template.options
    if options.oom_score_adj < 0:
        yield RuleViolation("oom_score_adj", "the OOM killer would kill host processes before it; write 0 or more")
    for limit in options.ulimits:
        if limit.name in ("rtprio", "nice") and limit.hard:
            yield RuleViolation("ulimits", f"it could take priority over host processes; remove '{limit.name}'")


def _check_image_source(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if ImageReference.parse(spec.template.image) is None:
        yield RuleViolation(
            "image", f"{quote_for_message(spec.template.image)} is not a registry image; write REGISTRY/NAME:TAG"
        )


def _check_volume_types(spec: ServiceSpec) -> Iterator[RuleViolation]:
    """Flag volumes with `driver_opts`. Those that expose a host path are left to the rule `host-paths`."""
    for mount in spec.template.mounts:
        if mount.driver_options and not host_path_of(mount):
            yield RuleViolation(f"volumes.{mount.target}", "it mounts a file system on the host; remove 'driver_opts'")


def _check_privilege_escalation(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if spec.template.options.security.allow_privilege_escalation:
        yield RuleViolation("security_opt", "it may gain privileges; remove 'no-new-privileges:false'")


def _is_unprivileged(id_: str) -> bool:
    """Return whether a user or group id is numeric and not root. The image could map any name to root."""
    return re.fullmatch(r"[0-9]{1,10}", id_) is not None and 0 < int(id_) <= ID_MAX


def _check_non_root_user(spec: ServiceSpec) -> Iterator[RuleViolation]:
    user, _, _ = spec.template.user.partition(":")
    if not _is_unprivileged(user):
        yield RuleViolation("user", "it may run as root; write numbers above 0, like 'user: \"1000:1000\"'")


def _check_non_root_groups(spec: ServiceSpec) -> Iterator[RuleViolation]:
    _, _, group = spec.template.user.partition(":")
    if not _is_unprivileged(group):
        yield RuleViolation("user", "its group may be root's; write numbers above 0, like 'user: \"1000:1000\"'")
    if not all(map(_is_unprivileged, spec.template.options.group_add)):
        yield RuleViolation("group_add", "it may join root's group; write numbers above 0 in 'group_add'")


def _check_drop_capabilities(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if "ALL" not in spec.template.cap_drop:
        yield RuleViolation("cap_drop", "it keeps the default capabilities; write 'cap_drop: [ALL]'")
    if added := sorted(DEFAULT_CAPABILITIES.intersection(spec.template.cap_add) - {"NET_BIND_SERVICE"}):
        yield RuleViolation("cap_add", f"it adds {', '.join(added)}; write at most 'cap_add: [NET_BIND_SERVICE]'")


HOST_PORTS = "host-ports"
BASELINE: Mapping[str, PolicyCheck] = {
    "privileged": _check_privileged,
    "host-network": _check_host_network,
    "host-namespaces": _check_host_namespaces,
    HOST_PORTS: _check_host_ports,
    "capabilities": _check_capabilities,
    "raw-sockets": _check_raw_sockets,
    HOST_PATHS: _check_host_paths,
    "engine-socket": _check_engine_socket,
    "devices": _check_devices,
    "seccomp": _check_seccomp,
    "apparmor": _check_apparmor,
    "selinux": _check_selinux,
    "proc-mount": _check_proc_mount,
    "sysctls": _check_sysctls,
    "engine-options": _check_engine_options,
    "host-priority": _check_host_priority,
    "image-source": _check_image_source,
}
"""The checks of the `baseline` level, by rule name."""
RESTRICTED: Mapping[str, PolicyCheck] = {
    **BASELINE,
    "volume-types": _check_volume_types,
    "privilege-escalation": _check_privilege_escalation,
    "non-root-user": _check_non_root_user,
    "non-root-groups": _check_non_root_groups,
    "drop-capabilities": _check_drop_capabilities,
}
LEVELS: Mapping[SecurityLevel, Mapping[str, PolicyCheck]] = {
    SecurityLevel.PRIVILEGED: {},
    SecurityLevel.BASELINE: BASELINE,
    SecurityLevel.RESTRICTED: RESTRICTED,
}
