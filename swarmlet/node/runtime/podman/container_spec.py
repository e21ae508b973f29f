"""Translate a task template into a libpod SpecGenerator (API 4.0 and later). No I/O.

- The engine never restarts or health-checks a container, even for an image's HEALTHCHECK. The node does both.
- Anything needed later, such as ports, is stored in labels rather than in the agent's memory.
- Logs go to a size-limited file, because journald may be absent and an unbounded log fills the disk.
- Only requested options are set; the rest keep the engine's defaults. The API has no field for the domain name, so it
  is set as a sysctl in the container's UTS namespace.
"""

import math
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import UNLIMITED, ContainerOptions, Device, Namespace, NetworkMode, Ulimit
from swarmlet.model.spec import Mount, MountKind, Resources, TaskTemplate
from swarmlet.node.runtime.interface import (
    LOG_BYTES_MAX,
    LOOPBACK,
    NAME_SERVER_LABEL,
    ContainerSpec,
    identity_labels,
    target_ports,
)
from swarmlet.node.runtime.podman.image_checks import declared_annotations_label
from swarmlet.node.runtime.podman.rootless import FORWARDS_LABEL

PORTS_LABEL = "io.swarmlet.ports"
CPU_PERIOD_US = 100_000
_AUTO_USER_NAMESPACE = {
    "userns": {"nsmode": "auto"},
    "idmappings": {"AutoUserNs": True, "AutoUserNsOpts": {"Size": 65_536}},
}
"""Settings for a private user namespace. Without a size, the engine maps only the users that it finds in the image."""
_RLIM_INFINITY = 2**64 - 1
"""RLIM_INFINITY as an unsigned 64-bit integer."""


def container_payload(
    spec: ContainerSpec, cluster: str, node: NodeId, network: str, files: Sequence[Mapping[str, Any]] = ()
) -> dict[str, Any]:
    """Build the request body for creating a container.

    `network` is the Podman network to use in bridge mode. `files` are the mounts for configs and secrets.
    """
    template = spec.template
    is_bridged = template.options.network is NetworkMode.BRIDGE
    runtime_labels = {
        **declared_annotations_label(template),
        PORTS_LABEL: ",".join(str(port) for port in target_ports(template)),
        # This label claims ports of the node. The empty value overrides any that a service or an image has set.
        FORWARDS_LABEL: "",
        NAME_SERVER_LABEL: spec.network.name_server if is_bridged else "",
    }
    payload: dict[str, Any] = {
        "name": spec.name,
        "image": template.image,
        "env": {**template.environment, **spec.environment},
        "labels": {**identity_labels(cluster, node, spec), **runtime_labels},
        "mounts": [*_list_mounts(spec), *files],
        "volumes": [_engine_volume(mount) for mount in list_engine_volumes(spec)],
        "user": template.user,
        # Like Docker, add no entry to /etc/passwd.
        "manage_password": False,  # nosec B105
        "work_dir": template.working_dir,
        "create_working_dir": True,
        "read_only_filesystem": template.read_only,
        "cap_add": list(template.cap_add),
        "cap_drop": list(template.cap_drop),
        "resource_limits": _translate_limits(template.limits, template.options),
        # The node restarts and health-checks containers itself, so the engine must do neither.
        "restart_policy": "no",
        "healthconfig": {"Test": ["NONE"]},
        "stop_timeout": math.ceil(template.stop_grace_period_s),
        **_translate_options(template.options, spec.devices),
        **(dns_settings(spec) if is_bridged and not spec.pod else {}),
        **(bridge_settings(network, spec) if is_bridged else _non_bridge_settings(template)),
        **_host_name_settings(spec),
    }
    if spec.confinement and spec.confinement.cgroup:
        payload["cgroup_parent"] = spec.confinement.cgroup
    if template.entrypoint is not None:
        payload["entrypoint"] = list(template.entrypoint)
    if template.command is not None:
        payload["command"] = list(template.command)
    return payload


