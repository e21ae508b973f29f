"""Add the servers on a node's loopback that version 1 has called to `outbound.allow`.

Otherwise backups would stop, and so might the alert that says so.
"""

import asyncio
import socket
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.model.alerts import RECEIVERS, ReceiverAddress
from swarmlet.model.backups import BACKUP_REPOSITORIES
from swarmlet.model.frozen import decode
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import Address
from swarmlet.model.oidc import OIDC
from swarmlet.model.state import ClusterState
from swarmlet.node.config.values import format_toml_value

DEFAULT_PORTS = {"http": 80, "https": 443, "ntfy": 80, "ntfys": 443, "sftp": 22, "ssh": 22}
RESOLVE_TIMEOUT_S = 2.0
"""A name for the host itself is in /etc/hosts, so its answer is not slow."""


def list_urls(state: ClusterState, vault: Vault) -> Iterator[str]:
    """Yield the servers that a converted state names, as far as this node can read them."""
    for repository in state.tables[BACKUP_REPOSITORIES].objects.values():
        url = repository.value.url
        if url.startswith(("s3:", "sftp:")):
            location = url.removeprefix("s3:")
            yield location if "://" in location else f"https://{location}"
    for source in state.tables[GIT_SOURCES].objects.values():
        url = source.value.options.url
        yield url if "://" in url else f"ssh://{url.rpartition(':')[0]}"
    for provider in state.tables[OIDC].objects.values():
        yield provider.value.client.issuer
    for receiver in state.tables[RECEIVERS].objects.values():
        with suppress(SecretUndecryptable):  # a worker has no keys, and sends no alerts
            yield decode(ReceiverAddress, vault.decrypt(state, receiver.value.address)).url


async def find_loopback_addresses(urls: Iterable[str]) -> list[Address]:
    """Return the loopback addresses to which some URLs lead on this node."""
    addresses = set[Address]().union(*await asyncio.gather(*map(_resolve, set(urls))))
    return sorted(address for address in addresses if ip_address(address.host).is_loopback)


def allow_in_config(text: str, addresses: Iterable[Address]) -> str:
    """Return a `node.toml` that allows some addresses. One that has the section already stays as it is."""
    allowed = [str(address) for address in addresses]
    if not allowed or "outbound" in tomllib.loads(text):
        return text
    comment = "# The cluster's backups, alerts, Git sources or logins used these when it was migrated."
    return f"{text}\n[outbound]\n{comment}\nallow = {format_toml_value(allowed)}\n"


async def _resolve(url: str) -> list[Address]:
    try:
        parts = urlsplit(url)
        port = parts.port or DEFAULT_PORTS.get(parts.scheme)
        if not (parts.hostname and port):
            return []
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            records = await asyncio.get_running_loop().getaddrinfo(parts.hostname, port, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return []
    return [Address(str(socket_address[0]), port) for *_, socket_address in records]
