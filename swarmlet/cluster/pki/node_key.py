"""A node's private keys for signing and key unwrapping. They never leave its data directory.

Every use is labeled with a purpose for domain separation. Signatures are ECDSA P-256 with SHA-256; wrapping is HPKE
(RFC 9180, base mode) with X25519 and AES-256-GCM.
"""

import hmac
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Self

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hashes, hpke
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import write_atomically
from swarmlet.errors import SwarmletError
from swarmlet.model.identity import PublicKeys

NODE_KEY_FILE = "node.key"
KEY_BYTES = 32
CURVE = ec.SECP256R1()
SIGNATURE = ec.ECDSA(hashes.SHA256())
HPKE_SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


class BadNodeKey(SwarmletError):
    """The node key file is unreadable, corrupt or accessible to other users."""


class KeyUnwrapError(SwarmletError):
    """Wrapped data was encrypted for another key or purpose, or was modified."""


class NodeKey:
    """A node's signing and wrapping keys, and the keys derived from them."""

    def __init__(self, signing: ec.EllipticCurvePrivateKey, wrapping: X25519PrivateKey) -> None:
        self.signing = signing
        self.wrapping = wrapping
        # Derive the data plane's TLS key from the wrapping key, so that it need not be stored. The modulo maps the seed
        # to a valid private scalar, from 1 to the group order - 1.
        seed = hmac.digest(wrapping.private_bytes_raw(), _label("relays"), "sha512")
        self.relay = ec.derive_private_key(int.from_bytes(seed) % (CURVE.group_order - 1) + 1, CURVE)
        """The TLS key with which the data plane authenticates its relay connections (FIPS 186-5, A.2.1)."""
        self.public_relay = _encode_public_point(self.relay)
        self.public = PublicKeys(
            signing=_encode_public_point(signing),
            wrapping=b64encode(wrapping.public_key().public_bytes_raw()).decode(),
        )

    @classmethod
    def generate(cls) -> Self:
        """Generate new random keys."""
        return cls(ec.generate_private_key(CURVE), X25519PrivateKey.generate())

    @classmethod
    def load_or_create(cls, data_dir: Path) -> Self:
        """Load the keys from a data directory, generating them if they are missing. Raises `BadNodeKey`."""
        path = data_dir / NODE_KEY_FILE
        try:
            if not strict_paths.exists(path):
                write_atomically(path, cls.generate()._encoded())
            if path.stat().st_mode & 0o077:
                raise BadNodeKey(f"{path} is accessible to other users: chmod 600 {path}")
            raw = b64decode(path.read_bytes())
            signing = ec.derive_private_key(int.from_bytes(raw[:KEY_BYTES]), CURVE)
            return cls(signing, X25519PrivateKey.from_private_bytes(raw[KEY_BYTES:]))
        except OSError as error:
            raise BadNodeKey(f"{path} can't be used: {error.strerror}") from error
        except ValueError as error:
            raise BadNodeKey(
                f"{path} is damaged. Put a copy of it back, or join the cluster as a new node. If this is its only "
                "voter, keep the data directory and restore a backup into another one."
            ) from error

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Sign a message for the given purpose."""
        return self.signing.sign(_label(purpose) + message, SIGNATURE)

    def unwrap(self, purpose: str, wrapped: bytes) -> bytes:
        """Decrypt data that was wrapped for this node and purpose. Raises `KeyUnwrapError`."""
        try:
            return HPKE_SUITE.decrypt(wrapped, self.wrapping, _label(purpose))
        except (InvalidTag, ValueError) as error:
            raise KeyUnwrapError(f"this node's key does not decrypt the {purpose}") from error

    def _encoded(self) -> bytes:
        """Return the content of the key file: the signing key followed by the wrapping key, in base64."""
        scalar = self.signing.private_numbers().private_value.to_bytes(KEY_BYTES)
        return b64encode(scalar + self.wrapping.private_bytes_raw()) + b"\n"


def parse_p256_public_key(point: str) -> ec.EllipticCurvePublicKey:
    """Parse a base64 P-256 point into a public key. Raises `ValueError`."""
    return ec.EllipticCurvePublicKey.from_encoded_point(CURVE, b64decode(point))


def is_signed_by(keys: PublicKeys, purpose: str, message: bytes, signature: bytes) -> bool:
    """Return whether a signature is valid for a node's keys, a purpose and a message."""
    try:
        parse_p256_public_key(keys.signing).verify(signature, _label(purpose) + message, SIGNATURE)
    except InvalidSignature:
        return False
    return True


def wrap_for_node(keys: PublicKeys, purpose: str, secret: bytes) -> bytes:
    """Encrypt a secret for a node's wrapping key. Raises `ValueError` if the key is malformed."""
    return HPKE_SUITE.encrypt(secret, X25519PublicKey.from_public_bytes(b64decode(keys.wrapping)), _label(purpose))


def _encode_public_point(key: ec.EllipticCurvePrivateKey) -> str:
    return b64encode(key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)).decode()


def _label(purpose: str) -> bytes:
    """Return the prefix that binds a signature or ciphertext to one purpose, so that it is invalid for all others."""
    return f"swarmlet {purpose}\0".encode()
