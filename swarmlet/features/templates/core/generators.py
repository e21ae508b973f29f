"""Random values in the forms that the two formats promise.

Each generator is a function of a seed, which the caller derives from the operating system's randomness. None returns
fewer than `LENGTH_MIN` random characters or bytes, whatever a template asks for.
"""

import base64
import hashlib
import hmac
import json
import string
import uuid
from collections.abc import Mapping

from swarmlet.features.templates.core.catalogue import TemplateRefused

LENGTH_MIN = 16
LENGTH_MAX = 1_024
ALPHANUMERIC = string.ascii_letters + string.digits
LOWER_ALPHANUMERIC = string.ascii_lowercase + string.digits
HEXADECIMAL = "0123456789abcdef"
SYMBOLS = "-_.!*"
"""Symbols that need no escape in a URL or in a quoted string, where templates put passwords."""
PORTS = range(20_000, 30_000)


def generate_text(alphabet: str, length: int, seed: bytes) -> str:
    """Return random characters of an alphabet."""
    # With 64 bits for each character, the bias of the remainder is negligible.
    stream = hashlib.shake_256(seed).digest(8 * _limit(length))
    numbers = (int.from_bytes(stream[start : start + 8]) for start in range(0, len(stream), 8))
    return "".join(alphabet[number % len(alphabet)] for number in numbers)


def generate_with_symbols(length: int, seed: bytes) -> str:
    """Return a password with at least one character of each class."""
    classes = (string.ascii_uppercase, string.ascii_lowercase, string.digits, SYMBOLS)
    start = "".join(generate_text(alphabet, 1, seed + alphabet.encode())[0] for alphabet in classes)
    return start + generate_text(ALPHANUMERIC + SYMBOLS, length, seed)[len(start) :]


def generate_base64(size_bytes: int, seed: bytes) -> str:
    """Return random bytes in base64."""
    return base64.b64encode(hashlib.shake_256(seed).digest(_limit(size_bytes))).decode()


def generate_user(seed: bytes) -> str:
    """Return a user name. It has only lower-case letters, which SQL takes without quotes."""
    return generate_text(string.ascii_lowercase, LENGTH_MIN, seed)


def generate_uuid(seed: bytes) -> str:
    """Return a UUID of version 4."""
    return str(uuid.UUID(bytes=hashlib.shake_256(seed).digest(16), version=4))


def generate_port(seed: bytes) -> str:
    """Return the number of an unprivileged port."""
    return str(PORTS[int.from_bytes(hashlib.shake_256(seed).digest(8)) % len(PORTS)])


def sign_token(claims: Mapping[str, object], key: str) -> str:
    """Return a JSON Web Token that is signed with HS256 (RFC 7519)."""
    parts = [json.dumps(part, separators=(",", ":")).encode() for part in ({"alg": "HS256", "typ": "JWT"}, claims)]
    message = b".".join(map(_encode_for_url, parts))
    signature = hmac.digest(key.encode(), message, "sha256")
    return (message + b"." + _encode_for_url(signature)).decode()


def _encode_for_url(content: bytes) -> bytes:
    return base64.urlsafe_b64encode(content).rstrip(b"=")


def _limit(length: int) -> int:
    if length > LENGTH_MAX:
        raise TemplateRefused(f"it asks for a random value of length {length}, and the limit is {LENGTH_MAX}")
    return max(length, LENGTH_MIN)
