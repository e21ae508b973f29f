"""The keys that a cluster accepts at one moment: the first one seals and signs, all of them are accepted.

Rules:
- A key is 32 random bytes, written as base64, in a file that nobody but its owner can read. It is never used for
  anything itself: each use derives its own key from it (HKDF-SHA256, RFC 5869, with the purpose as `info`), so that one
  use can't weaken another. Its id is derived too: it names the key to people and reveals nothing of it.
- A ring is a value. Each change makes one with a higher version; of two rings the higher version is the later one
  (of two with the same version, that were made at the same time, the one whose key ids compare higher).
- A new key comes to the end of the ring, is made primary when every node has it, and the old one is removed when
  every node seals with the new one. Each step is safe with nodes that have not taken it yet.
- Its file has a line for each key, the primary first; a file with a key alone is a ring of version 0. It is replaced
  as a whole (mode 0600), so that after a crash there is the old ring or the new one.

Decision record 0037.
"""

import base64
import binascii
import hmac
import os
import secrets
import stat
from pathlib import Path
from typing import Annotated

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta, MsgspecError, Struct
from msgspec.msgpack import Decoder, encode

from swarmlet._util.atomic_file import write_atomically
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import KeyId

KEY_SIZE_BYTES = 32
KEY_ID_SIZE_BYTES = 6
KEY_FILE_SIZE_BYTES_MAX = 1024
"""A longer file is certainly something else; it is not read into memory."""
TOKEN_LENGTH_MIN = 16
"""Of an API token: shorter ones can be guessed."""


