"""A node's data directory: who it is, and what it must remember from one start to the next.

Rules:
- A node is an id made at its first start and kept in `identity.json`; never an address, never its name.
- One agent at a time: the directory itself is locked (flock), which ends with the process, however it ends.
- A directory of another cluster, node or format is refused and left as it is.
- `peers.json` and `address.json` are hints and may be lost; `generation.json` is a count that must never go back.
- A node that has run starts again on a full disk, too.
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

from swarmlet._util.atomic_file import sync_directory, write_atomically
from swarmlet.cluster.raft.storage.errors import (
    DirectoryDamaged,
    DirectoryInUse,
    DirectoryOwned,
    DirectoryUnusable,
    UnsupportedDirectoryFormat,
)
from swarmlet.model.ids import NodeId, new_node_id
from swarmlet.model.observed import Address
from swarmlet.model.releases.versions import DATA_DIRECTORY_FORMAT

IDENTITY_FILE, PEERS_FILE = "identity.json", "peers.json"
ADDRESS_FILE = "address.json"
GENERATION_FILE = "generation.json"
PEERS_MAX = 10_000
"""More than a cluster has; only a few of them have to answer at the next start."""

log = structlog.get_logger()


class Identity(Struct, frozen=True):
    node_id: NodeId
    name: str
    cluster: str


def read_identity(path: Path) -> Identity | None:
    """Who a data directory belongs to; None when it is no node's yet. Writes nothing.

    Raises `DirectoryDamaged` and `UnsupportedDirectoryFormat`.
    """
    file = path / IDENTITY_FILE
    plain = read_object(file)
    if plain is None:
        return None
    found = plain.get("format")
    if isinstance(found, int) and found != DATA_DIRECTORY_FORMAT:
        raise UnsupportedDirectoryFormat(path, found, DATA_DIRECTORY_FORMAT)
    fields = [plain.get(name) for name in ("node_id", "name", "cluster")]
    if found != DATA_DIRECTORY_FORMAT or not all(isinstance(field, str) and field for field in fields):
        raise DirectoryDamaged(file, f"it is no identity of format {DATA_DIRECTORY_FORMAT}")
    node_id, name, cluster = (str(field) for field in fields)
    return Identity(NodeId(node_id), name, cluster)


def check_owner(path: Path, cluster: str, node_name: str) -> Identity | None:
    """Raises `DirectoryOwned` for a directory of another cluster or node. Writes nothing."""
    identity = read_identity(path)
    if identity is not None and identity.cluster != cluster:
        raise DirectoryOwned(path, "cluster", identity.cluster, cluster)
    if identity is not None and identity.name != node_name:
        raise DirectoryOwned(path, "name", identity.name, node_name)
    return identity


class DataDirectory:
    """An agent's own, for as long as it is open. Made by `open`; a context manager."""

    def __init__(self, path: Path, identity: Identity, lock: int) -> None:
        self.path = path
        self.node_id = identity.node_id
        self.raft_log = path / "raft.db"
        self._lock = lock
        self._saved_peers: dict[NodeId, Address] | None = None

    @classmethod
    def open(cls, path: Path, cluster: str, node_name: str) -> "DataDirectory":
        """Make the directory (0700) if need be, lock it, and find or make the node's identity."""
        try:
            with ExitStack() as opened:
                check_owner(path, cluster, node_name)
                _make_directory(path)
                lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
                opened.callback(os.close, lock)
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                identity = check_owner(path, cluster, node_name) or _found(path, cluster, node_name)
                opened.pop_all()
                return cls(path, identity, lock)
        except BlockingIOError as error:
            raise DirectoryInUse(path) from error
        except OSError as error:
            raise DirectoryUnusable(path, error.strerror or str(error)) from error

    def close(self) -> None:
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> "DataDirectory":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Peers

    def load_peers(self) -> dict[NodeId, Address]:
        """Where the peers were when they were last saved. A file that can't be read is worth a warning, no more."""
        return {NodeId(node): address for node, address in self._load_addresses(PEERS_FILE).items()}

    def save_peers(self, peers: Mapping[NodeId, Address]) -> None:
        """Replace what is saved; does nothing when nothing changed."""
        kept = dict(sorted(peers.items())[:PEERS_MAX])
        if kept != self._saved_peers and self._try_to_save(PEERS_FILE, {node: list(at) for node, at in kept.items()}):
            self._saved_peers = kept

    def last_address(self) -> Address | None:
        """Where this node's peers reached it when it ran last; None when that is not known."""
        return self._load_addresses(ADDRESS_FILE).get("address")

    def save_address(self, address: Address) -> None:
        if address != self.last_address():
            self._try_to_save(ADDRESS_FILE, {"address": address})

    def _load_addresses(self, name: str) -> dict[str, Address]:
        file = self.path / name
        try:
            plain = read_object(file) or {}
            return {key: Address(str(host), int(port)) for key, (host, port) in plain.items()}
        except (DirectoryDamaged, OSError, TypeError, ValueError) as error:
            log.warning("hint_ignored", file=str(file), error=str(error))
            return {}

    def _try_to_save(self, name: str, plain: Mapping[str, Any]) -> bool:
        """What the next start can do without where the disk does not take it."""
        try:
            write_object(self.path / name, plain)
        except DirectoryUnusable as error:
            log.error("not_saved", error=str(error))
            return False
        return True

    # Starts

    @property
    def has_run(self) -> bool:
        """Whether an agent has ever started with this directory."""
        return (self.path / GENERATION_FILE).exists()

    def next_generation(self) -> int:
        """Which start of this node it is, from 1; each call counts as one, and is on disk before it is answered.

        On a full disk it is the time instead: no two starts may have the same number, or peers take what one has said
        for the other's. That the next ones are lower does no harm (`gossip.core`). Raises `DirectoryDamaged`.
        """
        file = self.path / GENERATION_FILE
        plain = read_object(file)
        last = 0 if plain is None else plain.get("generation")
        if not isinstance(last, int):
            raise DirectoryDamaged(file, "it holds no generation")
        is_saved = self._try_to_save(GENERATION_FILE, {"generation": last + 1})
        return last + 1 if is_saved else time.time_ns() // 1_000_000


def _make_directory(path: Path) -> None:
    """Only a directory that is made here gets its mode here: who made it wider before had a reason."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for folder in missing:
        sync_directory(folder.parent)


def _found(path: Path, cluster: str, node_name: str) -> Identity:
    identity = Identity(new_node_id(SystemRandom()), node_name, cluster)
    write_object(path / IDENTITY_FILE, {"format": DATA_DIRECTORY_FORMAT, **asdict(identity)})
    return identity


def write_object(file: Path, plain: Mapping[str, Any]) -> None:
    """As a file's JSON object. Raises `DirectoryUnusable`."""
    try:
        write_atomically(file, json.dumps(plain, indent=2).encode())
    except OSError as error:
        raise DirectoryUnusable(file.parent, f"{file.name} can't be written: {error.strerror or error}") from error


def read_object(file: Path) -> dict[str, Any] | None:
    """A file's JSON object; None when there is no file. Raises `OSError` and `DirectoryDamaged`."""
    try:
        plain = json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise DirectoryDamaged(file, f"it is no JSON ({error})") from error
    if not isinstance(plain, dict):
        raise DirectoryDamaged(file, "it is no JSON object")
    return plain
