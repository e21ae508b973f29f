"""Parse a service's privileges: Linux capabilities, devices, host namespaces, sysctls and security options."""

import re
from collections.abc import Callable
from posixpath import normpath

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    ConvertibleMapping,
    key,
    list_key,
    list_reader,
    required_key,
    unsupported_key,
)
from swarmlet.compose.normalization import (
    assignment_name,
    assignments_to_mapping,
    scalar_text,
    scalar_text_at_key,
    wrap_in_list,
)
from swarmlet.compose.parse_context import ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.scalars import (
    boolean,
    check_pattern,
    expect_sequence,
    name_value_pairs,
    parameterized_reader,
    pattern_reader,
    scalar_as_text,
    string,
)
from swarmlet.compose.yaml_nodes import Mapping, Node
from swarmlet.errors import quote_for_message
from swarmlet.model.service.container import CDI_NAME_PATTERN, Device, Namespace, SecurityOptions

ALL = "ALL"
# fmt: off
CAPABILITIES = frozenset({
    "AUDIT_CONTROL", "AUDIT_READ", "AUDIT_WRITE", "BLOCK_SUSPEND", "BPF", "CHECKPOINT_RESTORE", "CHOWN",
    "DAC_OVERRIDE", "DAC_READ_SEARCH", "FOWNER", "FSETID", "IPC_LOCK", "IPC_OWNER", "KILL", "LEASE",
    "LINUX_IMMUTABLE", "MAC_ADMIN", "MAC_OVERRIDE", "MKNOD", "NET_ADMIN", "NET_BIND_SERVICE", "NET_BROADCAST",
    "NET_RAW", "PERFMON", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYSLOG", "SYS_ADMIN", "SYS_BOOT", "SYS_CHROOT",
    "SYS_MODULE", "SYS_NICE", "SYS_PACCT", "SYS_PTRACE", "SYS_RAWIO", "SYS_RESOURCE", "SYS_TIME", "SYS_TTY_CONFIG",
    "WAKE_ALARM",
})
# fmt: on
_SYSCTL = re.compile(r"[a-z0-9_]+([./][A-Za-z0-9_-]+)+")
_NAMESPACED = ("net.", "fs.mqueue.", "kernel.shm", "kernel.msg", "kernel.sem", "kernel.domainname")
"""Prefixes of namespaced sysctls. All others would affect the host, and container engines reject them."""
_read_group = pattern_reader(
    r"[A-Za-z0-9_][A-Za-z0-9_.-]*\$?", "is not a valid group, write its name or number", scalar_as_text
)
_SECURITY_OPTION_NAMES = ("no-new-privileges", "seccomp", "apparmor", "label", "mask", "unmask", "systempaths")


def _distinct_list_reader(reader: Callable[[Node], str]) -> Callable[[Node, ParseContext], tuple[str, ...]]:
    """Return a reader for a list that drops repeated items."""
    return lambda node, context: tuple(dict.fromkeys(list_reader(reader)(node, context)))


def _read_capability(node: Node) -> str:
    """Parse a name from capabilities(7) into upper case without `CAP_`."""
    value = string(node)
    name = value.upper().removeprefix("CAP_")
    if name != ALL and name not in CAPABILITIES:
        remedy = suggest_closest(name, CAPABILITIES, "one of capabilities(7), like NET_ADMIN, or ALL")
        raise compose_error_at(node, f"{quote_for_message(value)} is not a valid Linux capability, {remedy}")
    return name


def _is_cdi(name: str) -> bool:
    """Return whether a device is named in Container Device Interface syntax, such as `nvidia.com/gpu=0`."""
    return re.fullmatch(CDI_NAME_PATTERN, name) is not None


def _check_device_path(node: Node, path: str) -> str:
    return normpath(
        check_pattern(node, path, "/.*", "is not a valid device path, write an absolute one like /dev/ttyUSB0")
    )


def _check_permissions(node: Node, value: str) -> str:
    return check_pattern(node, value, "[rwm]+", "are not valid device permissions, write a combination of r, w and m")


class LongDeviceFields(ConvertibleMapping[Device]):
    """The long syntax of an item in a service's `devices`."""

    source = required_key(
        lambda node: string(node) if _is_cdi(string(node)) else _check_device_path(node, string(node)), "/dev/ttyUSB0"
    )
    """The path on the node. Required."""
    target = key(lambda node: _check_device_path(node, string(node)), "", empty=EmptyRule.OPTIONAL)
    """The path in the container. Default: the same as `source`."""
    permissions = key(lambda node: _check_permissions(node, string(node)), "rwm")
    """Any of `rwm`: read, write, mknod."""

    def to_value(self) -> Device:
        """Build the device mapping. The target defaults to the source."""
        return Device(source=self.source, target=self.target or self.source, permissions=self.permissions)


