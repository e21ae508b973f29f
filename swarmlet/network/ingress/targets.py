"""What a request asks for: the host, the path, and which path that is to rules. Pure.

Rules:
- A request-target is a path, a whole URI, or `*` (RFC 9112, 3.2). The host of a URI counts, not the field's (3.2.2).
- Services read paths in their own ways: some decode `%2F`, some take `/a;b` for `/a`. Rules are looked up for the path
  that the most eager one of them would end up at (`judged`). What is passed on is what the client wrote.
- Some follow `..`, and others take `/admin/..` for something below `/admin`. Clients follow it themselves, so whoever
  sends it wants one rule to be asked and another one's service to answer: it is refused.
"""

import re
from functools import lru_cache
from urllib.parse import quote_from_bytes, unquote_to_bytes

from swarmlet.network.ingress.replies import OwnReply

AUTHORITY = re.compile(rb"([A-Za-z0-9._-]{1,255}|\[[0-9A-Fa-f:.]{2,45}\])(?::([0-9]{0,5}))?")
URI = re.compile(rb"(?i:https?)://([^/?]*)(.*)", re.DOTALL)
BAD_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})|%00")
UNQUOTED = "/:@!$&'()*+,;="
"""RFC 3986, 3.3."""
ODD = re.compile(rb"[%;\\]|//|/\.")
"""In a path that could be read in several ways."""
SLASH = re.compile(rb"[/\\]")
"""Browsers' rules for URLs, which many services follow, know both (https://url.spec.whatwg.org)."""
NOT_PASSED_ON = re.compile(rb"[^!-~]|#")
"""A fragment is the client's own; the rest can't be in a URI."""


@lru_cache(maxsize=4096)
def host_of(authority: bytes) -> bytes:
    """In lower case, without its port and the dot of the root. Raises `OwnReply`."""
    found = AUTHORITY.fullmatch(authority)
    if found is None:
        raise OwnReply(400, "this is no host")
    return found[1].lower().rstrip(b".")


def read_target(method: bytes, target: bytes, host: bytes) -> tuple[bytes, bytes, bytes]:
    """Authority, path and query. `host`: what that field says. Raises `OwnReply`."""
    if target[:1] != b"/":
        if target == b"*" and method == b"OPTIONS":
            return host, target, b""
        found = URI.fullmatch(target)
        if found is None:
            raise OwnReply(400, "this is no path")
        host, target = found[1], found[2]
        if target[:1] != b"/":
            target = b"/" + target
    if NOT_PASSED_ON.search(target):
        raise OwnReply(400, "this is no path")
    path, mark, query = target.partition(b"?")
    return host, _rooted(path), mark + query


def _rooted(path: bytes) -> bytes:
    """With one slash at its beginning: after two of them, many services take what follows for a host."""
    return b"/" + path.lstrip(b"/\\") if path[1:2] in (b"/", b"\\") else path


def judged(path: bytes) -> bytes:
    """The path that rules are about. Raises `OwnReply`."""
    if ODD.search(path) is None:
        return path
    if BAD_ESCAPE.search(path):
        raise OwnReply(400, "the path has a % that nothing follows")
    names = [each.partition(b";")[0] for each in SLASH.split(unquote_to_bytes(path))]
    if b".." in names:
        raise OwnReply(400, "the path has a .. that services would read in different ways")
    segments = [each for each in names if each not in (b"", b".")]
    is_directory = names[-1] in (b"", b".")
    return b"/" + b"/".join(segments) + (b"/" if is_directory and segments else b"")


def below(path: bytes, prefix: bytes) -> bytes:
    """What is left of a path that a prefix was found for; a slash at least."""
    rest = path[len(prefix) :]
    if not path.startswith(prefix) or rest[:1] not in (b"", b"/"):  # the client wrote the prefix in another way
        rest = quote_from_bytes(judged(path)[len(unquote_to_bytes(prefix)) :], safe=UNQUOTED).encode()
    return _rooted(rest) or b"/"
