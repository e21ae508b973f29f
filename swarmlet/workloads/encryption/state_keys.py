"""Encrypt the replicated data that workers need not read, such as the environment in a task template.

- The cipher is AES-256-SIV (RFC 5297) under a "state key". That key is stored encrypted with the cluster's data key,
  which only voters have. A ciphertext is bound to its location in the store.
- Equal values at one location give equal ciphertexts, so a service, its tasks and its history still share one template.
- After the data key is rotated, new values use a new state key. Existing ciphertexts, and thus revisions, are
  unchanged.
"""

import secrets
from functools import lru_cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from msgspec.structs import replace

from swarmlet.cluster.pki.vault import NoDataKey, SecretUndecryptable, Vault
from swarmlet.model.secrets import STATE_KEYS, StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

KEY_BYTES = 64
ID_BYTES = 16
"""The length of a state key's random id. Each ciphertext starts with the id of its key."""

_cipher = lru_cache(maxsize=16)(AESSIV)


def current_state_key(state: ClusterState, vault: Vault) -> StateKey | None:
    """Return the state key with which to encrypt new values, or None if one must be created first."""
    for stored in state.tables[STATE_KEYS].objects.values():
        key: StateKey = stored.value
        # Removing a voter rotates the data key, which re-encrypts all state keys. The removed voter may still know
        # those state keys, so they must not encrypt new values.
        was_reencrypted = key.secret.by != key.first_encrypted_by  # both are ids of data keys
        if not was_reencrypted and not vault.is_data_key_missing(state, key.secret):
            return key
    return None


def create_state_key(state: ClusterState, vault: Vault) -> Transaction:
    """Return the transaction that creates a state key.

    Raises `NoDataKey`. If two nodes submit such a transaction concurrently, one of them fails.
    """
    data_key_transaction, encrypt = vault.prepare_encryption(state)
    secret = encrypt(secrets.token_bytes(KEY_BYTES))
    state_key = StateKey(id=secrets.token_hex(ID_BYTES), secret=secret, first_encrypted_by=secret.by)
    return replace(data_key_transaction.merge(build_write(state_key, None)), reason="create a state key")


def state_key_of(state: ClusterState, text: bytes) -> StateKey | None:
    """Return the state key that encrypted a value, or None if the value is plaintext."""
    stored = state.tables[STATE_KEYS].objects.get(text[:ID_BYTES].hex())
    return stored.value if stored else None


def encrypt(state: ClusterState, vault: Vault, key: StateKey, location: str, value: bytes) -> bytes:
    """Encrypt a value deterministically, and prefix the key's id. It can be decrypted only for the same `location`."""
    cipher = _cipher(vault.decrypt(state, key.secret))
    return bytes.fromhex(key.id) + cipher.encrypt(value, [_encode_location(location)])


def decrypt(state: ClusterState, vault: Vault, location: str, ciphertext: bytes) -> bytes:
    """Decrypt a value that was encrypted for `location`.

    Raises:
        NoDataKey: If this node has not received the keys yet, so that another node may succeed.
        SecretUndecryptable: If the key is lost or the ciphertext is invalid.
    """
    key = state_key_of(state, ciphertext)
    if key is None or vault.is_data_key_missing(state, key.secret):
        if vault.is_ready(state):  # this node has every key that the voters have, so the key is lost
            raise SecretUndecryptable
        raise NoDataKey
    try:
        return _cipher(vault.decrypt(state, key.secret)).decrypt(ciphertext[ID_BYTES:], [_encode_location(location)])
    except InvalidTag:
        raise SecretUndecryptable from None


def _encode_location(location: str) -> bytes:
    """Return a location as the cipher's associated data."""
    # Invalid Unicode must not fail here: the store rejects such a key later, with a clear message.
    return location.encode(errors="surrogatepass")
