"""Offline decryption of a backup's secrets, for verification and restore.

The key file is either a recipient's age key or the `node.key` of a former voter.
"""

from itertools import chain
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag

from swarmlet._util.text_files import read_text
from swarmlet.cluster.pki.age import IDENTITY_PREFIX, unwrap_with_age_identity
from swarmlet.cluster.pki.envelope import BadEnvelope
from swarmlet.cluster.pki.node_key import NODE_KEY_FILE, NodeKey
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import (
    EncryptedField,
    SecretUndecryptable,
    Vault,
    get_backup_recipients,
    iter_encrypted_fields,
)
from swarmlet.cluster.recovery.backup_file import BackupHeader, BadBackup, Take, discard_chunk, read_backup
from swarmlet.cluster.store import Store, UnreadableSnapshot
from swarmlet.errors import ActionFailed
from swarmlet.model.chunked_bytes import combine_chunks
from swarmlet.model.kinds import KINDS
from swarmlet.model.secrets import DATA_KEYS, SECRETS, STATE_KEYS, DataKeyId, SecretValue, StateKey
from swarmlet.model.state import ClusterState, TextKeyLoader, load_no_text_keys
from swarmlet.model.transaction import Transaction, build_write


class OpenedBackup(NamedTuple):
    """A backup's content, with the data keys that are available for it."""

    header: BackupHeader
    store: Store
    vault: Vault | None


class BackupSummary(NamedTuple):
    """A summary of a verified backup's contents."""

    head: BackupHeader
    stacks: int
    values: int
    """Number of secret and config values."""
    private_keys: int
    recipients: tuple[str, ...]


def open_backup(file: Path, key_file: Path | None, take_images: Take = discard_chunk) -> OpenedBackup:
    """Read a backup as it was written, with the keys of a key file, or else those in its header.

    Its readers call `migrations.saved_states` instead. Raises `BadBackup` or an error from reading the key.
    """
    head, store = load_backup(file, take_images)
    if key_file is None:
        return OpenedBackup(head, store, load_vault_from_header(head))
    state = build_state_from_store(store, load_no_text_keys)
    return OpenedBackup(head, store, load_vault_from_key_file(state, key_file))


def verify_backup(backup: OpenedBackup, key_file: Path | None) -> BackupSummary:
    """Summarize a backup. If a key file has opened it, also test decryption of all encrypted data.

    Raises `BadBackup`.
    """
    head, store, vault = backup
    state = build_state_from_store(store, load_no_text_keys)
    encrypted_fields = list(iter_encrypted_fields(state))

    if key_file is not None and vault is not None:
        # Decrypt every field, except fields that are allowed to have lost their key.
        def is_accepted_loss(entry: EncryptedField) -> bool:
            may_be_lost = _may_be_undecryptable(state, entry.stored.value)
            return may_be_lost and vault.is_data_key_missing(state, entry.ciphertext)

        encrypted_fields = [entry for entry in encrypted_fields if not is_accepted_loss(entry)]
        for entry in encrypted_fields:
            try:
                vault.decrypt(state, entry.ciphertext)
                if isinstance(entry.stored.value, SecretValue):
                    vault.load_envelope(state, entry.stored.value).decrypt()
            except (SecretUndecryptable, BadEnvelope, InvalidTag):
                raise BadBackup(f"{key_file} does not decrypt {entry.stored.key}") from None

    secret_count = sum(isinstance(entry.stored.value, SecretValue) for entry in encrypted_fields)
    other_count = len(encrypted_fields) - secret_count
    return BackupSummary(head, len(state.stacks), secret_count, other_count, get_backup_recipients(state))


def _may_be_undecryptable(state: ClusterState, value: object) -> bool:
    """Return whether a backup is still valid if this stored value cannot be decrypted.

    That holds for state keys and for old versions of secrets. A restore without secrets loses their data key, but they
    stay in the cluster state, so they appear in later backups.
    """
    if isinstance(value, StateKey):
        return True
    return isinstance(value, SecretValue) and state.tables[SECRETS].objects[value.secret].value.current != value.id


def reencrypt_state_keys(state: ClusterState, head: BackupHeader, node_key: NodeKey) -> Transaction:
    """Build a transaction that encrypts a backup's plaintext state keys for the restoring node."""
    vault = Vault(node_key)
    change = Transaction((), (), reason="import the state keys of a backup")
    for id_, stored in state.tables[STATE_KEYS].objects.items():
        if id_ in head.state_keys:
            data_key, secret = vault.encrypt_with_new_data_key(bytes.fromhex(head.state_keys[id_]))
            change = change.merge(build_write(data_key, None)).merge(stored.build_update(secret=secret))
    return change


def load_backup(file: Path, take_images: Take = discard_chunk) -> tuple[BackupHeader, Store]:
    """Read a backup into a store, and return it with the header. Raises `BadBackup`."""
    head, pieces = read_backup(file, take_images)
    try:
        store = Store.restore(combine_chunks(pieces))
    except UnreadableSnapshot as error:
        raise BadBackup(str(error)) from error
    if store.revision != head.revision:
        raise BadBackup(f"its header has revision {head.revision}, but its state has revision {store.revision}")
    return head, store


def build_state_from_store(store: Store, load_keys: TextKeyLoader) -> ClusterState:
    """Build a typed cluster state from a store."""
    entries = chain.from_iterable(store.scan(prefix) for prefix in KINDS)
    rows = ((entry.key, entry.value, entry.modified_revision) for entry in entries)
    return ClusterState.from_entries(rows, store.revision, load_keys)


def load_vault_from_key_file(state: ClusterState, key_file: Path) -> Vault:
    """Create a vault from an age key file or a node key file.

    Raises `BadBackup` if the key decrypts nothing, or an error from reading the key.
    """
    key_file_content = read_text(key_file)
    if IDENTITY_PREFIX in key_file_content:
        vault = Vault()
        for id_, stored in state.tables[DATA_KEYS].objects.items():
            if (key := unwrap_with_age_identity(key_file_content, stored.value.for_recipients)) is not None:
                vault.add_data_key(id_, key)
    elif key_file_content.lstrip().startswith("age1"):
        raise ActionFailed("PublicKey", f"{key_file} has a public key: give the file with the line {IDENTITY_PREFIX}…")
    elif key_file.name == NODE_KEY_FILE:
        vault = Vault(NodeKey.load_or_create(key_file.parent))
    else:
        raise ActionFailed("UnknownKey", f"{key_file} is neither an age key nor a file named {NODE_KEY_FILE}")

    lacks_key = [vault.is_data_key_missing(state, entry.ciphertext) for entry in iter_encrypted_fields(state)]
    if lacks_key and all(lacks_key):
        recipients = ", ".join(get_backup_recipients(state)) or "none"
        remedy = f"give a voter's {NODE_KEY_FILE} or a recipient's age key"
        raise BadBackup(f"{key_file} can't decrypt any of its encrypted data (its recipients: {recipients}); {remedy}")
    return vault


def load_text_keys(head: BackupHeader, vault: Vault | None, state: ClusterState) -> StateKeyring:
    """Return the keys that decrypt a backup's text fields: from the vault if there is one, else from the header."""
    if vault is not None:
        return StateKeyring.load(vault, state)
    return StateKeyring({id_: bytes.fromhex(secret) for id_, secret in head.state_keys.items()})


def load_vault_from_header(head: BackupHeader) -> Vault | None:
    """Create a vault from the data keys in a backup's header, if it has any."""
    vault = Vault()
    for id_, key in head.data_keys.items():
        vault.add_data_key(DataKeyId(id_), bytes.fromhex(key))
    return vault if head.data_keys else None
