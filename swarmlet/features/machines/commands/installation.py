"""Options and final steps that `init` and `join` share: check the host, start the agent, wait for it."""

import json
import time
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.cli.output import ProgressPrinter, heartbeat, is_machine_readable, print_record, print_warnings
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.model.ids import describe_peer_ports
from swarmlet.model.warnings import WarningKind

if TYPE_CHECKING:
    from swarmlet.features.machines.install.service import StartedAgent
    from swarmlet.node.config import Config

STALL_TIMEOUT_S = 60.0
POLL_S = 0.03
STARTUP_CPU_S_MAX = 60
"""An agent that uses more CPU time than this without responding is considered stuck in a loop."""
NameOption = Annotated[str, typer.Option(help="The node's name.", show_default="the hostname")]
AddressOption = Annotated[
    str,
    typer.Option(
        help="The only local IP address to use for other nodes, or this host's public address behind 1:1 NAT.",
        show_default="all addresses",
    ),
]
KeysOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Set a configuration key. Repeatable."),
]
StartOption = Annotated[
    bool, typer.Option(help="Start the agent, with systemd if available or else in the background.")
]


def merge_settings(settings: list[str] | None, **options: str) -> list[str]:
    """Return `KEY=VALUE` config overrides for the non-empty options in `options`, followed by those of `--set`."""
    overrides = [f"{key}={json.dumps(value)}" for key, value in options.items() if value]
    return overrides + (settings or [])


def finish_installation(config: "Config", start: bool, success_message: str, **fields: str) -> None:
    """Warn of host problems, start the agent if `start` is set, and print the result.

    `fields` are added to JSON and YAML output.
    """
    from swarmlet.api.relay import SYSTEM_SOCKET, USER_SOCKETS
    from swarmlet.features.machines.install.service import start_agent

    _warn_of_host_problems(config)
    command = f"swarmlet agent --config {config.file}"
    pid = None
    if start:
        agent = start_agent(config)
        with heartbeat("the agent is starting"):
            _wait_until_ready(config, agent)
        pid = agent.pid
        if pid is None:
            agent_message = f"Its agent runs as a service (log: {agent.log})."
        else:
            agent_message = f"Its agent runs as process {pid} (log: {agent.log}). After a reboot: {command}"
    else:
        agent_message = f"Start its agent: {command}"
    if is_machine_readable():
        print_record({"name": config.name, "config": str(config.file), "pid": pid, **fields})
    else:
        print(f"{success_message}. Its configuration is {config.file}.\n{agent_message}")
        # The CLI finds the agent by itself only at the standard socket paths.
        if (socket := config.api.unix) is not None and str(socket) != SYSTEM_SOCKET and not socket.match(USER_SOCKETS):
            print(f"To connect to it, set SWARMLET_ADDR=unix://{socket}")


def _warn_of_host_problems(config: "Config") -> None:
    """Run the basic checks of `swarmlet doctor` and print a warning for each problem."""
    from swarmlet.features.machines.doctor.host.basics import run_basic_host_checks
    from swarmlet.features.machines.doctor.host.checks import check_ports
    from swarmlet.features.machines.doctor.host.ports import probe_required_ports

    for result in (*run_basic_host_checks(config), *check_ports(probe_required_ports(config))):
        if result.needs_attention:
            print_warnings(WarningKind.HOST_CHECK.describe(f"{result.message}: {result.fix}"))


def _wait_until_ready(config: "Config", agent: "StartedAgent") -> None:
    """Wait until the agent knows the leader. Returns immediately if it has no Unix socket to query."""
    from swarmlet.client import ApiClient

    if config.api.unix is None:
        return
    progress = ProgressPrinter()
    while True:
        try:
            if ApiClient(f"unix://{config.api.unix}").call(GET_STATUS).leader:
                return
            location = f" at {config.join[0]}" if config.join else ""
            ports = describe_peer_ports(config.address.port)
            problem = f"has found no leader{location}: allow {ports} between the hosts"
        except SwarmletError:
            problem = "does not respond"
            # On a busy host the agent starts slowly. Count its growing CPU time as progress, to keep waiting.
            if progress.stalled_s > STALL_TIMEOUT_S / 2:
                progress.measure("cpu", min(round(agent.read_cpu_time_s()), STARTUP_CPU_S_MAX))
        progress.measure(problem)  # a problem that was not seen before also counts as progress
        if agent.has_exited() or progress.stalled_s > STALL_TIMEOUT_S:
            raise ActionFailed("NotReady", f"this host is a member, but its agent {problem} (log: {agent.log})")
        time.sleep(POLL_S)