def _translate_options(options: ContainerOptions, devices: Sequence[str]) -> dict[str, Any]:
    """Translate container options. `devices` are extra paths or CDI names."""
    security = options.security
    sysctls = dict(options.sysctls)
    if options.domainname:
        sysctls["kernel.domainname"] = options.domainname
    log_file = {"driver": "k8s-file", "size": options.logging.size_bytes_max or LOG_BYTES_MAX}
    fields: dict[str, Any] = {
        "init": options.init,
        "dns_server": list(options.dns),
        "dns_search": list(options.dns_search),
        "dns_option": list(options.dns_options),
        "r_limits": [_translate_ulimit(limit) for limit in options.ulimits],
        "sysctl": sysctls,
        "devices": [*map(_translate_device, options.devices), *({"path": name} for name in devices)],
        "groups": list(options.group_add),
        "privileged": options.privileged,
        "shm_size": options.shm_size_bytes,
        "oom_score_adj": options.oom_score_adj,
        "stop_signal": options.stop_signal,
        "terminal": options.tty,
        "stdin": options.stdin_open,
        "annotations": options.annotations,
        "no_new_privileges": security.no_new_privileges,
        **(_AUTO_USER_NAMESPACE if security.private_userns else {}),
        "seccomp_profile_path": security.seccomp,
        "apparmor_profile": security.apparmor,
        "selinux_opts": list(security.selinux),
        "mask": list(security.mask),
        "unmask": list(security.unmask),
        "log_configuration": {"driver": "none"} if options.logging.driver == "none" else log_file,
        # Each namespace that is shared with the host has its own field, such as `pidns` or `ipcns`.
        **{f"{namespace.value}ns": {"nsmode": "host"} for namespace in options.host_namespaces},
    }
    return _drop_empty(fields)


def _host_name_settings(spec: ContainerSpec) -> dict[str, Any]:
    """Return the settings that give a container its host name, and let it resolve that name."""
    options = spec.template.options
    name = options.hostname or spec.replica_host_name
    if Namespace.UTS in options.host_namespaces:
        return {}
    if options.network is NetworkMode.HOST:
        return {"hostname": name, "hostadd": [f"{name}:{LOOPBACK}"]} if name else {}
    # The default is the task's ID, which other nodes know, rather than the container's ID, which they do not.
    return {"hostname": name or spec.task}


def dns_settings(spec: ContainerSpec) -> dict[str, Any]:
    """Return the DNS settings for a container or pod.

    As in Docker, a name without dots is tried before the host's search domains, and the host's /etc/hosts is not copied
    (older engines ignore that setting).
    """
    network = spec.network
    options = spec.template.options
    if not network.name_server:
        return {}

    ndots = [] if any(option.startswith("ndots:") for option in options.dns_options) else ["ndots:0"]
    return {
        # The name server forwards to the template's own `dns` servers, so the container is not given them.
        "dns_server": [network.name_server],
        "dns_option": [*options.dns_options, *ndots],
        "base_hosts_file": "none",  # for a container, since Podman 5.0
        "hostsFile": "none",  # for a pod, since Podman 5.4
    }


def bridge_settings(network: str, spec: ContainerSpec | None = None) -> dict[str, Any]:
    """Return the settings that attach a container or pod to a bridge network.

    If `spec` has a MAC prefix, by which the kernel recognizes isolated containers, the MAC address starts with it.
    """
    network_settings: dict[str, str] = {}
    if spec is not None and spec.network.mac_prefix:
        # The members of a pod share one interface, so the address is derived from the pod's name if there is one.
        mac_suffix = blake2b((spec.pod or spec.task).encode(), digest_size=4).digest()
        network_settings = {"static_mac": f"{spec.network.mac_prefix}:{mac_suffix.hex(':')}"}
    return {"netns": {"nsmode": "bridge"}, "Networks": {network: network_settings}}


def _non_bridge_settings(template: TaskTemplate) -> dict[str, Any]:
    return {"netns": {"nsmode": template.options.network.value}}


def _translate_ulimit(limit: Ulimit) -> dict[str, Any]:
    soft, hard = (_RLIM_INFINITY if value == UNLIMITED else value for value in (limit.soft, limit.hard))
    return {"type": limit.name, "soft": soft, "hard": hard}


def _translate_device(device: Device) -> dict[str, Any]:
    return {"path": device.source if device.is_cdi else f"{device.source}:{device.target}:{device.permissions}"}


def add_to_pod(payload: Mapping[str, Any], pod: str) -> dict[str, Any]:
    """Adapt a container payload to join a pod, dropping its own network settings."""
    network_keys = {"netns", "Networks"}
    return {**{key: value for key, value in payload.items() if key not in network_keys}, "pod": pod}


def endpoints_from_labels(address: str, labels: Mapping[str, str]) -> tuple[Endpoint, ...]:
    """Return a container's endpoints at `address`, using the ports recorded in its labels."""
    ports = [int(port) for port in labels.get(PORTS_LABEL, "").split(",") if port]
    return tuple(Endpoint(target_port=port, host=address, port=port) for port in ports) if address else ()


def read_only_bind_mount(source: Path, target: str) -> dict[str, Any]:
    """Return the spec of a read-only bind mount."""
    return {"type": "bind", "source": str(source), "destination": target, "options": ["bind", "ro"]}


def list_engine_volumes(spec: ContainerSpec) -> list[Mount]:
    """Return a container's mounts of volumes that the engine manages. The node provides the others' directories."""
    provided_targets = spec.volume_dirs.keys() | spec.staged_paths.keys()
    volumes = [mount for mount in spec.template.mounts if mount.kind is MountKind.VOLUME]
    return [mount for mount in volumes if mount.target not in provided_targets]


