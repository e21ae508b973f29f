"""Encrypts what workers replicate and need not read: templates' sealed fields and the key-value store's values.

Rules:
- AES-256-SIV (RFC 5297) under a state key, which is sealed under the data key. A text opens only at its own place.
- Equal values at one place give equal texts, so a service, its tasks and its history still share one template.
- When the data key is replaced, new texts get a new state key. Older texts stay, and so do their revisions.

Decision record 0202.
"""

import secrets
from functools import lru_cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from msgspec.structs import replace

from swarmlet.cluster.pki.vault import NoDataKey, SecretLost, Vault, recipients_of
from swarmlet.model.secrets import STATE_KEYS, StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, write

KEY_BYTES, ID_BYTES, TAG_BYTES = 64, 16, 16
"""A text begins with its key's id. That is random, and so tells it from any value that was stored in clear before."""
OVERHEAD_BYTES = ID_BYTES + TAG_BYTES

_cipher = lru_cache(maxsize=16)(AESSIV)


def current_key(state: ClusterState, vault: Vault) -> StateKey | None:
    """One that no former voter knows."""
    keys = (each.value for each in state.tables[STATE_KEYS].objects.values())
    fresh = (each for each in keys if each.secret.by == each.first_sealed_by)
    return next((each for each in fresh if not vault.is_lost(state, each.secret)), None)


def new_key(state: ClusterState, vault: Vault) -> Transaction:
    """Of two at once one fails. Raises `NoDataKey`."""
    step, seal = vault.sealing(state)
    secret = seal(secrets.token_bytes(KEY_BYTES))
    made = StateKey(id=secrets.token_hex(ID_BYTES), secret=secret, first_sealed_by=secret.by)
    return replace(step.plus(write(made, None)), reason="make a state key")


def key_of(state: ClusterState, text: bytes) -> StateKey | None:
    """None for a value in clear."""
    found = state.tables[STATE_KEYS].objects.get(text[:ID_BYTES].hex())
    return found.value if found else None


def encrypt(state: ClusterState, vault: Vault, key: StateKey, place: str, value: bytes) -> bytes:
    return bytes.fromhex(key.id) + _cipher(vault.open(state, key.secret)).encrypt(value, [_label(place)])


def decrypt(state: ClusterState, vault: Vault, place: str, text: bytes) -> bytes:
    """Raises `NoDataKey` where another node may open it, else `SecretLost`."""
    key = key_of(state, text)
    if key is None or vault.is_lost(state, key.secret):
        raise SecretLost if vault.is_ready(state) else NoDataKey
    try:
        return _cipher(vault.open(state, key.secret)).decrypt(text[ID_BYTES:], [_label(place)])
    except InvalidTag:
        raise SecretLost from None


def keys_for_backup(state: ClusterState, vault: Vault) -> dict[str, str]:
    """In clear, unless a recipient can open the backup: else it would be lost with the voters. Raises `NoDataKey`."""
    keys = [each.value for each in state.tables[STATE_KEYS].objects.values()]
    if not keys or recipients_of(state):
        return {}
    if not vault.is_ready(state):
        raise NoDataKey
    return {each.id: vault.open(state, each.secret).hex() for each in keys if not vault.is_lost(state, each.secret)}


def _label(place: str) -> bytes:
    return place.encode(errors="surrogatepass")  # the store refuses such a key later, in its own words
