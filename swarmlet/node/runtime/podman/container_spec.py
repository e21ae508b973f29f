"""A task's template in the engine's own words (the libpod API's SpecGenerator, 4.0 and later). Pure.

Rules:
- The engine restarts nothing and probes nothing: both are the node's work, also what an image's own HEALTHCHECK says.
- What must be known of a container later (its ports) is in its labels, never in the agent's memory.
- Logs go to a file with a limit: journald may be absent, and an unbounded log fills the disk.
- Of the options only what was asked for is written: everything else stays the engine's default. The domain name has no
  field in that API; it is set as the kernel parameter that it is, in the container's own UTS namespace.
"""

import math
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import UNLIMITED, ContainerOptions, Device, NetworkMode, Ulimit
from swarmlet.model.spec import Mount, MountKind, Resources, TaskTemplate
from swarmlet.node.runtime.interface import (
    LOG_BYTES_MAX,
    NAME_SERVER_LABEL,
    ContainerSpec,
    identity_labels,
    target_ports,
)
from swarmlet.node.runtime.podman.annotations import declared_label
from swarmlet.node.runtime.podman.rootless import FORWARDS_LABEL

PORTS_LABEL = "io.swarmlet.ports"
CPU_PERIOD_US = 100_000
_OWN_USERS = {"userns": {"nsmode": "auto"}, "idmappings": {"AutoUserNs": True, "AutoUserNsOpts": {"Size": 65_536}}}
"""By itself the engine maps only the users that it finds in the image."""
_UNLIMITED_WORD = 2**64 - 1
"""RLIM_INFINITY, as the engine passes it on."""


def container_payload(
    spec: ContainerSpec, cluster: str, node: NodeId, network: str, files: Sequence[Mapping[str, Any]] = ()
) -> dict[str, Any]:
    """`network`: the engine's name for the one that it is on, unless its template says otherwise.

    `files` are the mounts of configs and secrets, as the engine takes them.
    """
    template = spec.template
    own_labels = {
        **declared_label(template),
        PORTS_LABEL: ",".join(str(port) for port in target_ports(template)),
        FORWARDS_LABEL: "",  # or a service or its image could name any port of the node as its own
        NAME_SERVER_LABEL: spec.network.name_server if template.options.network is NetworkMode.BRIDGE else "",
    }
    payload: dict[str, Any] = {
        "name": spec.name,
        "image": template.image,
        "env": {**template.environment, **spec.environment},
        "labels": {**identity_labels(cluster, node, spec), **own_labels},
        "mounts": [*(_mount(mount) for mount in template.mounts if mount.kind is not MountKind.VOLUME), *files],
        "volumes": [_volume(mount) for mount in template.mounts if mount.kind is MountKind.VOLUME],
        "user": template.user,
        "work_dir": template.working_dir,
        "read_only_filesystem": template.read_only,
        "cap_add": list(template.cap_add),
        "cap_drop": list(template.cap_drop),
        "resource_limits": _limits(template.limits, template.options),
        "restart_policy": "no",
        "healthconfig": {"Test": ["NONE"]},
        "stop_timeout": math.ceil(template.stop_grace_period_s),
        **_options(template.options, spec.devices),
        **(name_resolution(spec) if template.options.network is NetworkMode.BRIDGE and not spec.pod else {}),
        **(on_bridge(network, spec) if template.options.network is NetworkMode.BRIDGE else _without_own(template)),
    }
    if template.entrypoint is not None:
        payload["entrypoint"] = list(template.entrypoint)
    if template.command is not None:
        payload["command"] = list(template.command)
    return payload


def _options(options: ContainerOptions, devices: Sequence[str]) -> dict[str, Any]:
    """`devices`: paths or CDI names, given beside those of the options."""
    security, sysctls = options.security, dict(options.sysctls)
    if options.domainname:
        sysctls["kernel.domainname"] = options.domainname
    log_file = {"driver": "k8s-file", "size": options.logging.size_bytes_max or LOG_BYTES_MAX}
    wanted: dict[str, Any] = {
        "init": options.init,
        "hostname": options.hostname,
        "dns_server": list(options.dns),
        "dns_search": list(options.dns_search),
        "dns_option": list(options.dns_options),
        "r_limits": [_ulimit(limit) for limit in options.ulimits],
        "sysctl": sysctls,
        "devices": [*map(_device, options.devices), *({"path": name} for name in devices)],
        "groups": list(options.group_add),
        "privileged": options.privileged,
        "shm_size": options.shm_size_bytes,
        "oom_score_adj": options.oom_score_adj,
        "stop_signal": options.stop_signal,
        "terminal": options.tty,
        "stdin": options.stdin_open,
        "annotations": options.annotations,
        "no_new_privileges": security.no_new_privileges,
        **(_OWN_USERS if security.own_users else {}),
        "seccomp_profile_path": security.seccomp,
        "apparmor_profile": security.apparmor,
        "selinux_opts": list(security.selinux),
        "mask": list(security.mask),
        "unmask": list(security.unmask),
        "log_configuration": {"driver": "none"} if options.logging.driver == "none" else log_file,
        **{f"{shared.value}ns": {"nsmode": "host"} for shared in options.host_namespaces},
    }
    return _asked_for(wanted)