def _list_mounts(spec: ContainerSpec) -> list[dict[str, Any]]:
    """Return the specs of a container's mounts, apart from the engine's volumes and the files."""
    mounts = []
    for mount in spec.template.mounts:
        if mount.target in spec.staged_paths:
            mounts.append(_staged_mount(mount, spec.staged_paths[mount.target].source))
        elif mount.kind is not MountKind.VOLUME:
            mounts.append(_bind_or_tmpfs_mount(mount))
        elif mount.target in spec.volume_dirs:
            mounts.append(_managed_volume_mount(mount, spec))
    return mounts


def _staged_mount(mount: Mount, source: str) -> dict[str, Any]:
    """Return a bind mount of `source`, the safe place at which the node has mounted the requested host path."""
    if mount.kind is MountKind.BIND:
        return _bind_or_tmpfs_mount(mount.model_copy(update={"source": source}))
    # This is a volume whose `device` is a host path. Give it the flags that the engine's own volumes have.
    flags = mount.driver_options["o"].split(",")
    recursion = "rbind" if "rbind" in flags else "bind"
    access = "ro" if mount.read_only or "ro" in flags else "rw"
    options = [recursion, "nosuid", "nodev", access]
    return {"type": "bind", "source": source, "destination": mount.target, "options": options}


def _bind_or_tmpfs_mount(mount: Mount) -> dict[str, Any]:
    """Return the spec of a bind mount or a tmpfs mount."""
    access = "ro" if mount.read_only else "rw"
    if mount.kind is MountKind.BIND:
        options = ["rbind", access]
        if mount.propagation:
            options.append(mount.propagation)
        return {"type": "bind", "source": mount.source, "destination": mount.target, "options": options}
    return {
        "type": "tmpfs",
        "source": "tmpfs",
        "destination": mount.target,
        "options": [access, *_tmpfs_options(mount)],
    }


def _tmpfs_options(mount: Mount) -> list[str]:
    """Return tmpfs mount options. As in Docker, the mount starts empty, and is `noexec` by default.

    Podman cannot set an owner, so if one is requested, everyone gets the owner's permissions.
    """
    flags = [option for option in mount.options if not option.startswith(("uid=", "gid="))]
    requests_owner = flags != list(mount.options)
    mode = mount.mode
    if requests_owner:
        # Copy the owner's rwx bits to the bits for all other users.
        owner_permissions = mount.mode >> 6 & 0o7
        mode |= owner_permissions

    options = ["notmpcopyup"]  # do not copy the image's files at this path into the mount
    if "exec" not in flags and "noexec" not in flags:
        options.append("noexec")
    options += flags
    if mount.size_bytes:
        options.append(f"size={mount.size_bytes}")
    if mode:
        options.append(f"mode={mode:04o}")
    return options


def _managed_volume_mount(mount: Mount, spec: ContainerSpec) -> dict[str, Any]:
    """Return the bind mount of a volume that swarmlet manages, with an engine volume's flags and SELinux label."""
    options = ["rbind", "nosuid", "nodev", "z", "ro" if mount.read_only else "rw"]
    if spec.template.options.security.private_userns and not mount.read_only:
        # "U" makes Podman chown the files. Each task's user namespace maps to different host ids, so a new task could
        # otherwise not write the files of the task before it.
        options.append("U")
    return {"type": "bind", "source": spec.volume_dirs[mount.target], "destination": mount.target, "options": options}


def _engine_volume(mount: Mount) -> dict[str, Any]:
    """Return the spec of an engine volume. An anonymous one is removed with its container."""
    name = {"Name": mount.source} if mount.source else {}
    return {**name, "Dest": mount.target, "Options": ["ro" if mount.read_only else "rw"]}


def _translate_limits(limits: Resources, options: ContainerOptions) -> dict[str, Any]:
    """Return the CPU, memory and PID limits in the engine's format, leaving out those that are not set."""
    cpu_quota = {"period": CPU_PERIOD_US, "quota": round(limits.cpus * CPU_PERIOD_US)} if limits.cpus else {}
    # The limit covers memory plus swap. Allow as much swap as memory, like Docker and the Podman CLI.
    memory = {"limit": limits.memory_bytes, "swap": 2 * limits.memory_bytes}
    cpu = {**cpu_quota, "shares": options.cpu_shares, "cpus": options.cpuset}
    limits_by_controller: dict[str, dict[str, Any]] = {"cpu": cpu, "memory": memory, "pids": {"limit": limits.pids}}
    return _drop_empty({key: _drop_empty(value) for key, value in limits_by_controller.items()})


def _drop_empty(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in fields.items() if value}
