"""Envelope encryption of secret values, so that voters can store and deliver them without seeing the plaintext.

The CLI encrypts a value with a fresh key and wraps that key for the voters (HPKE, RFC 9180). A voter encrypts the key
with the data key and delivers it to the nodes whose tasks mount the value. Only those nodes decrypt it.

A deploy must detect whether a value has changed. A fingerprint is therefore encrypted together with the key, so it is
visible only to parties that could read the value.
"""

import hmac
import secrets
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from typing import Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmlet.cluster.pki.node_key import HPKE_SUITE
from swarmlet.errors import SwarmletError

KEY_BYTES = 32
NONCE_BYTES = 12
TAG_BYTES = 16
FINGERPRINT_BYTES = 32


class BadEnvelope(SwarmletError):
    """An encrypted secret is corrupt or was encrypted for another key or secret."""


@dataclass(frozen=True, slots=True)
class SecretEnvelope:
    """An encrypted secret value together with its key and fingerprint."""

    text: str = field(repr=False)
    """The encrypted value, in base64."""
    value_key: bytes = field(repr=False)
    """The AES key of the value (`KEY_BYTES`), followed by the fingerprint of the plaintext."""

    @classmethod
    def encrypt(cls, value: bytes) -> Self:
        """Encrypt a value with a new random key."""
        key = secrets.token_bytes(KEY_BYTES)
        return cls(aes_gcm_encrypt(key, value), key + compute_fingerprint(value))

    @classmethod
    def from_wrapped_key(cls, text: str, wrapped: str, private_key: X25519PrivateKey, secret: str) -> Self:
        """Build an envelope from a ciphertext and a key wrapped by `wrap_key_for`. Raises `BadEnvelope`."""
        try:
            value_key = HPKE_SUITE.decrypt(b64decode(wrapped), private_key, _hpke_context(secret))
            size_bytes = len(b64decode(text, validate=True))
        except (InvalidTag, ValueError):
            raise BadEnvelope(f"the value of {secret} is damaged, or was encrypted for another object") from None
        if len(value_key) != KEY_BYTES + FINGERPRINT_BYTES or size_bytes < NONCE_BYTES + TAG_BYTES:
            raise BadEnvelope(f"the value of {secret} is truncated")
        return cls(text, value_key)

    @property
    def size_bytes(self) -> int:
        """The size of the plaintext."""
        return count_plaintext_bytes(self.text)

    @property
    def fingerprint(self) -> str:
        """The fingerprint of the plaintext, in hexadecimal. It lets a guess be checked, so it is a secret too."""
        return self.value_key[KEY_BYTES:].hex()

    def has_same_plaintext(self, other: "SecretEnvelope") -> bool:
        """Return whether two envelopes contain the same plaintext, by comparing fingerprints."""
        # `value_key` is the AES key, followed by the fingerprint.
        return hmac.compare_digest(self.value_key[KEY_BYTES:], other.value_key[KEY_BYTES:])

    def wrap_key_for(self, public: str, secret: str) -> str:
        """Wrap the value key for an X25519 public key, bound to a secret ID. Raises `BadEnvelope`."""
        try:
            recipient = X25519PublicKey.from_public_bytes(b64decode(public))
            return b64encode(HPKE_SUITE.encrypt(self.value_key, recipient, _hpke_context(secret))).decode()
        except ValueError:
            raise BadEnvelope("not a valid public key: use the 32 bytes of an X25519 key in base64") from None

    def decrypt(self) -> bytes:
        """Decrypt the value. Raises `BadEnvelope`."""
        try:
            return aes_gcm_decrypt(self.value_key[:KEY_BYTES], self.text)
        except (InvalidTag, ValueError):
            raise BadEnvelope("its key does not decrypt its value") from None


def compute_fingerprint(value: bytes) -> bytes:
    """Return the fingerprint that the envelope of a value has."""
    return hmac.digest(b"swarmlet fingerprint", value, "sha256")


def encode_public_key(private: X25519PrivateKey) -> str:
    """Return the public key of an X25519 private key, in base64."""
    return b64encode(private.public_key().public_bytes_raw()).decode()


def aes_gcm_encrypt(key: bytes, plaintext: bytes) -> str:
    """Encrypt with AES-GCM and a random nonce, and return nonce and ciphertext in base64."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    return b64encode(nonce + AESGCM(key).encrypt(nonce, plaintext, None)).decode()


def aes_gcm_decrypt(key: bytes, text: str) -> bytes:
    """Decrypt the output of `aes_gcm_encrypt`."""
    ciphertext = b64decode(text)
    return AESGCM(key).decrypt(ciphertext[:NONCE_BYTES], ciphertext[NONCE_BYTES:], None)


def _hpke_context(secret: str) -> bytes:
    """Return the HPKE `info` value that binds a wrapped key to one secret, so that it cannot be used for another."""
    return f"swarmlet value key\0{secret}".encode()


def count_plaintext_bytes(text: str) -> int:
    """Return the size of the value in an envelope's `text`, without decrypting it."""
    return len(b64decode(text)) - NONCE_BYTES - TAG_BYTES
