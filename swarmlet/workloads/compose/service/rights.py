"""Parse a service's privileges: Linux capabilities, devices, host namespaces, sysctls and security options."""

import re
from collections.abc import Callable
from posixpath import normpath

from swarmlet.errors import shown
from swarmlet.model.service.container import CDI_NAME_PATTERN, Device, Namespace, Security
from swarmlet.workloads.compose.forms import as_list, as_pairs, name_of, text_of, value_at
from swarmlet.workloads.compose.keys import EMPTY, Fields, Section, each, items, key, needed, unsupported
from swarmlet.workloads.compose.marks import Mapping, Node
from swarmlet.workloads.compose.reading import StackReading, nearest, refused
from swarmlet.workloads.compose.scalars import adjustable, boolean, checked, matching, pairs, sequence, string, text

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
_GROUP = matching(r"[A-Za-z0-9_][A-Za-z0-9_.-]*\$?", "is no group, write its name or number", text)
_SECURITY = ("no-new-privileges", "seccomp", "apparmor", "label", "mask", "unmask", "systempaths")


def _distinct(reader: Callable[[Node], str]) -> Callable[[Node, StackReading], tuple[str, ...]]:
    return lambda node, reading: tuple(dict.fromkeys(each(reader)(node, reading)))


def _capability(node: Node) -> str:
    """Parse a name from capabilities(7) into upper case without `CAP_`."""
    value = string(node)
    name = value.upper().removeprefix("CAP_")
    if name != ALL and name not in CAPABILITIES:
        remedy = nearest(name, CAPABILITIES, "one of capabilities(7), like NET_ADMIN, or ALL")
        raise refused(node, f"{shown(value)} is no Linux capability, {remedy}")
    return name


def _is_cdi(name: str) -> bool:
    return re.fullmatch(CDI_NAME_PATTERN, name) is not None


def _absolute(node: Node, path: str) -> str:
    return normpath(checked(node, path, "/.*", "is no path of a device, write an absolute one like /dev/ttyUSB0"))


def _permissions(node: Node, value: str) -> str:
    return checked(node, value, "[rwm]+", "are no permissions of a device, write some of rwm")


class LongDevice(Section[Device]):
    """The long syntax of an item in a service's `devices`."""

    source = needed(
        lambda node: string(node) if _is_cdi(string(node)) else _absolute(node, string(node)), "/dev/ttyUSB0"
    )
    target = key(lambda node: _absolute(node, string(node)), "")
    permissions = key(lambda node: _permissions(node, string(node)), "rwm")

    def meaning(self) -> Device:
        """Build the device mapping. The target defaults to the source."""
        return Device(source=self.source, target=self.target or self.source, permissions=self.permissions)


def _device(node: Node) -> Device:
    spec = string(node)
    if _is_cdi(spec):
        return Device(source=spec, target=spec)
    parts = spec.split(":")
    if len(parts) > 3:
        raise refused(node, "too many colons, write SOURCE:TARGET:rwm")
    if len(parts) == 2 and not parts[1].startswith("/"):
        parts = [parts[0], parts[0], parts[1]]
    permissions = _permissions(node, parts[2]) if len(parts) == 3 else "rwm"
    source = _absolute(node, parts[0])
    return Device(source=source, target=_absolute(node, (parts[1:2] or [source])[0]), permissions=permissions)


def _in_container(node: Node) -> str:
    """Return a device's path in the container. For `SOURCE:rwm`, that is SOURCE."""
    if isinstance(node, Mapping):
        return value_at(node, "target") or value_at(node, "source")
    source, _, rest = text_of(node).partition(":")
    return rest.partition(":")[0] if rest.startswith("/") else source


@adjustable
def _shared(node: Node, namespace: Namespace, what: str, *own: str) -> Namespace | None:
    """Parse a namespace mode, returning `namespace` for `host` and None for one of the private modes."""
    mode = string(node)
    if mode == "host" or mode in own:
        return namespace if mode == "host" else None
    choices = " or ".join(("host", *own))
    if mode.startswith(("service:", "container:")):
        raise refused(node, f"tasks share no {what} with each other (yet), write {choices} or remove it")
    raise refused(node, f"cannot be {shown(mode)}, write {choices}, or remove it")


