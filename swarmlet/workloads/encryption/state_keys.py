"""Encrypt the replicated data that workers need not read: the private fields of templates.

- The cipher is AES-256-SIV (RFC 5297) under a state key, which is encrypted with the data key. A ciphertext is bound to
  its location.
- Equal values at one location give equal ciphertexts, so a service, its tasks and its history still share one template.
- After the data key is rotated, new values use a new state key. Existing ciphertexts, and thus revisions, are
  unchanged.
"""

import secrets
from functools import lru_cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from msgspec.structs import replace

from swarmlet.cluster.pki.vault import NoDataKey, SecretUndecryptable, Vault, get_backup_recipients
from swarmlet.model.secrets import STATE_KEYS, StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

# A ciphertext starts with its key's random id, which distinguishes it from older plaintext values.
KEY_BYTES = 64
ID_BYTES = 16

_cipher = lru_cache(maxsize=16)(AESSIV)


def current_state_key(state: ClusterState, vault: Vault) -> StateKey | None:
    """Return a usable key for encrypting stored data that no former voter knows, or None."""
    for stored in state.tables[STATE_KEYS].objects.values():
        key: StateKey = stored.value
        # A former voter may know a key that existed before the data key was rotated.
        has_first_data_key = key.secret.by == key.first_encrypted_by
        if has_first_data_key and not vault.is_data_key_missing(state, key.secret):
            return key
    return None


def create_state_key(state: ClusterState, vault: Vault) -> Transaction:
    """Return the transaction that creates a state key. One of two concurrent ones fails. Raises `NoDataKey`."""
    step, encrypt = vault.prepare_encryption(state)
    secret = encrypt(secrets.token_bytes(KEY_BYTES))
    state_key = StateKey(id=secrets.token_hex(ID_BYTES), secret=secret, first_encrypted_by=secret.by)
    return replace(step.merge(build_write(state_key, None)), reason="create a state key")


def state_key_of(state: ClusterState, text: bytes) -> StateKey | None:
    """Return the state key that encrypted a value, or None if the value is plaintext."""
    stored = state.tables[STATE_KEYS].objects.get(text[:ID_BYTES].hex())
    return stored.value if stored else None


def encrypt(state: ClusterState, vault: Vault, key: StateKey, place: str, value: bytes) -> bytes:
    """Encrypt a value deterministically, bound to the location `place` and prefixed with the key's id."""
    cipher = _cipher(vault.decrypt(state, key.secret))
    return bytes.fromhex(key.id) + cipher.encrypt(value, [_label(place)])


def decrypt(state: ClusterState, vault: Vault, place: str, text: bytes) -> bytes:
    """Decrypt a stored value. Raises `NoDataKey` if another node may be able to, otherwise `SecretUndecryptable`."""
    key = state_key_of(state, text)
    if key is None or vault.is_data_key_missing(state, key.secret):
        raise SecretUndecryptable if vault.is_ready(state) else NoDataKey
    try:
        return _cipher(vault.decrypt(state, key.secret)).decrypt(text[ID_BYTES:], [_label(place)])
    except InvalidTag:
        raise SecretUndecryptable from None


def keys_for_backup(state: ClusterState, vault: Vault) -> dict[str, str]:
    """Return the plaintext state keys for a backup, unless a recipient can decrypt it. Raises `NoDataKey`.

    Without them, such a backup would be unreadable once the voters are lost.
    """
    stored_keys = state.tables[STATE_KEYS].objects
    if not stored_keys or get_backup_recipients(state):
        return {}
    if not vault.is_ready(state):
        raise NoDataKey

    plaintext_keys = {}
    for stored in stored_keys.values():
        key = stored.value
        if not vault.is_data_key_missing(state, key.secret):
            plaintext_keys[key.id] = vault.decrypt(state, key.secret).hex()
    return plaintext_keys


def _label(place: str) -> bytes:
    return place.encode(errors="surrogatepass")  # the store rejects such a key later, with its own message
