"""Collection of facts about Podman from its API, process and configuration files. All functions block."""

import os
import re
import socket
import struct
import time
import tomllib
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from swarmlet.machines.doctor.host.basics import configured_ip_ranges, measure_disk_space
from swarmlet.machines.doctor.host.facts import IpRangeOverlap, PodmanFacts
from swarmlet.network.host.host_networks import TASK_BRIDGE_PREFIX
from swarmlet.node.config import Config
from swarmlet.node.runtime.cgroups import CGROUPS
from swarmlet.node.runtime.podman.engine_check import RESPONSE_TIMEOUT_S, is_tested_version, query_podman

CREDENTIALS = struct.Struct("3i")
"""SO_PEERCRED: process, user, group."""
IDLE_TIMEOUT_S = 5
"""Podman's default."""


def collect_podman_facts(config: Config) -> PodmanFacts:
    """Query Podman's version, settings, disk and networks. Raises `ContainerRuntimeError` or `OSError`."""
    url = config.runtime.podman_socket
    info = query_podman(url, lambda client: client.system.info())
    began = time.monotonic()
    query_podman(url, lambda client: client.containers.list(all=True, sparse=True))
    listing_s = time.monotonic() - began
    networks = query_podman(url, lambda client: [network.attrs for network in client.networks.list()])
    host, store, version = info["host"], info["store"], info["version"]["Version"]
    command, environment = _inspect_socket_owner(url)
    settings, unified = _read_settings(environment), CGROUPS / "unified/cgroup.controllers"
    is_delegated = host["cgroupManager"] == "systemd" and {"memory", "pids"} <= {*(host["cgroupControllers"] or ())}
    return PodmanFacts(
        version=version,
        is_tested_version=is_tested_version(version),
        oci_runtime=Path(host["ociRuntime"]["name"]).name,
        has_hybrid_cgroups=unified.exists() and bool(unified.read_text().strip()),
        has_limits=not host["security"]["rootless"] or (host["cgroupVersion"] == "v2" and is_delegated),
        network_backend=host.get("networkBackend", ""),
        storage_driver=store["graphDriverName"],
        event_logger=host.get("eventLogger", ""),
        free_locks=host.get("freeLocks"),
        copies_hosts_file=settings.get("base_hosts_file", "") in ("", "/etc/hosts"),
        idle_timeout_s=parse_idle_timeout_s(command, settings.get("service_timeout", IDLE_TIMEOUT_S)),
        listing_s=listing_s,
        disk=measure_disk_space(Path(store["graphRoot"])),
        clashes=tuple(
            IpRangeOverlap(key, addresses, f"Podman's network {network['name']} ({subnet['subnet']})")
            for network in networks
            if not network.get("network_interface", "").startswith(TASK_BRIDGE_PREFIX)
            for subnet in network.get("subnets") or ()
            for key, addresses in configured_ip_ranges(config).items()
            if ip_network(subnet["subnet"], strict=False).overlaps(ip_network(addresses))
        ),
    )


def parse_idle_timeout_s(command: str, configured_s: int) -> int | None:
    """Return the Podman service's idle timeout, or None if another program such as systemd owns the socket."""
    if " system service" not in command:
        return None
    given = re.search(r" (?:--time(?:out)?|-t)[= ]?(\d+)", command)
    return int(given[1]) if given else configured_s


def _inspect_socket_owner(url: str) -> tuple[str, list[str]]:
    """Return the command line and environment of the socket's owner, or empty values if they are inaccessible."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(RESPONSE_TIMEOUT_S)
        probe.connect(url.removeprefix("unix://"))
        pid, _, _ = CREDENTIALS.unpack(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    try:
        command, environment = (os.fsdecode(Path(f"/proc/{pid}", name).read_bytes()) for name in ("cmdline", "environ"))
    except (FileNotFoundError, PermissionError):
        return "", []
    return command.replace("\0", " "), environment.split("\0")


def _read_settings(environment: list[str]) -> dict[str, Any]:
    """Merge the [containers] and [engine] keys of the containers.conf(5) files in order of precedence."""
    files = [Path("/usr/share/containers/containers.conf")]
    for folder in (Path("/etc/containers"), *([Path.home() / ".config/containers"] if os.geteuid() else [])):
        files += [folder / "containers.conf", *sorted(folder.glob("containers.conf.d/*.conf"))]
    named = [Path(variable.partition("=")[2]) for variable in environment if variable.startswith("CONTAINERS_CONF=")]
    merged: dict[str, Any] = {}
    for file in filter(Path.is_file, named or files):
        try:
            sections = tomllib.loads(file.read_text(errors="replace"))
        except tomllib.TOMLDecodeError as error:
            raise OSError(f"{file}: {error}") from error
        merged |= sections.get("containers", {}) | sections.get("engine", {})
    return merged
