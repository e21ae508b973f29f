"""Who may ask where a rule names users (RFC 7617).

Rules:
- A hash is made to be slow: it is compared in a thread, one at a time, and what was right is remembered.
- Names that nobody has take as long as others, so that nobody finds out by time which there are.
"""

import asyncio
from base64 import b64decode
from collections import OrderedDict
from collections.abc import Mapping
from hashlib import blake2b

from swarmlet.network.ingress.heads import RequestHead
from swarmlet.network.ingress.replies import OwnReply

REMEMBERED_MAX = 1_000
WAITING_MAX = 50
"""Some seconds of a processor."""
PASSWORD_BYTES_MAX = 72
"""What bcrypt reads."""


class Passwords:
    def __init__(self, users: Mapping[str, str], realm: str) -> None:
        """`users`: hashes by names."""
        self._users = users
        self._asks = b"WWW-Authenticate", b'Basic realm="%b", charset="UTF-8"' % realm.replace('"', "").encode()
        self._right: OrderedDict[bytes, None] = OrderedDict()
        """Digests of fields that were."""
        self._one_at_a_time, self._waiting = asyncio.Lock(), 0

    async def check(self, request: RequestHead) -> None:
        """Raises `OwnReply`."""
        said = request.get(b"authorization")
        known = blake2b(said, digest_size=16).digest()
        if known in self._right:
            self._right.move_to_end(known)
        elif said and await self._is_right(said):
            self._right[known] = None
            if len(self._right) > REMEMBERED_MAX:
                self._right.popitem(last=False)
        else:
            raise OwnReply(401, "a name and its password are needed", self._asks)

    async def _is_right(self, said: bytes) -> bool:
        scheme, _, encoded = said.partition(b" ")
        try:
            name, colon, password = b64decode(encoded.strip(), validate=True).partition(b":")
        except ValueError:
            return False
        if scheme.lower() != b"basic" or not colon:
            return False
        if self._waiting >= WAITING_MAX:
            raise OwnReply(503, "too many passwords have to be compared")
        self._waiting += 1
        try:
            async with self._one_at_a_time:
                return await asyncio.to_thread(_is_password, self._users, name.decode(errors="replace"), password)
        finally:
            self._waiting -= 1


def _is_password(users: Mapping[str, str], name: str, password: bytes) -> bool:
    import bcrypt

    hashed = users.get(name, next(iter(users.values())))
    try:
        is_right = bcrypt.checkpw(password[:PASSWORD_BYTES_MAX], hashed.encode())
    except ValueError:  # no hash, or a password with a zero byte
        return False
    return is_right and name in users
