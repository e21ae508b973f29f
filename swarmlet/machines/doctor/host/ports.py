"""Availability of the data plane's ports. `config.checks` tests the agent's own ports."""

import errno
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from swarmlet.machines.doctor.host.basics import search_path, wanted_ranges
from swarmlet.machines.doctor.host.facts import WantedPort
from swarmlet.node.config import Config, is_running

LISTED_WITHIN_S = 5.0
OWN_PROCESS = re.compile(rb"swarmlet[./]traffic|/envoy/")
"""Matches the command line of the data plane, which outlives its agent."""


def tried_ports(config: Config) -> list[WantedPort]:
    """Try to bind each port that the data plane needs, and return the ports with any conflicts."""
    return [replace(port, obstacle=_obstacle(config, port)) for port in _wanted(config)]


def _wanted(config: Config) -> Iterator[WantedPort]:
    host, port = config.address
    yield WantedPort(host, port + 1, "tcp", "traffic from other nodes", "address")
    if wanted_ranges(config):
        for offset, protocol in ((2, "tcp"), (2, "udp"), (3, "udp")):
            yield WantedPort("0.0.0.0", port + offset, protocol, "names of services", "address")
    for key, number in (("http_port", config.ingress.http_port), ("https_port", config.ingress.https_port)):
        if number and config.takes_ingress:
            yield WantedPort(config.proxy.listen_address, number, "tcp", "the ingress", f"ingress.{key}")


def _obstacle(config: Config, wanted: WantedPort) -> str:
    family, is_tcp = socket.AF_INET6 if ":" in wanted.host else socket.AF_INET, wanted.protocol == "tcp"
    try:
        with socket.socket(family, socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)
            probe.bind((wanted.host, wanted.port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            return f"can't be bound: {error.strerror}"
        holders = _holders(wanted)
        if not holders:
            return "" if is_running(config) else "is in use"
        return next(
            (f"is in use by {name}" for name, command_line in holders.items() if not OWN_PROCESS.search(command_line)),
            "",
        )
    return ""


def _holders(wanted: WantedPort) -> dict[str, bytes]:
    """Return the command lines of the processes that listen on a port, if this user can see them."""
    argv = ["ss", "--listening", "--numeric", "--processes", f"--{wanted.protocol}", f"sport = :{wanted.port}"]
    try:
        done = subprocess.run(
            argv, env={"PATH": search_path()}, capture_output=True, timeout=LISTED_WITHIN_S, check=True
        )
        processes = re.findall(r'\("([^"]*)",pid=(\d+)', done.stdout.decode(errors="replace"))
        return {f"{name} (process {pid})": Path("/proc", pid, "cmdline").read_bytes() for name, pid in processes}
    except (OSError, subprocess.SubprocessError):
        return {}
