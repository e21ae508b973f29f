"""Collection of facts about Podman from its API, process and configuration files. All functions block."""

import os
import re
import socket
import struct
import subprocess
import time
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from swarmlet.features.machines.doctor.host.basics import configured_ip_ranges, measure_disk_space, program_search_path
from swarmlet.features.machines.doctor.host.facts import IpRangeOverlap, PodmanFacts
from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX
from swarmlet.node.config import Config
from swarmlet.node.runtime.cgroups import CGROUPS
from swarmlet.node.runtime.podman.engine_check import RESPONSE_TIMEOUT_S, is_tested_version, query_podman
from swarmlet.node.runtime.podman.host_config import (
    INSTALL_TASK_PROFILE,
    TASK_PROFILE,
    TASK_PROFILE_SOURCE,
    needs_task_profile,
    read_engine_settings,
)

PEER_CREDENTIALS = struct.Struct("3i")
"""The layout of the SO_PEERCRED socket option: process ID, user ID and group ID."""
DEFAULT_IDLE_TIMEOUT_S = 5
"""How long Podman's service runs without a client before it exits, unless configured otherwise."""


def collect_podman_facts(config: Config) -> PodmanFacts:
    """Query Podman's version, settings, disk and networks. Raises `ContainerRuntimeError` or `OSError`."""
    url = config.runtime.podman_socket
    info = query_podman(url, lambda client: client.system.info())
    began = time.monotonic()
    query_podman(url, lambda client: client.containers.list(all=True, sparse=True))
    listing_s = time.monotonic() - began
    networks = query_podman(url, lambda client: [network.attrs for network in client.networks.list()])

    host = info["host"]
    store = info["store"]
    version = info["version"]["Version"]
    # The API does not report all settings. The rest come from the service's command line and configuration files.
    command, environment = _inspect_socket_owner(url)
    settings = read_engine_settings(environment)
    # This file exists only if cgroups v2 are mounted next to v1, and lists the controllers that v2 has there.
    v2_controllers_file = CGROUPS / "unified/cgroup.controllers"
    # A rootless Podman can enforce limits only if systemd delegates these cgroup controllers to its user.
    is_delegated = host["cgroupManager"] == "systemd" and {"memory", "pids"} <= {*(host["cgroupControllers"] or ())}
    # `init` and `join` install the AppArmor profile, so its absence is a problem only once the host is configured.
    lacks_profile = config.file.exists() and needs_task_profile() and not TASK_PROFILE.exists()
    # An upgrade does not replace it.
    has_other_profile = TASK_PROFILE.exists() and TASK_PROFILE.read_bytes() != TASK_PROFILE_SOURCE.read_bytes()

    return PodmanFacts(
        version=version,
        is_tested_version=is_tested_version(version),
        oci_runtime=Path(host["ociRuntime"]["name"]).name,
        task_profile_fix=INSTALL_TASK_PROFILE if lacks_profile else "",
        task_profile_update=INSTALL_TASK_PROFILE if has_other_profile else "",
        runc_version=_read_runc_version(),
        has_hybrid_cgroups=v2_controllers_file.exists() and bool(v2_controllers_file.read_text().strip()),
        has_limits=not host["security"]["rootless"] or (host["cgroupVersion"] == "v2" and is_delegated),
        network_backend=host.get("networkBackend", ""),
        storage_driver=store["graphDriverName"],
        event_logger=host.get("eventLogger", ""),
        free_locks=host.get("freeLocks"),
        # If `base_hosts_file` is not set, Podman uses /etc/hosts.
        copies_hosts_file=settings.get("base_hosts_file", "") in ("", "/etc/hosts"),
        idle_timeout_s=parse_idle_timeout_s(command, settings.get("service_timeout", DEFAULT_IDLE_TIMEOUT_S)),
        listing_s=listing_s,
        disk=measure_disk_space(Path(store["graphRoot"])),
        clashes=_find_network_overlaps(networks, config),
    )


def _find_network_overlaps(networks: list[dict[str, Any]], config: Config) -> tuple[IpRangeOverlap, ...]:
    """Return where Podman's networks, apart from those of tasks, overlap the configured IP ranges."""
    overlaps = []
    for network in networks:
        if network.get("network_interface", "").startswith(TASK_BRIDGE_PREFIX):
            continue
        for subnet in network.get("subnets") or ():
            for key, addresses in configured_ip_ranges(config).items():
                if ip_network(subnet["subnet"], strict=False).overlaps(ip_network(addresses)):
                    owner = f"Podman's network {network['name']} ({subnet['subnet']})"
                    overlaps.append(IpRangeOverlap(key, addresses, owner))
    return tuple(overlaps)


def parse_idle_timeout_s(command: str, configured_s: int) -> int | None:
    """Return the Podman service's idle timeout, or None if another program such as systemd owns the socket."""
    if " system service" not in command:
        return None
    timeout_option = re.search(r" (?:--time(?:out)?|-t)[= ]?(\d+)", command)
    return int(timeout_option[1]) if timeout_option else configured_s


def _inspect_socket_owner(url: str) -> tuple[str, list[str]]:
    """Return the command line and environment of the socket's owner, or empty values if they are inaccessible."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(RESPONSE_TIMEOUT_S)
        probe.connect(url.removeprefix("unix://"))
        pid, _, _ = PEER_CREDENTIALS.unpack(
            probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
        )
    try:
        command, environment = (os.fsdecode(Path(f"/proc/{pid}", name).read_bytes()) for name in ("cmdline", "environ"))
    except (FileNotFoundError, PermissionError):
        return "", []
    return command.replace("\0", " "), environment.split("\0")


def _read_runc_version() -> str:
    """Return the installed runc's version, or "" if there is none."""
    try:
        completed = subprocess.run(
            ["runc", "--version"],
            env={"PATH": program_search_path()},
            capture_output=True,
            text=True,
            timeout=RESPONSE_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return completed.stdout.partition("\n")[0].removeprefix("runc version ")
