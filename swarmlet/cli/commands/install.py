"""`swarmlet init` and `swarmlet join`: each makes this host a member and leaves its agent running."""

import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.cli.output import is_for_programs, print_record
from swarmlet.errors import Failed, SwarmletError, one_line

if TYPE_CHECKING:
    from swarmlet.machines.install.service import StartedAgent
    from swarmlet.node.config import Config

READY_WITHIN_S, POLL_S = 60.0, 0.03

NameOption = Annotated[str, typer.Option(help="What people call this node.", show_default="the host's name")]
AddressOption = Annotated[
    str, typer.Option(help="This host's IP address, where its peers reach it.", show_default="by its routes")
]
FileOption = Annotated[
    Path | None,
    typer.Option("--config", "-c", help="The file to write, or to use.", show_default="/etc/swarmlet/node.toml"),
]
KeysOption = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Another key for the configuration file.")
]
StartOption = Annotated[bool, typer.Option(help="Start the agent: by systemd where that runs, else detached.")]


def init(
    name: NameOption = "",
    address: AddressOption = "",
    config: FileOption = None,
    settings: KeysOption = None,
    start: StartOption = True,
) -> None:
    """Make a new cluster on this host, and print the line that joins the next ones."""
    from swarmlet.cluster.identity.founding import FIRST_TOKEN, AlreadyMember, found_cluster
    from swarmlet.machines.install.config_file import PlannedConfig, usual_path
    from swarmlet.node.config import advertised_address, check_host, is_running

    planned = PlannedConfig(config or usual_path(), _settings(settings, name=name, address=address))
    own = planned.config
    if is_running(own):
        raise AlreadyMember(own.data_dir)
    check_host(own, is_joining=True)
    planned.write()
    (token,) = found_cluster(own.data_dir, own.cluster, own.name, [FIRST_TOKEN])
    at = str(advertised_address(own))
    _finish(own, start, f"{own.name} is the first node of a new cluster", token=token, address=at)
    if not is_for_programs():
        hours = FIRST_TOKEN.ttl_s // 3_600
        print(f"\nRun this on the next {FIRST_TOKEN.uses} hosts within {hours:g} hours, and keep it secret:")
        print(f"\n  swarmlet join {token} {at}\n\n`swarmlet token create` prints a line for further hosts.")


def join(
    token: Annotated[str, typer.Argument(metavar="TOKEN", help="A join token; - reads it from standard input.")],
    addresses: Annotated[list[str], typer.Argument(metavar="ADDRESS", help="Of any nodes; port 8421 unless given.")],
    name: NameOption = "",
    address: AddressOption = "",
    config: FileOption = None,
    settings: KeysOption = None,
    start: StartOption = True,
) -> None:
    """Make this host a member of a cluster. `swarmlet init` and `swarmlet token create` print the whole line."""
    import asyncio

    from swarmlet.cluster.pki.join_tokens import TokenText
    from swarmlet.machines.install.config_file import PlannedConfig, usual_path
    from swarmlet.machines.install.joining import cluster_name, join_cluster
    from swarmlet.model.ids import PEER_PORT
    from swarmlet.node.config import check_host, is_running
    from swarmlet.node.config.values import parse_address

    parsed = TokenText.parse(sys.stdin.readline() if token == "-" else token)
    try:
        peers = [parse_address(each, PEER_PORT) for each in addresses]
    except ValueError as error:
        raise Failed("BadAddress", f"ADDRESS {error}") from error
    cluster = asyncio.run(cluster_name(parsed, peers))
    planned = PlannedConfig(config or usual_path(), _settings(settings, name=name, address=address), cluster, peers)
    own = planned.config
    if is_running(own):
        raise Failed("AgentRuns", "this host's agent runs already (`swarmlet status`): to join again, stop it first")
    check_host(own, is_joining=True)
    role = asyncio.run(join_cluster(own, parsed, peers)).role
    planned.write()
    _finish(own, start, f"{own.name} has joined cluster {own.cluster} with the role {role}", role=role)


def _settings(settings: list[str] | None, **given: str) -> list[str]:
    return [*(f"{key}={json.dumps(value)}" for key, value in given.items() if value), *(settings or ())]


def _finish(config: "Config", start: bool, done: str, **fields: str) -> None:
    from swarmlet.api.client.peers import SYSTEM_SOCKET, USER_SOCKETS
    from swarmlet.machines.install.service import start_agent

    _warn_of_flaws(config)
    command = f"swarmlet agent --config {config.file}"
    runs, pid = f"Start its agent: {command}", None
    if start:
        agent = start_agent(config)
        _wait_until_ready(config, agent)
        runs, pid = f"Its agent runs as a service (log: {agent.log}).", agent.pid
        if pid is not None:
            runs = f"Its agent runs as process {pid} (log: {agent.log}). After a reboot: {command}"
    if is_for_programs():
        print_record({"name": config.name, "config": str(config.file), "pid": pid, **fields})
    else:
        print(f"{done}. Its configuration is {config.file}.\n{runs}")
        if (socket := config.api.unix) is not None and str(socket) != SYSTEM_SOCKET and not socket.match(USER_SOCKETS):
            print(f"Commands find it with SWARMLET_ADDR=unix://{socket}")


def _warn_of_flaws(config: "Config") -> None:
    """The short form of `swarmlet doctor`."""
    from swarmlet.machines.doctor.host.basics import examine_basics
    from swarmlet.machines.doctor.host.checks import check_ports
    from swarmlet.machines.doctor.host.ports import tried_ports

    for result in (*examine_basics(config), *check_ports(tried_ports(config))):
        if result.needs_attention:
            print(one_line(f"warning: {result.message}: {result.fix}"), file=sys.stderr)


def _wait_until_ready(config: "Config", agent: "StartedAgent") -> None:
    """Until the agent knows the leader. Without a socket it can't be asked."""
    from swarmlet.api.client import ApiClient

    deadline = time.monotonic() + READY_WITHIN_S
    while config.api.unix is not None:
        try:
            if ApiClient(f"unix://{config.api.unix}").cluster.status().leader:
                return
            problem = f"has found no leader: open port {config.address.port}, TCP and UDP, between the hosts"
        except SwarmletError:
            problem = "does not answer"
        if agent.has_ended() or time.monotonic() > deadline:
            raise Failed("NotReady", f"this host is a member, but its agent {problem} (log: {agent.log})")
        time.sleep(POLL_S)
