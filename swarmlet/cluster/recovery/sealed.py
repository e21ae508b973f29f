"""Offline decryption of a backup's secrets, for verification and restore.

The key file is either a recipient's age key or the `node.key` of a former voter.
"""

from collections import Counter
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag

from swarmlet.cluster.pki.age import IDENTITY_PREFIX, unwrap_by_person
from swarmlet.cluster.pki.envelope import BadEnvelope
from swarmlet.cluster.pki.node_key import NODE_KEY_FILE, NodeKey
from swarmlet.cluster.pki.vault import SecretLost, Vault, all_sealed, recipients_of
from swarmlet.cluster.recovery.backup_file import BackupHead, BadBackup, read_backup
from swarmlet.cluster.store import Store, UnreadableSnapshot
from swarmlet.errors import Failed
from swarmlet.model.kinds import KINDS
from swarmlet.model.pieces import joined
from swarmlet.model.secrets import DATA_KEYS, SECRETS, STATE_KEYS, SecretValue, StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, write


class BackupFindings(NamedTuple):
    """A summary of a verified backup's contents."""

    head: BackupHead
    stacks: int
    values: int
    """Number of secret and config values."""
    private_keys: int
    recipients: tuple[str, ...]


def verified(file: Path, key_file: Path | None) -> BackupFindings:
    """Verify a backup and summarize it. With a key file, also test decryption of all encrypted data.

    Raises `BadBackup` or an error from reading the key.
    """
    head, store = loaded(file)
    state = state_of(store)
    encrypted_fields = list(all_sealed(state))
    if key_file is not None:
        vault = vault_of(state, key_file)
        encrypted_fields = [
            entry
            for entry in encrypted_fields
            if not (_is_replaced(state, entry.stored.value) and vault.is_lost(state, entry.sealed))
        ]
        for entry in encrypted_fields:
            try:
                vault.open(state, entry.sealed)
                if isinstance(entry.stored.value, SecretValue):
                    vault.envelope(state, entry.stored.value).opened()
            except (SecretLost, BadEnvelope, InvalidTag):
                raise BadBackup(f"{key_file} does not open {entry.stored.key}") from None
    are_values = Counter(isinstance(entry.stored.value, SecretValue) for entry in encrypted_fields)
    return BackupFindings(head, len(state.stacks), are_values[True], are_values[False], recipients_of(state))


def _is_replaced(state: ClusterState, value: object) -> bool:
    """Return whether a value may be undecryptable without invalidating the backup.

    Values lost in a restore without secrets stay in their service's history.
    """
    if isinstance(value, StateKey):
        return True
    return isinstance(value, SecretValue) and state.tables[SECRETS].objects[value.secret].value.current != value.id


def resealed(state: ClusterState, head: BackupHead, own: NodeKey) -> Transaction:
    """Build a transaction that encrypts a backup's plaintext state keys for the restoring node."""
    vault, change = Vault(own), Transaction((), (), reason="take over the state keys of a backup")
    for id_, stored in state.tables[STATE_KEYS].objects.items():
        if id_ in head.state_keys:
            data_key, secret = vault.first(bytes.fromhex(head.state_keys[id_]))
            change = change.plus(write(data_key, None)).plus(stored.changed(secret=secret))
    return change


def loaded(file: Path) -> tuple[BackupHead, Store]:
    """Read a backup into a store, and return it with the header. Raises `BadBackup`."""
    head, pieces = read_backup(file)
    try:
        store = Store.restore(joined(pieces))
    except UnreadableSnapshot as error:
        raise BadBackup(str(error)) from error
    if store.revision != head.revision:
        raise BadBackup(f"its head says revision {head.revision}, its state is of {store.revision}")
    return head, store


def state_of(store: Store) -> ClusterState:
    """Build a typed cluster state from a store."""
    entries = (entry for prefix in KINDS for entry in store.scan(prefix))
    return ClusterState.of(((entry.key, entry.value, entry.modified_revision) for entry in entries), store.revision)


def vault_of(state: ClusterState, key_file: Path) -> Vault:
    """Create a vault from an age key file or a node key file.

    Raises `BadBackup` if the key decrypts nothing, or an error from reading the key.
    """
    text = key_file.read_text(errors="replace")
    if IDENTITY_PREFIX in text:
        vault = Vault()
        for id_, stored in state.tables[DATA_KEYS].objects.items():
            if (key := unwrap_by_person(text, stored.value.for_people)) is not None:
                vault.learn(id_, key)
    elif text.lstrip().startswith("age1"):
        raise Failed("PublicKey", f"{key_file} has a public key: give the file with the line {IDENTITY_PREFIX}…")
    elif key_file.name == NODE_KEY_FILE:
        vault = Vault(NodeKey.load_or_make(key_file.parent))
    else:
        raise Failed("UnknownKey", f"{key_file} is neither an age key nor a file named {NODE_KEY_FILE}")
    if {vault.is_lost(state, entry.sealed) for entry in all_sealed(state)} == {True}:
        recipients = ", ".join(recipients_of(state)) or "none"
        remedy = f"give a voter's {NODE_KEY_FILE} or a recipient's age key"
        raise BadBackup(f"{key_file} opens nothing of what is sealed in it (its recipients: {recipients}); {remedy}")
    return vault
