"""Parsing of request targets, and path normalization for rule matching. No I/O.

- A request target is a path, an absolute URI or `*` (RFC 9112, 3.2). A URI's host overrides the Host header (3.2.2).
- Services interpret paths differently: some decode `%2F`, and some treat `/a;b` as `/a`. Rules are matched against the
  most aggressive normalization (`normalize_path`), but the client's path is forwarded, because it may be signed.
- Needless escapes, as in `/%61dmin`, mean nothing (RFC 3986, 6.2.2.2), but some services route without decoding them.
  They are therefore decoded if a rule would treat the two spellings differently.
- Some services resolve `..`, while others treat `/admin/..` as being under `/admin`. Regular clients resolve it
  themselves, so it indicates an attack and is rejected. Within a segment, as in `/a%2F..%2Fb`, it may be data. It is
  then rejected only if a rule depends on the path.
"""

import re
from functools import lru_cache
from urllib.parse import quote_from_bytes, unquote_to_bytes

from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse

AUTHORITY = re.compile(rb"([A-Za-z0-9._-]{1,255}|\[[0-9A-Fa-f:.]{2,45}\])(?::([0-9]{0,5}))?")
DOMAIN_NAME = re.compile(rb"(?=.{1,253}$)([\w-]{1,63}\.)*[a-z][\w-]{0,62}")
"""The last label must start with a letter, which excludes IP addresses."""
URI = re.compile(rb"(?i:https?)://([^/?]*)(.*)", re.DOTALL)
BAD_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})|%00")
"""Matches a `%` without two hex digits, and an encoded NUL."""
UNQUOTED = "/:@!$&'()*+,;="
"""The characters that a path may contain without percent-encoding, besides unreserved ones (RFC 3986, 3.3)."""
AMBIGUOUS_PATH = re.compile(rb"[%;\\]|//|/\.")
"""Matches paths that services could interpret in different ways."""
SLASH = re.compile(rb"[/\\]")
"""Browsers and many services accept both separators (https://url.spec.whatwg.org)."""
ESCAPED_UNRESERVED = re.compile(rb"(?i)%(2[DE]|3[0-9]|[46][1-9A-F]|[57][0-9A]|5F|7E)")
"""Matches the percent-encoding of a letter, a digit or one of `-._~`, which never need it."""
ESCAPED_SLASH = re.compile(rb"(?i)%2F")
PARENT_SEGMENT = re.compile(rb"(?i)/(\.|%2E){2}(/|$)")
"""Matches a segment that is `..` for every service that resolves paths."""
NORMALIZATIONS = (
    (re.compile(rb";[^/]*"), b""),  # parameters, which Tomcat drops before it decodes
    (ESCAPED_SLASH, b"/"),
    (re.compile(rb"\\"), b"/"),
    (re.compile(rb"(?i)%5C"), b"/"),
    (re.compile(rb"(?i)(;|%3B)[^/]*"), b""),  # parameters, after decoding
    (re.compile(rb"/\.(?=/)|(?<=/)\.$"), b""),
    (re.compile(rb"//+"), b"/"),
)
"""The patterns and replacements of the steps of `normalize_path`. Each service applies some of them."""
READINGS_MAX = 16
READINGS_BYTES_MAX = 64 << 10
"""The size of all readings of a path together, which bounds the CPU time for a long path."""
NON_ASCII = re.compile(rb"[\x80-\xff]")
INVALID_IN_TARGET = re.compile(rb"[^!-~]|#")
"""Fragments, which clients must not send, and characters that are invalid in a URI."""
AMBIGUOUS_PARENT = "the path has an ambiguous .. segment"


@lru_cache(maxsize=4096)
def parse_host(authority: bytes) -> bytes:
    """Extract the lowercase host from an authority, without port or trailing dot. Raises `IngressGeneratedResponse`."""
    match = AUTHORITY.fullmatch(authority)
    if match is None:
        raise IngressGeneratedResponse(400, "invalid host")
    return match[1].lower().rstrip(b".")


def derive_server_name(authority: bytes) -> bytes:
    """Return the TLS server name for an authority. It is empty unless the host is a domain name (RFC 6066, 3)."""
    name = authority.partition(b":")[0].lower().rstrip(b".")
    return name if DOMAIN_NAME.fullmatch(name) else b""


