"""A node's data directory: its identity and the state that must survive restarts.

- A node is identified by an ID that is generated at its first start and kept in `identity.json`, never by address or
  name.
- The directory is locked with flock, so only one agent uses it and the lock ends with the process.
- A directory of another cluster, node or format is rejected and left unchanged.
- `peers.json` and `address.json` are hints and may be lost. The counter in `generation.json` must never decrease.
- A node that has run before can restart on a full disk.
"""

import fcntl
import json
import os
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from random import SystemRandom
from typing import Any

import structlog
from msgspec import Struct
from msgspec.structs import asdict

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import sync_directory, write_atomically
from swarmlet.cluster.raft.storage.errors import (
    DirectoryDamaged,
    DirectoryInUse,
    DirectoryOwnerMismatch,
    DirectoryUnusable,
    UnsupportedDirectoryFormat,
)
from swarmlet.model.ids import NodeId, new_node_id
from swarmlet.model.observed import Address
from swarmlet.model.releases.versions import DATA_DIRECTORY_FORMAT, GUARDED_DIRECTORY_FORMAT

IDENTITY_FILE = "identity.json"
PEERS_FILE = "peers.json"
ADDRESS_FILE = "address.json"
PUBLIC_ADDRESS_FILE = "public-address.json"
GENERATION_FILE = "generation.json"
PEERS_MAX = 10_000
"""Maximum number of saved peers. Only a few of them need to respond at the next start."""

log = structlog.get_logger()


class Identity(Struct, frozen=True):
    """The node ID, node name and cluster name stored in a data directory."""

    node_id: NodeId
    name: str
    cluster: str


def read_identity(path: Path) -> Identity | None:
    """Return the identity stored in a data directory, or None if it has none yet. Writes nothing.

    Raises `DirectoryDamaged` or `UnsupportedDirectoryFormat`.
    """
    file = path / IDENTITY_FILE
    content = read_json_object(file)
    if content is None:
        return None

    format_version = content.get("format")
    is_supported = format_version in (DATA_DIRECTORY_FORMAT, GUARDED_DIRECTORY_FORMAT)
    if isinstance(format_version, int) and not is_supported:
        raise UnsupportedDirectoryFormat(path, format_version, GUARDED_DIRECTORY_FORMAT)

    fields = [content.get(name) for name in ("node_id", "name", "cluster")]
    has_all_fields = all(isinstance(field, str) and field for field in fields)
    # Another format number was refused above, so a mismatch here means that the number is missing or malformed.
    if not is_supported or not has_all_fields:
        raise DirectoryDamaged(file, f"it is not an identity file of format {DATA_DIRECTORY_FORMAT}")
    node_id, name, cluster = (str(field) for field in fields)
    return Identity(NodeId(node_id), name, cluster)


def check_owner(path: Path, cluster: str, node_name: str) -> Identity | None:
    """Return a directory's identity, if any. Raises `DirectoryOwnerMismatch` if it is another cluster's or node's."""
    identity = read_identity(path)
    if identity is not None and identity.cluster != cluster:
        raise DirectoryOwnerMismatch(path, "cluster", identity.cluster, cluster)
    if identity is not None and identity.name != node_name:
        raise DirectoryOwnerMismatch(path, "name", identity.name, node_name)
    return identity


