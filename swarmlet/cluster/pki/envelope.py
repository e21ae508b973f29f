"""The value of a secret, encrypted under a key of its own, so that voters store and deliver it without seeing it.

The command line encrypts a value and wraps its key for the voters (HPKE, RFC 9180). A voter seals that key under the
data key, and gives it to nodes whose tasks mount the value. Only those nodes decrypt.

A deploy has to know whether a value is the stored one. For that a fingerprint travels with the key and is sealed with
it: nobody sees the fingerprint who could not read the value. Decision record 0178.
"""

import hmac
import secrets
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from typing import Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmlet.cluster.pki.node_key import WRAPPING
from swarmlet.errors import SwarmletError

KEY_BYTES, NONCE_BYTES, TAG_BYTES, FINGERPRINT_BYTES = 32, 12, 16, 32


class BadEnvelope(SwarmletError):
    """It is damaged, or meant for another key or another secret."""


@dataclass(frozen=True, slots=True)
class Envelope:
    text: str = field(repr=False)
    """The encrypted value, in base64."""
    value_key: bytes = field(repr=False)
    """The key of the text, and after it the fingerprint."""

    @classmethod
    def of(cls, value: bytes) -> Self:
        key = secrets.token_bytes(KEY_BYTES)
        return cls(encrypted(key, value), key + hmac.digest(b"swarmlet fingerprint", value, "sha256"))

    @classmethod
    def unwrapped(cls, text: str, wrapped: str, private: X25519PrivateKey, secret: str) -> Self:
        """The inverse of `key_for`. Raises `BadEnvelope`."""
        try:
            value_key = WRAPPING.decrypt(b64decode(wrapped), private, _label(secret))
            size_bytes = len(b64decode(text, validate=True))
        except (InvalidTag, ValueError):
            raise BadEnvelope(f"the value of {secret} is damaged, or was sealed for something else") from None
        if len(value_key) != KEY_BYTES + FINGERPRINT_BYTES or size_bytes < NONCE_BYTES + TAG_BYTES:
            raise BadEnvelope(f"the value of {secret} is cut short")
        return cls(text, value_key)

    @property
    def size_bytes(self) -> int:
        return len(b64decode(self.text)) - NONCE_BYTES - TAG_BYTES

    def has_value_of(self, other: "Envelope") -> bool:
        return hmac.compare_digest(self.value_key[KEY_BYTES:], other.value_key[KEY_BYTES:])

    def key_for(self, public: str, secret: str) -> str:
        """For the owner of an X25519 key, and for the secret with this id alone. Raises `BadEnvelope`."""
        try:
            recipient = X25519PublicKey.from_public_bytes(b64decode(public))
            return b64encode(WRAPPING.encrypt(self.value_key, recipient, _label(secret))).decode()
        except ValueError:
            raise BadEnvelope("that is no public key: write the 32 bytes of an X25519 key in base64") from None

    def opened(self) -> bytes:
        """Raises `BadEnvelope`."""
        try:
            return decrypted(self.value_key[:KEY_BYTES], self.text)
        except (InvalidTag, ValueError):
            raise BadEnvelope("its key does not open its value") from None


def public_of(private: X25519PrivateKey) -> str:
    return b64encode(private.public_key().public_bytes_raw()).decode()


def encrypted(key: bytes, text: bytes) -> str:
    nonce = secrets.token_bytes(NONCE_BYTES)
    return b64encode(nonce + AESGCM(key).encrypt(nonce, text, None)).decode()


def decrypted(key: bytes, text: str) -> bytes:
    sealed = b64decode(text)
    return AESGCM(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None)


def _label(secret: str) -> bytes:
    return f"swarmlet value key\0{secret}".encode()