def parse_request_target(method: bytes, target: bytes, host: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a request target into authority, path and query. `host` is the Host header.

    Raises `IngressGeneratedResponse`.
    """
    # A target that is not a path must be `*` or an absolute URI, whose host replaces the Host header.
    if target[:1] != b"/":
        if target == b"*" and method == b"OPTIONS":
            return host, target, b""
        match = URI.fullmatch(target)
        if match is None:
            raise IngressGeneratedResponse(400, "invalid path")
        host = match[1]
        target = match[2]
        if target[:1] != b"/":
            target = b"/" + target
    # Bytes above ASCII are tolerated by encoding them. Other invalid characters are rejected.
    if INVALID_IN_TARGET.search(target):
        target = encode_non_ascii(target)
        if INVALID_IN_TARGET.search(target):
            raise IngressGeneratedResponse(400, "invalid path")
    path, question_mark, query = target.partition(b"?")
    return host, _collapse_leading_slashes(path), question_mark + query


def encode_non_ascii(target: bytes) -> bytes:
    """Percent-encode the bytes above ASCII, which curl sends unencoded."""
    return NON_ASCII.sub(lambda match: b"%%%02X" % ord(match[0]), target)


def _collapse_leading_slashes(path: bytes) -> bytes:
    """Collapse leading slashes, because many services read `//name` as a host."""
    return b"/" + path.lstrip(b"/\\") if path[1:2] in (b"/", b"\\") else path


def check_path(path: bytes) -> None:
    """Raise `IngressGeneratedResponse` for a path that no route forwards: one with `..` or an invalid escape."""
    if BAD_ESCAPE.search(path):
        raise IngressGeneratedResponse(400, "the path has invalid percent-encoding")
    if PARENT_SEGMENT.search(path):
        raise IngressGeneratedResponse(400, AMBIGUOUS_PARENT)


def normalize_path(path: bytes) -> bytes:
    """Normalize a path for rule matching. Raises `IngressGeneratedResponse` for any `..` and for invalid escapes."""
    if AMBIGUOUS_PATH.search(path) is None:
        return path
    check_path(path)
    # Decode the escapes, split at both kinds of slash, and drop path parameters such as `;x`.
    raw_segments = [part.partition(b";")[0] for part in SLASH.split(unquote_to_bytes(path))]
    if b".." in raw_segments:
        raise IngressGeneratedResponse(400, AMBIGUOUS_PARENT)
    segments = [name for name in raw_segments if name not in (b"", b".")]
    is_directory = raw_segments[-1] in (b"", b".")
    return b"/" + b"/".join(segments) + (b"/" if is_directory and segments else b"")


def canonicalize_path(path: bytes) -> bytes:
    """Return a path's normalized form with percent-encoding. Raises `IngressGeneratedResponse`."""
    return quote_from_bytes(normalize_path(path), safe=UNQUOTED).encode()


def list_partial_readings(path: bytes) -> list[bytes]:
    """Return a path, and its results for each combination of `NORMALIZATIONS`. Raises `IngressGeneratedResponse`.

    A service that merges slashes but keeps parameters reads `/./admin/;x/public` neither literally nor in full.
    """
    readings = [path]
    if AMBIGUOUS_PATH.search(path) is None:
        return readings
    for pattern, replacement in NORMALIZATIONS:
        results = [pattern.sub(replacement, reading) for reading in readings]
        readings = list(dict.fromkeys(readings + results))
        if len(readings) > READINGS_MAX or len(readings) * len(path) > READINGS_BYTES_MAX:
            raise IngressGeneratedResponse(400, "the path can be read in too many ways")
    return readings


def list_path_readings(path: bytes) -> list[bytes]:
    """Return a path, its canonical form and its partial readings. Raises `IngressGeneratedResponse`.

    A check that looks only at the first can be evaded with `/./admin` or `/admin;x`.
    """
    return list(dict.fromkeys((path, canonicalize_path(path), *list_partial_readings(path))))


def decode_unreserved(text: bytes) -> bytes:
    """Decode the escapes of letters, digits and `-._~` in a path or query."""
    return ESCAPED_UNRESERVED.sub(lambda escape: unquote_to_bytes(escape[0]), text)


def decode_path(path: bytes) -> bytes:
    """Return the most literal reading of a path, in which only `/` separates segments."""
    return unquote_to_bytes(ESCAPED_SLASH.sub(b"%252F", path))


def protect_needless_escapes(path: bytes) -> bytes:
    """Encode the `%` of needless escapes, so that `decode_path` leaves them as a service that does not decode does."""
    return ESCAPED_UNRESERVED.sub(rb"%25\1", path)


def strip_path_prefix(path: bytes, prefix: bytes) -> bytes:
    """Strip a matched prefix from a path, leaving at least a slash. Raises `IngressGeneratedResponse`."""
    rest = path[len(prefix) :]
    starts_with_prefix_segments = path.startswith(prefix) and rest[:1] in (b"", b"/")
    if not starts_with_prefix_segments:
        # The client has encoded the prefix differently, or the prefix ends within a segment.
        decoded_rest = normalize_path(path)[len(unquote_to_bytes(prefix)) :]
        rest = quote_from_bytes(decoded_rest, safe=UNQUOTED).encode()
    return check_derived_path(rest)


def check_derived_path(path: bytes) -> bytes:
    """Make an edited path absolute. Raises `IngressGeneratedResponse` if the edit has produced a `..` segment."""
    path = _collapse_leading_slashes(path if path[:1] == b"/" else b"/" + path)
    normalize_path(path)  # called only for its validation
    return path
