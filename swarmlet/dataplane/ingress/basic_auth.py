"""HTTP Basic authentication for ingress rules that list users (RFC 7617).

- bcrypt is deliberately slow, so checks run in a thread, one at a time, and valid credentials are cached.
- Unknown user names take as long as known ones, which prevents user enumeration by timing.
"""

import asyncio
from base64 import b64decode
from collections import OrderedDict
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b

from swarmlet.dataplane.ingress.heads import RequestHead
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse

CACHE_SIZE_MAX = 1_000
WAITING_MAX = 50
"""Maximum number of queued password checks, a few seconds of CPU time."""
PASSWORD_BYTES_MAX = 72
"""bcrypt's input limit."""
_THREADS = ThreadPoolExecutor(4, "bcrypt")
"""Separate threads for bcrypt. In the event loop's default pool, password checks could delay firewall updates."""


class BasicAuth:
    """The Basic authentication checker of one ingress rule."""

    def __init__(self, users: Mapping[str, str], realm: str) -> None:
        """Create a checker. `users` maps user names to bcrypt hashes."""
        self._users = users
        self._challenge_header = (
            b"WWW-Authenticate",
            b'Basic realm="%b", charset="UTF-8"' % realm.replace('"', "").encode(),
        )
        self._verified: OrderedDict[bytes, None] = OrderedDict()
        """LRU cache of the digests of valid Authorization headers."""
        self._lock = asyncio.Lock()
        self._waiting = 0

    async def check(self, request: RequestHead) -> None:
        """Verify a request's credentials.

        Raises `IngressGeneratedResponse` if they are invalid or too many checks are queued.
        """
        authorization = request.get(b"authorization")
        digest = blake2b(authorization, digest_size=16).digest()
        if digest in self._verified:
            self._verified.move_to_end(digest)
        elif authorization and await self._verify_header(authorization):
            self._verified[digest] = None
            if len(self._verified) > CACHE_SIZE_MAX:
                self._verified.popitem(last=False)
        else:
            raise IngressGeneratedResponse(401, "a user name and password are required", self._challenge_header)

    async def _verify_header(self, authorization: bytes) -> bool:
        """Return whether an Authorization header has valid Basic credentials. Raises `IngressGeneratedResponse`."""
        scheme, _, encoded = authorization.partition(b" ")
        try:
            name, colon, password = b64decode(encoded.strip(), validate=True).partition(b":")
        except ValueError:
            return False
        if scheme.lower() != b"basic" or not colon:
            return False
        if self._waiting >= WAITING_MAX:
            raise IngressGeneratedResponse(503, "too many password checks are pending")
        self._waiting += 1
        try:
            async with self._lock:
                arguments = self._users, name.decode(errors="replace"), password
                return await asyncio.get_running_loop().run_in_executor(_THREADS, _verify_password, *arguments)
        finally:
            self._waiting -= 1


def _verify_password(users: Mapping[str, str], name: str, password: bytes) -> bool:
    """Check a user's password against its bcrypt hash. Blocks for as long as the hash takes."""
    import bcrypt

    # An unknown name is checked against another user's hash, so that timing does not reveal which names exist.
    hashed = users.get(name, next(iter(users.values())))
    try:
        matches = bcrypt.checkpw(password[:PASSWORD_BYTES_MAX], hashed.encode())
    except ValueError:  # invalid hash, or a password with a NUL byte
        return False
    return matches and name in users
