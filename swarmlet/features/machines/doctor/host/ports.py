"""Availability of the data plane's ports. `config.checks` tests the agent's own ports."""

import errno
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from swarmlet.dataplane import launch
from swarmlet.features.machines.doctor.host.basics import configured_ip_ranges, program_search_path
from swarmlet.features.machines.doctor.host.facts import RequiredPort
from swarmlet.node.config import Config, is_agent_running

LIST_TIMEOUT_S = 5.0
DATA_PLANE_MODULE = launch.MODULE.encode()
"""Identifies the command line of swarmlet's own data plane, which keeps its ports while the agent is stopped."""


def probe_required_ports(config: Config) -> list[RequiredPort]:
    """Try to bind each port that the data plane needs, and return the ports with any conflicts."""
    return [replace(port, obstacle=_bind_problem(config, port)) for port in _required_ports(config)]


def _required_ports(config: Config) -> Iterator[RequiredPort]:
    """Yield the data plane's ports: those at fixed offsets from the node's peer port, and those of the ingress."""
    host, port = config.address
    yield RequiredPort(host, port + 1, "tcp", "traffic from other nodes", "address")
    if configured_ip_ranges(config):
        # Tasks reach the data plane on these ports when they use DNS and service IPs.
        for offset, protocol in ((2, "tcp"), (2, "udp"), (3, "udp")):
            yield RequiredPort("0.0.0.0", port + offset, protocol, "service discovery", "address")
    for key, number in (("http_port", config.ingress.http_port), ("https_port", config.ingress.https_port)):
        if number and config.serves_ingress:
            yield RequiredPort(config.proxy.listen_host, number, "tcp", "the ingress", f"ingress.{key}")


def _bind_problem(config: Config, required: RequiredPort) -> str:
    """Try to bind a port, and return why that fails. Return "" if the port is free or swarmlet itself uses it."""
    family = socket.AF_INET6 if ":" in required.host else socket.AF_INET
    is_tcp = required.protocol == "tcp"
    try:
        with socket.socket(family, socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) as probe:
            # For TCP, the option ignores connections in TIME_WAIT. For UDP, it could hide another program's socket.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)
            probe.bind((required.host, required.port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            return f"can't be bound: {error.strerror}"
        listeners = _listening_processes(required)
        if not listeners:
            # This user cannot see the listening process. If the agent runs, assume that it is swarmlet's own.
            return "" if is_agent_running(config) else "is in use"
        for name, command_line in listeners.items():
            if DATA_PLANE_MODULE not in command_line:
                return f"is in use by {name}"
    return ""


def _listening_processes(required: RequiredPort) -> dict[str, bytes]:
    """Return the command lines of the processes that listen on a port, if this user can see them."""
    argv = ["ss", "--listening", "--numeric", "--processes", f"--{required.protocol}", f"sport = :{required.port}"]
    try:
        completed = subprocess.run(
            argv, env={"PATH": program_search_path()}, capture_output=True, timeout=LIST_TIMEOUT_S, check=True
        )
        processes = re.findall(r'\("([^"]*)",pid=(\d+)', completed.stdout.decode(errors="replace"))
        command_lines = {}
        for name, pid in processes:
            command_lines[f"{name} (process {pid})"] = Path("/proc", pid, "cmdline").read_bytes()
        return command_lines
    except (OSError, subprocess.SubprocessError):
        return {}
