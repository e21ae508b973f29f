"""Creating servers at a provider for `machine init` and `add`, which then set them up over SSH.

A server is tagged with its name, so a second run finds it without any local record. Its cluster tag is a constant that
no cluster has: autoscalers never list these servers, and so neither delete nor report them.
"""

import re
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import typer

from swarmlet._util.packed_wheels import PackedWheelFinder
from swarmlet.cli.arguments import InvalidArgument
from swarmlet.cli.options import DRY_RUN, confirm
from swarmlet.cli.output import ProgressPrinter, heartbeat
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.commands.provisioning.pools import ProviderFile, read_file
from swarmlet.features.machines.providers import create_provider
from swarmlet.features.machines.providers.interface import Provider, Server, ServerRequest, SoldOut
from swarmlet.features.machines.release.cache import find_cache
from swarmlet.model.machines import MachineOffer

STATIC_TAG = "static"
"""These servers are tagged with this in place of a cluster's ID, so that no autoscaler lists or deletes them."""
HOST_PATTERN = re.compile(r"(?:(?P<user>[a-z_][a-z0-9_.-]*)@)?(?P<name>[a-z]([a-z0-9-]{0,38}[a-z0-9])?)")
BOOT_TIMEOUT_S = 300.0
LISTING_INTERVAL_S = 3.0
SSH_INTERVAL_S = 1.0


def create_servers(hosts: Sequence[str], file: Path, size: str | None, yes: bool) -> list[str]:
    """Create the missing servers among `[USER@]NAME`, and return `NAME=USER@ADDRESS` for all once they have booted.

    If servers are missing in a dry run, this prints the plan and exits the command.
    """
    users = {}
    for host in hosts:
        match = HOST_PATTERN.fullmatch(host)
        if match is None or match["name"] in users:
            raise InvalidArgument(host, "a distinct name for a new server, such as prod-1 or admin@prod-1")
        users[match["name"]] = match["user"] or "root"

    provider_file = read_file(ProviderFile, file)
    progress = ProgressPrinter()
    # An installed release keeps the providers' SDKs as packed wheels. This unpacks them on their first import.
    sys.meta_path.append(PackedWheelFinder(find_cache() / "libraries"))
    provider = create_provider(provider_file.provider, provider_file.settings, provider_file.read_credentials(file))

    existing_servers = _find_servers(provider, list(users))
    missing = sorted(users.keys() - existing_servers.keys())
    if missing:
        offers = _select_offers(provider, size)
        provider.check_settings(offers)
        plan = f"{', '.join(missing)} at {provider_file.provider}, as {offers[0].size}"
        if DRY_RUN.get():
            progress.update(f"dry run: create {plan}")
            raise typer.Exit
        confirm(f"Create {plan}?", yes, in_cluster=False)
        for name in missing:
            progress.update(f"{name}: creating the server")
            with heartbeat(progress.status):
                _create_server(provider, name, offers)

    with heartbeat("the servers are booting"):
        addresses = _wait_for_boot(provider, list(users), progress)
    return [f"{name}={user}@{addresses[name]}" for name, user in users.items()]


def _find_servers(provider: Provider, names: Sequence[str]) -> dict[str, Server]:
    """Return the existing servers with these names, by name. Raises `ActionFailed` if a name is used twice."""
    servers: dict[str, Server] = {}
    for server in provider.list_servers(STATIC_TAG):
        if server.machine_id not in names:
            continue
        first = servers.setdefault(server.machine_id, server)
        if first.id != server.id:
            message = f"servers {first.id} and {server.id} are both tagged {server.machine_id}: delete the unused one"
            raise ActionFailed("DuplicateServer", message)
    return servers


def _select_offers(provider: Provider, size: str | None) -> list[MachineOffer]:
    """Return the offers of one server size, one per location. Without `size`, the cheapest size is chosen."""
    offers = sorted(provider.list_offers(), key=lambda offer: (offer.hourly_cost or 0.0, offer.memory_bytes))
    if offers:
        chosen_size = size or offers[0].size
        matching_offers = [offer for offer in offers if offer.size == chosen_size]
        if matching_offers:
            return matching_offers
    sizes = sorted({offer.size for offer in offers})
    raise InvalidArgument(size or "", f"a size that the file allows: {', '.join(sizes)}")


def _create_server(provider: Provider, name: str, offers: Sequence[MachineOffer]) -> None:
    """Create a server with empty user data in the first location that is not sold out."""
    for offer in offers:
        request = ServerRequest(
            cluster_id=STATIC_TAG, machine_id=name, name=name, offer=offer, user_data="#cloud-config\n{}\n"
        )
        try:
            server = provider.create_server(request)
        except SoldOut:
            continue  # try the next location
        if server.problem:
            # Otherwise the next run would find this server, and wait for it in vain.
            provider.delete_server(server)
            raise ActionFailed("ServerFailed", f"{name} could not be started ({server.problem}): run this again")
        return
    raise ActionFailed("SoldOut", f"{name}: {offers[0].size} is sold out: run this again later, or with another --size")


def _wait_for_boot(provider: Provider, names: Sequence[str], progress: ProgressPrinter) -> dict[str, str]:
    """Wait until the servers have addresses and respond to SSH. Return the addresses by name, IPv6 in brackets.

    A server behind a jump host never responds directly, so a timeout while waiting for SSH is not an error.
    """
    while True:
        servers = _find_servers(provider, names)
        addresses = {name: server.address for name, server in servers.items() if server.address}
        progress.measure(("addresses", *names), len(addresses))  # each new address restarts the timeout
        waiting = [name for name in names if name not in addresses]
        if not waiting:
            break
        progress.update(f"{waiting[0]}: waiting for an address")
        if progress.stalled_s > BOOT_TIMEOUT_S:
            raise ActionFailed("NoAddress", f"{waiting[0]} has no address yet: check the provider, and run this again")
        time.sleep(LISTING_INTERVAL_S)

    for name, address in addresses.items():
        while not _has_ssh(address) and progress.stalled_s < BOOT_TIMEOUT_S:
            progress.update(f"{name}: waiting for SSH at {address}")
            time.sleep(SSH_INTERVAL_S)

    ssh_hosts = {}
    for name, address in addresses.items():
        is_ipv6 = ":" in address
        ssh_hosts[name] = f"[{address}]" if is_ipv6 else address
    return ssh_hosts


def _has_ssh(address: str) -> bool:
    """Return whether an SSH server at the address sends the first byte of its greeting."""
    with suppress(OSError), socket.create_connection((address, 22), timeout=5) as connection:
        return bool(connection.recv(1))
    return False