class DataDirectory:
    """An agent's exclusively locked data directory. Create it with `open` and use it as a context manager."""

    def __init__(self, path: Path, identity: Identity, lock_descriptor: int) -> None:
        self.path = path
        self.node_id = identity.node_id
        self.raft_log = path / "raft.db"
        self._lock_descriptor = lock_descriptor
        self._saved_peers: dict[NodeId, Address] | None = None

    @classmethod
    def open(cls, path: Path, cluster: str, node_name: str) -> "DataDirectory":
        """Create the directory (mode 0700) if needed, lock it, and load or create the node's identity."""
        try:
            with ExitStack() as cleanup:
                check_owner(path, cluster, node_name)
                _make_directory(path)
                lock_descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
                cleanup.callback(os.close, lock_descriptor)
                fcntl.flock(lock_descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                # Check again under the lock, since another process may have created the identity meanwhile.
                identity = check_owner(path, cluster, node_name) or _create_identity(path, cluster, node_name)
                cleanup.pop_all()  # success: keep the descriptor open, since it holds the lock
                return cls(path, identity, lock_descriptor)
        except BlockingIOError as error:
            raise DirectoryInUse(path) from error
        except OSError as error:
            raise DirectoryUnusable(path, error.strerror or str(error)) from error

    def close(self) -> None:
        """Release the directory's lock."""
        if self._lock_descriptor >= 0:
            os.close(self._lock_descriptor)
            self._lock_descriptor = -1

    def __enter__(self) -> "DataDirectory":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def lock_out_earlier_releases(self) -> None:
        """Mark the directory so that releases below `GUARDED_LEVEL` refuse it. A failure is only logged."""
        content = read_json_object(self.path / IDENTITY_FILE)
        if content and content["format"] < GUARDED_DIRECTORY_FORMAT:
            self._try_to_save(IDENTITY_FILE, content | {"format": GUARDED_DIRECTORY_FORMAT})

    # Peers

    def load_peers(self) -> dict[NodeId, Address]:
        """Return the saved peer addresses. An unreadable file only causes a warning."""
        return {NodeId(node): address for node, address in _load_addresses(self.path / PEERS_FILE).items()}

    def save_peers(self, peers: Mapping[NodeId, Address]) -> None:
        """Replace the saved peer addresses if they have changed."""
        limited_peers = dict(sorted(peers.items())[:PEERS_MAX])
        if limited_peers == self._saved_peers:
            return
        content: dict[str, Any] = {node: list(address) for node, address in limited_peers.items()}
        if self._try_to_save(PEERS_FILE, content):
            self._saved_peers = limited_peers

    def last_address(self) -> Address | None:
        """Return the address that this node advertised in its last run, if known."""
        return read_last_address(self.path)

    def save_address(self, address: Address) -> None:
        """Save this node's advertised address for the next start."""
        if address != self.last_address():
            self._try_to_save(ADDRESS_FILE, {"address": address})

    def load_public_address(self) -> Address | None:
        """Return this node's public address as the voters last reported it, or None if none is saved."""
        return _load_addresses(self.path / PUBLIC_ADDRESS_FILE).get("address")

    def save_public_address(self, address: Address | None) -> None:
        """Save this node's public address (`reachability.core.find_public_address`) for the next start."""
        self._try_to_save(PUBLIC_ADDRESS_FILE, {"address": address} if address else {})

    def _try_to_save(self, name: str, content: Mapping[str, Any]) -> bool:
        """Write a file that the next start can do without. Log a failure and return False."""
        try:
            write_json_object(self.path / name, content)
        except DirectoryUnusable as error:
            log.error("data_dir_write_failed", error=str(error))
            return False
        return True

    # Start counter

    @property
    def has_run(self) -> bool:
        """Whether an agent has ever started with this directory."""
        return strict_paths.exists(self.path / GENERATION_FILE)

    def next_generation(self) -> int:
        """Increment, persist and return the node's start counter, which begins at 1.

        On a full disk the current time in milliseconds is returned instead, because two starts must never share a
        number. Later starts then get lower numbers again, which gossip tolerates (`gossip.core`).
        Raises `DirectoryDamaged`.
        """
        file = self.path / GENERATION_FILE
        content = read_json_object(file)
        last = 0 if content is None else content.get("generation")
        if not isinstance(last, int):
            raise DirectoryDamaged(file, "it has no generation number")
        is_saved = self._try_to_save(GENERATION_FILE, {"generation": last + 1})
        return last + 1 if is_saved else time.time_ns() // 1_000_000


def read_last_address(path: Path) -> Address | None:
    """Return the address that a data directory's node advertised in its last run, if known."""
    return _load_addresses(path / ADDRESS_FILE).get("address")


def _load_addresses(file: Path) -> dict[str, Address]:
    """Return the addresses in a JSON file by key. A missing or damaged file counts as empty."""
    try:
        content = read_json_object(file) or {}
        return {key: Address(str(host), int(port)) for key, (host, port) in content.items()}
    except (DirectoryDamaged, OSError, TypeError, ValueError) as error:
        log.warning("hint_ignored", file=str(file), error=str(error))
        return {}


def _make_directory(path: Path) -> None:
    """Create the directory durably. An existing one keeps its mode, which may have been widened on purpose."""
    missing = [folder for folder in (path, *path.parents) if not strict_paths.exists(folder)]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for folder in missing:
        sync_directory(folder.parent)


def _create_identity(path: Path, cluster: str, node_name: str) -> Identity:
    identity = Identity(new_node_id(SystemRandom()), node_name, cluster)
    write_json_object(path / IDENTITY_FILE, {"format": DATA_DIRECTORY_FORMAT, **asdict(identity)})
    return identity


def write_json_object(file: Path, content: Mapping[str, Any]) -> None:
    """Write a JSON object to a file atomically. Raises `DirectoryUnusable`."""
    try:
        write_atomically(file, json.dumps(content, indent=2).encode())
    except OSError as error:
        raise DirectoryUnusable(file.parent, f"{file.name} can't be written: {error.strerror or error}") from error


def read_json_object(file: Path) -> dict[str, Any] | None:
    """Return the JSON object in a file, or None if the file is missing. Raises `OSError` or `DirectoryDamaged`."""
    try:
        content = json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise DirectoryDamaged(file, f"it is not valid JSON ({error})") from error
    if not isinstance(content, dict):
        raise DirectoryDamaged(file, "it is not a JSON object")
    return content