def _read_short_device(node: Node) -> Device:
    """Parse a CDI device name, or `SOURCE[:TARGET][:PERMISSIONS]`."""
    spec = string(node)
    if _is_cdi(spec):
        return Device(source=spec, target=spec)
    parts = spec.split(":")
    if len(parts) > 3:
        raise compose_error_at(node, "too many colons, write SOURCE:TARGET:rwm")
    if len(parts) == 2 and not parts[1].startswith("/"):
        parts = [parts[0], parts[0], parts[1]]  # `SOURCE:PERMISSIONS`, where the target equals the source
    permissions = _check_permissions(node, parts[2]) if len(parts) == 3 else "rwm"
    source = _check_device_path(node, parts[0])
    target = _check_device_path(node, parts[1] if len(parts) > 1 else source)
    return Device(source=source, target=target, permissions=permissions)


def _device_target(node: Node) -> str:
    """Return a device's path in the container. For `SOURCE:rwm`, that is SOURCE."""
    if isinstance(node, Mapping):
        return scalar_text_at_key(node, "target") or scalar_text_at_key(node, "source")
    source, _, rest = scalar_text(node).partition(":")
    return rest.partition(":")[0] if rest.startswith("/") else source


@parameterized_reader
def _namespace_mode_reader(
    node: Node, namespace: Namespace, shared_resource: str, *private_modes: str
) -> Namespace | None:
    """Parse a namespace mode, returning `namespace` for `host` and None for one of the private modes."""
    mode = string(node)
    if mode == "host" or mode in private_modes:
        return namespace if mode == "host" else None
    choices = " or ".join(("host", *private_modes))
    if mode.startswith(("service:", "container:")):
        raise compose_error_at(
            node, f"tasks share no {shared_resource} with each other (yet), write {choices} or remove it"
        )
    raise compose_error_at(node, f"cannot be {quote_for_message(mode)}, write {choices}, or remove it")


def _read_sysctls(node: Node) -> dict[str, str]:
    sysctls: dict[str, str] = {}
    for pair in name_value_pairs(node):
        name = pair.name.replace("/", ".")
        if pair.value is None or not _SYSCTL.fullmatch(pair.name):
            raise compose_error_at(
                pair.node, f"{quote_for_message(pair.name)} is not a kernel parameter with a value, write NAME=VALUE"
            )
        if "." in pair.name and "/" in pair.name:
            message = "has a dot inside a part of its name, which OCI runtimes cannot set: write 'all' or 'default'"
            raise compose_error_at(pair.node, f"{quote_for_message(pair.name)} {message} for the interface")
        if not name.startswith(_NAMESPACED):
            message = f"{name} belongs to the node, not to a container: set it on the nodes and remove it here"
            raise compose_error_at(pair.node, message)
        sysctls[name] = pair.value
    return sysctls


def _read_security_options(node: Node, context: ParseContext) -> SecurityOptions:
    security = SecurityOptions()
    for item in expect_sequence(node).items:
        with context.collect_errors():
            security = security.model_copy(update=_parse_security_option(item, security))
    return security


def _parse_security_option(node: Node, security: SecurityOptions) -> dict[str, object]:
    """Parse one item of `security_opt`, and return the fields of `security` that it changes."""
    option = string(node)
    # Docker accepts `=` and the older `:` as separator. The first one in the string counts.
    separator = ":" if ":" in option.partition("=")[0] else "="
    name, _, value = option.partition(separator)
    if name not in _SECURITY_OPTION_NAMES:
        remedy = suggest_closest(name, _SECURITY_OPTION_NAMES, f"one of {', '.join(_SECURITY_OPTION_NAMES)}")
        raise compose_error_at(node, f"{quote_for_message(option)} is not a valid security option, {remedy}")
    if name == "no-new-privileges":
        if value not in ("", "true", "false"):
            raise compose_error_at(
                node, f"cannot be {quote_for_message(value)}, write no-new-privileges or no-new-privileges:false"
            )
        # Both are recorded because `false` also overrides the default that `cap_drop: [ALL]` implies.
        return {"no_new_privileges": value != "false", "allow_privilege_escalation": value == "false"}
    if not value:
        raise compose_error_at(node, f"{quote_for_message(option)} has no value, write {name}=…")
    if name == "seccomp" and value != "unconfined" and not value.startswith("/"):
        raise compose_error_at(
            node, f"{quote_for_message(value)} is not a valid profile, write unconfined or a path that is on every node"
        )
    if name == "systempaths" and value != "unconfined":
        raise compose_error_at(node, f"cannot be {quote_for_message(value)}, write systempaths=unconfined")
    match name:
        case "label":
            return {"selinux": (*security.selinux, value)}
        case "mask":
            return {"mask": (*security.mask, *value.split(":"))}
        case "unmask":
            return {"unmask": (*security.unmask, *value.split(":"))}
        case "systempaths":
            return {"unmask": (*security.unmask, "ALL")}
    return {name: value}  # the `seccomp` or `apparmor` profile


