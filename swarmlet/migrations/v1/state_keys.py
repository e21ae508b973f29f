"""The encryption that a conversion needs. It works with whatever keys are left, as after a restore without secrets."""

import secrets
from base64 import b64decode, b64encode
from collections.abc import Mapping

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.store.store import Store
from swarmlet.migrations.v1.state_objects import Plain
from swarmlet.model.encrypted_fields import TEXT_MARK, is_encrypted_text
from swarmlet.model.objects import STACKS
from swarmlet.model.secrets import DATA_KEYS, Ciphertext
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.state_keys import ID_BYTES, KEY_BYTES


class ConversionKeys:
    """The data keys and state keys of the cluster that is being converted."""

    def __init__(self, store: Store, vault: Vault | None, state_keys: Mapping[str, bytes]) -> None:
        entries = ((stored.key, stored.value, stored.modified_revision) for stored in store.scan(DATA_KEYS))
        self._data_keys = ClusterState.from_entries(entries, store.revision)
        self._vault = vault or Vault()
        self.keyring = StateKeyring(state_keys)
        # A spec's sensitive texts can only be stored encrypted. Without a state key they are lost like the rest of the
        # spec's private values, and the next deploy brings all of them back.
        usable_keys = state_keys or {secrets.token_hex(ID_BYTES): secrets.token_bytes(KEY_BYTES)}
        self._ciphers = {bytes.fromhex(id_): AESSIV(secret) for id_, secret in usable_keys.items()}
        self._known_texts: dict[tuple[str, str], str] = {}
        """The ciphertexts that version 1 has made, by owner and plaintext."""

    def decrypt_secret(self, ciphertext: Plain | None) -> bytes | None:
        """Return the plaintext of a field that a data key encrypts, or None if the field is empty or the key lost."""
        if ciphertext is None:
            return None
        parsed = Ciphertext.model_validate(ciphertext)
        if self._vault.is_data_key_missing(self._data_keys, parsed):
            return None
        return self._vault.decrypt(self._data_keys, parsed)

    def encrypt_secret(self, plaintext: bytes, like: Plain) -> Plain:
        """Encrypt a value with the data key of the ciphertext `like`, so that it gets no other readers."""
        holder = ClusterState()
        data_key = self._data_keys.tables[DATA_KEYS].objects[like["by"]]
        holder.tables[DATA_KEYS].put(like["by"], data_key)
        return self._vault.encrypt(holder, plaintext).model_dump()

    def decrypt(self, location: str, text: str) -> bytes | None:
        """Return the plaintext of a value in base64 that a state key encrypts, or None if that key is lost."""
        ciphertext = b64decode(text)
        cipher = self._ciphers.get(ciphertext[:ID_BYTES])
        try:
            return cipher.decrypt(ciphertext[ID_BYTES:], [location.encode()]) if cipher else None
        except InvalidTag:
            return None

    def encrypt(self, location: str, plaintext: bytes) -> str:
        """Encrypt a value with the preferred state key, and return it in base64."""
        id_, cipher = next(iter(self._ciphers.items()))
        return b64encode(id_ + cipher.encrypt(plaintext, [location.encode()])).decode()

    def decrypt_text(self, text: str) -> str | None:
        """Return the plaintext of a spec's encrypted text, or None if its key is lost."""
        owner, _, ciphertext = text.removeprefix(TEXT_MARK).partition(":")
        plaintext = self.decrypt(STACKS + owner, ciphertext)
        return None if plaintext is None else plaintext.decode()

    def remember_text(self, text: str) -> None:
        """Note an encrypted text. A deploy gives equal texts of a stack one ciphertext, even after a key rotation."""
        plaintext = self.decrypt_text(text)
        if plaintext is not None:
            owner = text.removeprefix(TEXT_MARK).partition(":")[0]
            self._known_texts[owner, plaintext] = text

    def encrypt_text(self, owner: str, text: str) -> str:
        """Encrypt a spec's sensitive text for a stack or a network share, unless it is encrypted already."""
        if is_encrypted_text(text):
            return text
        known_text = self._known_texts.get((owner, text))
        return known_text or f"{TEXT_MARK}{owner}:{self.encrypt(STACKS + owner, text.encode())}"
