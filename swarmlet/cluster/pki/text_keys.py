"""Encryption of a transaction's sensitive text fields and its reason, before the transaction enters the Raft log.

`model.stored_texts` finds those fields, which are called texts here.

The cipher is AES-256-SIV (RFC 5297) under a state key, as for templates (`workloads.encryption.state_keys`). A text is
bound to the key of its object. State keys are never deleted, so a rotation of the data key rewrites no text.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping, Set

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from msgspec.structs import replace

from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.model.encrypted_fields import TEXT_MARK
from swarmlet.model.kinds import kind_of
from swarmlet.model.secrets import STATE_KEYS
from swarmlet.model.state import ClusterState
from swarmlet.model.stored_texts import UNREADABLE_TEXT, ObjectTexts, TextKeys
from swarmlet.model.transaction import Put, Transaction

KEY_ID_BYTES = 16
REASON_PLACE = "reason"
"""The associated data for a transaction's reason. Text fields use their object's key, which is never this value."""


class StateKeyring:
    """The decrypted state keys that a node has. State keys encrypt the sensitive text fields of stored objects."""

    def __init__(self, secrets: Mapping[str, bytes]) -> None:
        """Take the keys by their ids in hexadecimal. The first one encrypts."""
        self._ciphers = {bytes.fromhex(id_): AESSIV(secret) for id_, secret in secrets.items()}

    @classmethod
    def load(cls, vault: Vault, state: ClusterState) -> "StateKeyring":
        """Build a keyring from the stored state keys that a vault can decrypt."""
        return cls(decrypt_state_keys(vault, state))

    @property
    def ids(self) -> Set[bytes]:
        """The ids of the keys."""
        return self._ciphers.keys()

    def encrypt(self, place: str, text: str) -> bytes:
        """Encrypt a text deterministically, and return the key ID followed by the ciphertext.

        `place` is the associated data, usually the store key of the text's object: the ciphertext decrypts only with
        the same value. Raises `NoDataKey` if the keyring is empty.
        """
        if not self._ciphers:
            raise NoDataKey
        id_, cipher = next(iter(self._ciphers.items()))  # the keyring lists the preferred key first
        return id_ + cipher.encrypt(text.encode(errors="replace"), [place.encode(errors="replace")])

    def decrypt(self, place: str, ciphertext: bytes) -> str | None:
        """Return the plaintext, or None if the key is missing or the ciphertext belongs to another place."""
        cipher = self._ciphers.get(ciphertext[:KEY_ID_BYTES])
        if cipher is None:
            return None
        try:
            return cipher.decrypt(ciphertext[KEY_ID_BYTES:], [place.encode(errors="replace")]).decode()
        except InvalidTag:
            return None


class TransactionTexts:
    """A transaction, and the plaintexts in it that must be encrypted."""

    def __init__(self, transaction: Transaction) -> None:
        """Find the plaintexts. Raises `PlaintextRefused`."""
        self._transaction = transaction
        self._objects: dict[int, ObjectTexts] = {}
        """The objects that have text fields to encrypt, by the index of the operation that writes them."""
        for index, operation in enumerate(transaction.operations):
            kind = kind_of(operation.key)
            if kind is not None and isinstance(operation, Put):
                texts = ObjectTexts(kind.model, operation.key, operation.value)
                if texts.has_plaintext:
                    self._objects[index] = texts

    @property
    def needs_key(self) -> bool:
        """Whether an object has a text to encrypt."""
        return bool(self._objects)

    def encrypt(self, keys: TextKeys) -> Transaction:
        """Return the transaction with its text fields and its reason encrypted.

        If the keyring is empty, the reason stays in plaintext. That leaks nothing: without a key, the cluster has no
        encrypted text or spec that the reason could quote.
        """
        operations = list(self._transaction.operations)
        for index, texts in self._objects.items():
            operations[index] = Put(operations[index].key, texts.encrypt(keys))
        reason = self._transaction.reason
        if reason and keys.ids:
            reason = TEXT_MARK + b64encode(keys.encrypt(REASON_PLACE, reason)).decode()
        return replace(self._transaction, operations=tuple(operations), reason=reason)


def decrypt_state_keys(vault: Vault, state: ClusterState) -> dict[str, bytes]:
    """Return the state keys that a vault can decrypt, by their ids. The one for new texts comes first."""
    keys = [stored.value for stored in state.tables[STATE_KEYS].objects.values()]
    # The first key encrypts new texts, so a key that a former voter may know must sort last. When a voter leaves,
    # all state keys are re-encrypted with a new data key. A key is therefore older than that departure if its
    # current data key (`secret.by`) differs from its first one.
    keys.sort(key=lambda key: (key.secret.by != key.first_encrypted_by, key.id))
    readable_keys = [key for key in keys if not vault.is_data_key_missing(state, key.secret)]
    return {key.id: vault.decrypt(state, key.secret) for key in readable_keys}


def decrypt_reason(state: ClusterState, reason: str) -> str:
    """Return the reason of a committed transaction, or a placeholder if this node lacks the key."""
    if not reason.startswith(TEXT_MARK):
        return reason
    plaintext = state.text_keys.decrypt(REASON_PLACE, b64decode(reason.removeprefix(TEXT_MARK)))
    return plaintext or UNREADABLE_TEXT