def _sysctls(node: Node) -> dict[str, str]:
    sysctls: dict[str, str] = {}
    for pair in pairs(node):
        name = pair.name.replace("/", ".")
        if pair.value is None or not _SYSCTL.fullmatch(pair.name):
            raise refused(pair.node, f"{shown(pair.name)} is no kernel parameter with a value, write NAME=VALUE")
        if not name.startswith(_NAMESPACED):
            message = f"{name} belongs to the node, not to a container: set it on the nodes and remove it here"
            raise refused(pair.node, message)
        sysctls[name] = pair.value
    return sysctls


def _security(node: Node, reading: StackReading) -> Security:
    security = Security()
    for item in sequence(node).items:
        with reading.collecting():
            security = security.model_copy(update=_security_option(item, security))
    return security


def _security_option(node: Node, security: Security) -> dict[str, object]:
    option = string(node)
    # Docker accepts `=` and the older `:` as separator. The first one in the string counts.
    split_at = min((index for separator in "=:" if (index := option.find(separator)) >= 0), default=len(option))
    name, value = option[:split_at], option[split_at + 1 :]
    if name not in _SECURITY:
        remedy = nearest(name, _SECURITY, f"one of {', '.join(_SECURITY)}")
        raise refused(node, f"{shown(option)} is no security option, {remedy}")
    if name == "no-new-privileges":
        if value not in ("", "true", "false"):
            raise refused(node, f"cannot be {shown(value)}, write no-new-privileges or no-new-privileges:false")
        return {"no_new_privileges": value != "false", "may_gain_privileges": value == "false"}
    if not value:
        raise refused(node, f"{shown(option)} has no value, write {name}=…")
    if name == "seccomp" and value != "unconfined" and not value.startswith("/"):
        raise refused(node, f"{shown(value)} is no profile, write unconfined or a path that is on every node")
    if name == "systempaths" and value != "unconfined":
        raise refused(node, f"cannot be {shown(value)}, write systempaths=unconfined")
    match name:
        case "label":
            return {"selinux": (*security.selinux, value)}
        case "mask":
            return {"mask": (*security.mask, *value.split(":"))}
        case "unmask":
            return {"unmask": (*security.unmask, *value.split(":"))}
        case "systempaths":
            return {"unmask": (*security.unmask, "ALL")}
    return {name: value}


class Rights(Fields):
    """The service keys for capabilities, devices, namespaces and security options."""

    read_only = key(boolean, False)
    cap_add = key(_distinct(_capability), (), unique=name_of)
    cap_drop = key(_distinct(_capability), (), unique=name_of)
    privileged = key(boolean, False)
    security = key(_security, Security(), name="security_opt", unique=text_of)
    group_add = key(_distinct(_GROUP), (), form=as_list, unique=name_of)
    pid = key(_shared(Namespace.PID, "process table", "private"), None)
    ipc = key(_shared(Namespace.IPC, "memory", "private", "shareable"), None)
    uts = key(_shared(Namespace.UTS, "host name", "private"), None)
    userns_mode = key(_shared(Namespace.USER, "users", "auto"), None)
    cgroup = key(_shared(Namespace.CGROUP, "cgroup", "private"), None)
    devices = items(LongDevice.read, short=_device, unique=_in_container)
    sysctls = key(_sysctls, EMPTY, form=as_pairs)
    device_cgroup_rules = unsupported("write `devices`")
    credential_spec = unsupported("remove it, it is for Windows", ".config .file .registry")
    use_api_socket = unsupported("remove it, a task gets no access to its node's engine")

    def whole_security(self) -> Security:
        """Return the security options, including the effect of `userns_mode: auto`."""
        users = self.node_of("userns_mode")
        return self.security.model_copy(update={"own_users": users is not None and text_of(users) == "auto"})

    def host_namespaces(self) -> tuple[Namespace, ...]:
        """Return the Linux namespaces that the container shares with the host."""
        shared = (self.pid, self.ipc, self.uts, self.userns_mode, self.cgroup)
        return tuple(namespace for namespace in shared if namespace is not None)
