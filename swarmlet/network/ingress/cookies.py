"""The cookie that keeps a client with one task (`rules.Rule.is_sticky`). Pure. It tells the world no task's id."""

import re
from functools import lru_cache
from hashlib import blake2b

NAME = b"swarmlet-task"
FOUND = re.compile(rb"(?:^|[;,]) *" + NAME + rb"=([0-9a-f]{16})")


@lru_cache(maxsize=4096)
def token(task: str) -> bytes:
    return blake2b(task.encode(), digest_size=8).hexdigest().encode()


def tokens(cookies: bytes) -> list[bytes]:
    """Those of rules for longer paths come first (RFC 6265, 5.4)."""
    return FOUND.findall(cookies)


def set_cookie(task: str, path: str, *, is_secure: bool) -> bytes:
    value = b"%b=%b; Path=%b; HttpOnly; SameSite=Lax" % (NAME, token(task), path.encode())
    return value + b"; Secure" if is_secure else value