class PrivilegeFields(ComposeMapping):
    """The service keys for capabilities, devices, namespaces and security options."""

    read_only = key(boolean, False)
    """Mount the container's root file system read-only."""
    cap_add = key(
        _distinct_list_reader(_read_capability), (), item_identity=assignment_name, empty=EmptyRule.COLLECTION
    )
    """Linux capabilities to add, such as NET_ADMIN."""
    cap_drop = key(
        _distinct_list_reader(_read_capability), (), item_identity=assignment_name, empty=EmptyRule.COLLECTION
    )
    """Linux capabilities to drop, or ALL."""
    privileged = key(boolean, False)
    """**Dangerous**: `true` gives the task root access to its node. `cap_add` or `devices` is nearly always enough."""
    security = key(
        _read_security_options,
        SecurityOptions(),
        name="security_opt",
        item_identity=scalar_text,
        empty=EmptyRule.COLLECTION,
    )
    """`no-new-privileges` (the [default](../guides/hardening.md) with `cap_drop: [ALL]`), `seccomp=…`,
    `apparmor=…`, `label=…`, `mask=…`, `unmask=…` or `systempaths=unconfined`. Profiles are paths on the node.
    """
    group_add = key(
        _distinct_list_reader(_read_group),
        (),
        normalize=wrap_in_list,
        item_identity=assignment_name,
        empty=EmptyRule.COLLECTION,
    )
    """Supplementary groups, by name or number."""
    # `_namespace_mode_reader` takes the namespace, its name for error messages, and the modes allowed besides `host`.
    pid = key(_namespace_mode_reader(Namespace.PID, "process table", "private"), None, empty=EmptyRule.ABSENT)
    """`host` shares the node's PID namespace. Use it only for tasks that you trust with the node."""
    ipc = key(_namespace_mode_reader(Namespace.IPC, "memory", "private", "shareable"), None, empty=EmptyRule.ABSENT)
    """`host` shares the node's IPC namespace. `private` and `shareable` both select the default."""
    uts = key(_namespace_mode_reader(Namespace.UTS, "host name", "private"), None, empty=EmptyRule.ABSENT)
    """`host` shares the node's host name and domain."""
    userns_mode = key(_namespace_mode_reader(Namespace.USER, "users", "auto"), None, empty=EmptyRule.OPTIONAL)
    """`host` shares the node's user namespace.

    `auto` gives each task [its own](../guides/hardening.md#user-namespaces).
    """
    cgroup = key(_namespace_mode_reader(Namespace.CGROUP, "cgroup", "private"), None, empty=EmptyRule.ABSENT)
    """`host` shares the node's cgroup namespace. Default: `private`."""
    devices = list_key(
        LongDeviceFields.read, short=_read_short_device, item_identity=_device_target, empty=EmptyRule.COLLECTION
    )
    """Host devices: `SOURCE[:TARGET[:rwm]]`, a CDI name such as `nvidia.com/gpu=0`, or a mapping.

    A task [needs a node that has them](#host-devices).
    """
    sysctls = key(_read_sysctls, EMPTY, normalize=assignments_to_mapping, empty=EmptyRule.COLLECTION)
    """Namespaced kernel parameters."""
    device_cgroup_rules = unsupported_key("write `devices`")
    credential_spec = unsupported_key("remove it, it is for Windows", parts=".config .file .registry")
    use_api_socket = unsupported_key("remove it, a task gets no access to its node's engine")

    def security_options(self) -> SecurityOptions:
        """Return the security options, including the effect of `userns_mode: auto`."""
        userns_node = self.node_for_key("userns_mode")
        return self.security.model_copy(
            update={"private_userns": userns_node is not None and scalar_text(userns_node) == "auto"}
        )

    def host_namespaces(self) -> tuple[Namespace, ...]:
        """Return the Linux namespaces that the container shares with the host."""
        shared = (self.pid, self.ipc, self.uts, self.userns_mode, self.cgroup)
        return tuple(namespace for namespace in shared if namespace is not None)