def name_resolution(spec: ContainerSpec) -> dict[str, Any]:
    """Of a container or a pod. As Docker has it, a name without dots is asked for as it is, before the host's search
    domains are tried, and the host's /etc/hosts is for the host alone: older engines pass that over."""
    network, options = spec.network, spec.template.options
    if not network.name_server:
        return {}
    of_container, of_pod = {"base_hosts_file": "none"}, {"hostsFile": "none"}  # since Podman 5.0, and 5.4
    ndots = [] if any(each.startswith("ndots:") for each in options.dns_options) else ["ndots:0"]
    # The name server forwards to the template's own `dns` servers, so the container is not given them.
    return {"dns_server": [network.name_server], "dns_option": [*options.dns_options, *ndots], **of_container, **of_pod}


def on_bridge(network: str, spec: ContainerSpec | None = None) -> dict[str, Any]:
    """Of a container, or of a pod whose containers share it. `spec`: of the one for which it is made, if any."""
    link: dict[str, str] = {}
    if spec is not None and spec.network.link_prefix:
        own = blake2b((spec.pod or spec.task).encode(), digest_size=4).digest()
        link = {"static_mac": f"{spec.network.link_prefix}:{own.hex(':')}"}
    return {"netns": {"nsmode": "bridge"}, "Networks": {network: link}}


def _without_own(template: TaskTemplate) -> dict[str, Any]:
    return {"netns": {"nsmode": template.options.network.value}}


def _ulimit(limit: Ulimit) -> dict[str, Any]:
    soft, hard = (_UNLIMITED_WORD if value == UNLIMITED else value for value in (limit.soft, limit.hard))
    return {"type": limit.name, "soft": soft, "hard": hard}


def _device(device: Device) -> dict[str, Any]:
    return {"path": device.source if device.is_cdi else f"{device.source}:{device.target}:{device.permissions}"}


def in_pod(payload: Mapping[str, Any], pod: str) -> dict[str, Any]:
    """The network is the pod's, then, and may not be asked for again."""
    own = {"netns", "Networks"}
    return {**{key: value for key, value in payload.items() if key not in own}, "pod": pod}


def endpoints_at(address: str, labels: Mapping[str, str]) -> tuple[Endpoint, ...]:
    """Where a container with this address answers, by the ports its labels name."""
    ports = [int(port) for port in labels.get(PORTS_LABEL, "").split(",") if port]
    return tuple(Endpoint(target_port=port, host=address, port=port) for port in ports) if address else ()


def bound(source: Path, target: str) -> dict[str, Any]:
    """A file or folder of the node, which nobody in the container can write to."""
    return {"type": "bind", "source": str(source), "destination": target, "options": ["bind", "ro"]}


def _mount(mount: Mount) -> dict[str, Any]:
    access = "ro" if mount.read_only else "rw"
    if mount.kind is MountKind.BIND:
        options = ["rbind", access, *([mount.propagation] if mount.propagation else [])]
        return {"type": "bind", "source": mount.source, "destination": mount.target, "options": options}
    return {"type": "tmpfs", "source": "tmpfs", "destination": mount.target, "options": [access, *_tmpfs(mount)]}


def _tmpfs(mount: Mount) -> list[str]:
    """Podman gives no tmpfs an owner: where one is asked for, everybody in the container may do what the owner may."""
    flags = [option for option in mount.options if not option.startswith(("uid=", "gid="))]
    mode = mount.mode | (mount.mode >> 6 & 0o7) if flags != list(mount.options) else mount.mode
    size = [f"size={mount.size_bytes}"] if mount.size_bytes else []
    return [*flags, *size, *([f"mode={mode:04o}"] if mode else [])]


def _volume(mount: Mount) -> dict[str, Any]:
    """A named volume is made when it is missing; one without a name goes with its container."""
    name = {"Name": mount.source} if mount.source else {}
    return {**name, "Dest": mount.target, "Options": ["ro" if mount.read_only else "rw"]}


def _limits(limits: Resources, options: ContainerOptions) -> dict[str, Any]:
    time = {"period": CPU_PERIOD_US, "quota": round(limits.cpus * CPU_PERIOD_US)} if limits.cpus else {}
    # Memory and swap together: as much swap as memory, which is what Docker and Podman's own command allow.
    memory = {"limit": limits.memory_bytes, "swap": 2 * limits.memory_bytes}
    cpu = {**time, "shares": options.cpu_shares, "cpus": options.cpuset}
    wanted: dict[str, dict[str, Any]] = {"cpu": cpu, "memory": memory, "pids": {"limit": limits.pids}}
    return _asked_for({key: _asked_for(value) for key, value in wanted.items()})


def _asked_for(wanted: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in wanted.items() if value}