class KeyFileError(SwarmletError):
    """A secret (the cluster key, a token) could not be taken from its file."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path}: {problem}")


class KeyMalformed(SwarmletError):
    """The text is not the base64 of a cluster key."""


class ClusterKey:
    """The secret, wrapped so that it never shows in a log, a traceback or a `repr`."""

    __slots__ = ("_secret", "id")

    def __init__(self, secret: bytes) -> None:
        if len(secret) != KEY_SIZE_BYTES:
            raise KeyMalformed(f"a cluster key has {KEY_SIZE_BYTES} bytes, this one has {len(secret)}")
        self._secret = secret
        self.id = KeyId(self.derive("key-id")[:KEY_ID_SIZE_BYTES].hex())

    @classmethod
    def parse(cls, text: str) -> "ClusterKey":
        try:
            secret = base64.b64decode(text.strip(), validate=True)
        except (binascii.Error, ValueError) as error:
            raise KeyMalformed("not base64: make a cluster key with `swarmlet keygen`") from error
        return cls(secret)

    def derive(self, purpose: str) -> bytes:
        """A key of 32 bytes for one purpose; the same on every node."""
        info = b"swarmlet/1/" + purpose.encode()
        return HKDF(algorithm=hashes.SHA256(), length=KEY_SIZE_BYTES, salt=None, info=info).derive(self._secret)

    def reveal(self) -> bytes:
        """The secret itself: for the key file and for other members, and for nothing else."""
        return self._secret

    def text(self) -> str:
        """As `reveal`, as it stands in a key file."""
        return base64.b64encode(self._secret).decode()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ClusterKey) and hmac.compare_digest(self._secret, other._secret)

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        return "ClusterKey(…)"


def generate_key() -> str:
    return base64.b64encode(secrets.token_bytes(KEY_SIZE_BYTES)).decode()


def load_token(path: Path) -> str:
    """The API token in a file of mode 0600 or stricter. Raises `KeyFileError`."""
    token = read_private(path).strip()
    if len(token) < TOKEN_LENGTH_MIN or not (token.isascii() and token.isprintable()) or " " in token:
        raise KeyFileError(path, f"a token is one word of at least {TOKEN_LENGTH_MIN} letters, digits and signs")
    return token


def read_private(path: Path) -> str:
    """The text of a small file of mode 0600 or stricter. Raises `KeyFileError` that names the file and what to do."""
    try:
        with path.open("rb") as file:
            # The mode is read from the opened file: what is checked is what is read.
            mode = os.fstat(file.fileno()).st_mode
            if not stat.S_ISREG(mode):
                raise KeyFileError(path, "is not a regular file")
            if mode & 0o077:
                raise KeyFileError(path, f"mode is {stat.S_IMODE(mode):04o}, others can use it: run `chmod 600 {path}`")
            content = file.read(KEY_FILE_SIZE_BYTES_MAX + 1)
    except OSError as error:
        raise KeyFileError(path, error.strerror or str(error)) from error
    if len(content) > KEY_FILE_SIZE_BYTES_MAX:
        raise KeyFileError(path, f"is longer than {KEY_FILE_SIZE_BYTES_MAX} bytes, so it is something else")
    return content.decode("ascii", errors="replace")


KEYS_MAX = 4
"""A foreign datagram is tried with each of them. A rotation needs two."""
VERSION_MAX = (1 << 63) - 1
_PACKED = Decoder(tuple[Annotated[int, Meta(ge=0, le=VERSION_MAX)], list[bytes]])
VERSION_PREFIX = "version "
HEADER = "# The cluster's keys: the first one seals, all are accepted. Changed by `swarmlet keyring`.\n"


class RingRefused(SwarmletError):
    """A change that the ring does not allow; it stays as it is."""


class UnknownKey(RingRefused):
    def __init__(self, key: str, known: tuple[KeyId, ...]) -> None:
        super().__init__(f"no key has the id '{key}': the ring has {', '.join(known)}")


class RingMalformed(SwarmletError):
    """What another node sent is no ring."""


class KeyRing(Struct, frozen=True):
    keys: tuple[ClusterKey, ...]
    version: int = 0

    def __post_init__(self) -> None:
        assert 1 <= len(self.keys) <= KEYS_MAX, "a ring has one key at least"

    @property
    def primary(self) -> ClusterKey:
        return self.keys[0]

    @property
    def ids(self) -> tuple[KeyId, ...]:
        return tuple(key.id for key in self.keys)

    def supersedes(self, other: "KeyRing") -> bool:
        return (self.version, self.ids) > (other.version, other.ids)

    # Changes

    def with_key(self, key: ClusterKey) -> "KeyRing":
        """Raises `RingRefused` when it is full."""
        if key in self.keys:
            return self
        if len(self.keys) >= KEYS_MAX:
            raise RingRefused(f"the ring has {KEYS_MAX} keys already: remove one that is no longer used")
        return KeyRing((*self.keys, key), self.version + 1)

    def with_primary(self, key_id: str) -> "KeyRing":
        chosen = self._find(key_id)
        if chosen == self.primary:
            return self
        return KeyRing((chosen, *(key for key in self.keys if key != chosen)), self.version + 1)

    def without(self, key_id: str) -> "KeyRing":
        chosen = self._find(key_id)
        if chosen == self.primary:
            raise RingRefused(f"key {key_id} is the one that seals: use another one first")
        return KeyRing(tuple(key for key in self.keys if key != chosen), self.version + 1)

    def _find(self, key_id: str) -> ClusterKey:
        for key in self.keys:
            if key.id == key_id:
                return key
        raise UnknownKey(key_id, self.ids)

    # As bytes for other members, as text for the file

    def pack(self) -> bytes:
        return encode((self.version, [key.reveal() for key in self.keys]))

    @classmethod
    def unpack(cls, packed: bytes) -> "KeyRing":
        """Raises `RingMalformed`."""
        try:
            version, secrets = _PACKED.decode(packed)
            return cls(_distinct([ClusterKey(secret) for secret in secrets]), version)
        except (MsgspecError, KeyMalformed) as error:
            # The cause may quote key material.
            raise RingMalformed(f"no ring: {type(error).__name__}") from None

    def text(self) -> str:
        return f"{HEADER}{VERSION_PREFIX}{self.version}\n" + "".join(f"{key.text()}\n" for key in self.keys)

    @classmethod
    def parse(cls, text: str) -> "KeyRing":
        """Raises `KeyMalformed`."""
        lines = [line.strip() for line in text.splitlines()]
        words = [line for line in lines if line and not line.startswith("#")]
        version = 0
        if words and words[0].startswith(VERSION_PREFIX):
            number = words.pop(0).removeprefix(VERSION_PREFIX).strip()
            if not (number.isascii() and number.isdigit() and int(number) <= VERSION_MAX):
                raise KeyMalformed(f"'{VERSION_PREFIX}{number[:20]}': a version is a number")
            version = int(number)
        return cls(_distinct([ClusterKey.parse(word) for word in words]), version)


def _distinct(keys: list[ClusterKey]) -> tuple[ClusterKey, ...]:
    if not 1 <= len(keys) <= KEYS_MAX:
        raise KeyMalformed(f"a ring has 1 to {KEYS_MAX} keys, this one has {len(keys)}")
    if len(set(keys)) < len(keys):
        raise KeyMalformed("a key is in it twice")
    return tuple(keys)


def load_ring(path: Path) -> KeyRing:
    """The ring in a file of mode 0600 or stricter. Raises `KeyFileError` that names the file and what to do."""
    try:
        return KeyRing.parse(read_private(path))
    except KeyMalformed as error:
        raise KeyFileError(path, str(error)) from error


def save_ring(path: Path, ring: KeyRing) -> None:
    """Replace the file's ring, durably. Raises `KeyFileError`; then the old one is still there.

    Agents of one host may share a file (and then its writing): each wants the same content.
    """
    try:
        # A link stays a link: what it leads to is replaced.
        write_atomically(path.resolve(), ring.text().encode())
    except OSError as error:
        if not _holds(path, ring):
            raise KeyFileError(path, f"can't be replaced: {error.strerror or error}") from error


def _holds(path: Path, ring: KeyRing) -> bool:
    try:
        return load_ring(path) == ring
    except KeyFileError:
        return False


def load_or_make_ring(path: Path) -> KeyRing:
    """The ring in a file, made there first where there is none: for a node that is not reachable from a network."""
    if not path.exists():
        save_ring(path, KeyRing((ClusterKey.parse(generate_key()),)))
    return load_ring(path)
