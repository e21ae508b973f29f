"""The recorded cluster state of version 1, which tests extend with objects in that version's format."""

import tarfile
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgpack

from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store
from swarmlet.cluster.recovery.backup_file import read_backup
from swarmlet.cluster.store.store import Store
from swarmlet.migrations.v1 import COMMIT
from swarmlet.migrations.v1.state import convert_state
from swarmlet.model.kinds import KINDS
from swarmlet.model.secrets import STATE_KEYS
from swarmlet.model.state import ClusterState, load_no_text_keys
from swarmlet.model.transaction import Delete, Put, Transaction

RECORDING = Path(__file__).parents[2] / "compatibility" / COMMIT


@cache
def read_node_key() -> bytes:
    with tarfile.open(RECORDING / "node.tar.xz") as archive:
        file = archive.extractfile("data/node.key")
        assert file is not None
        return file.read()


class OldState:
    def __init__(self) -> None:
        _, pieces = read_backup(RECORDING / "cluster.backup")
        self.store = Store.restore(b"".join(pieces))
        with TemporaryDirectory() as directory:
            Path(directory, "node.key").touch(0o600)
            Path(directory, "node.key").write_bytes(read_node_key())
            self.vault = Vault(NodeKey.load_or_create(Path(directory)))
        self._state = build_state_from_store(self.store, load_no_text_keys)
        self.data_keys = self.vault.export_data_keys(self._state)
        stored_keys = self._state.tables[STATE_KEYS].objects
        self.state_keys = {id_: self.vault.decrypt(self._state, key.value.secret) for id_, key in stored_keys.items()}

    def get(self, key: str) -> Any:
        stored = self.store.get(key)
        assert stored is not None
        return msgpack.unpackb(stored.value)

    def put(self, key: str, /, **fields: object) -> None:
        """Create an object, or change some of its fields."""
        former = self.get(key) if self.store.get(key) else {}
        self.apply({key: msgpack.packb(former | fields)})

    def change_spec(self, service: str, **fields: object) -> None:
        self.put(f"services/{service}", spec=self.get(f"services/{service}")["spec"] | fields)

    def encrypt(self, plaintext: bytes) -> dict[str, str]:
        return self.vault.encrypt(self._state, plaintext).model_dump()

    def apply(self, writes: dict[str, bytes | None]) -> None:
        operations = tuple(Delete(key) if value is None else Put(key, value) for key, value in writes.items())
        self.store.apply(self.store.applied_index + 1, Transaction((), operations))

    def convert(self, *, has_keys: bool = True) -> ClusterState:
        """Convert the store, and return its state, all of which must be readable."""
        state_keys = self.state_keys if has_keys else {}
        self.apply(convert_state(self.store, self.vault if has_keys else None, state_keys))
        state = ClusterState(lambda _: StateKeyring(state_keys))
        for prefix in KINDS:
            for stored in self.store.scan(prefix):
                state.put(stored.key, stored.value, stored.modified_revision, stored.created_revision)
        assert not state.unreadable
        return state
