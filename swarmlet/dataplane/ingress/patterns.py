"""Redirects and path rewrites by regular expression, like Traefik's `redirectRegex` and `replacePathRegex`.

A pattern that cannot be evaluated stops the request, because a redirect may be all that protects a path.
Patterns decide about a path without its needless escapes. The result keeps them only if that changes nothing else.
"""

import re
import time
from functools import lru_cache

from swarmlet._util.linear_regex import Substitution
from swarmlet.dataplane.ingress.cpu_budget import CpuBudget
from swarmlet.dataplane.ingress.forwarding import ClientInfo
from swarmlet.dataplane.ingress.heads import RequestHead
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.ingress.targets import (
    canonicalize_path,
    check_derived_path,
    decode_unreserved,
    list_partial_readings,
    list_path_readings,
)

FREE_CPU_S = 0.0001
"""Cheaper matches are not charged, so that ordinary patterns never exhaust the budget under load."""
REDIRECTED_BY_ORIGINAL = "the original of this copy redirects this URL"
URL_HOST = re.compile(rb"https?://([A-Za-z0-9._-]+)")

_compile = lru_cache(maxsize=256)(Substitution)
"""Rules share this cache instead of keeping their patterns, which bounds the memory."""


def redirect_by_pattern(rule: Rule, request: RequestHead, client: ClientInfo, budget: CpuBudget) -> None:
    """Raise `IngressGeneratedResponse` for the rule's first redirect that changes the request's URL.

    If the rule belongs to a copy of a stack, `original_hosts` are the original stack's host names. The copy denies a
    request that would be redirected under those names, and never redirects a client to them. A redirect that guards
    a path of the original thus guards it in the copy too.
    """
    if redirect := _find_redirect(rule, _list_urls(request, client, request.host), budget):
        location, is_permanent = redirect
        if _parse_url_host(location) in rule.original_hosts:
            raise IngressGeneratedResponse(403, REDIRECTED_BY_ORIGINAL)
        # 307 and 308 preserve the method and body.
        temporary_status, permanent_status = (302, 301) if request.method == b"GET" else (307, 308)
        status = permanent_status if is_permanent else temporary_status
        raise IngressGeneratedResponse(status, "moved", (b"Location", location))

    for host in rule.original_hosts:
        if _find_redirect(rule, _list_urls(request, client, host.encode()), budget):
            raise IngressGeneratedResponse(403, REDIRECTED_BY_ORIGINAL)


def rewrite_path(rule: Rule, path: bytes, budget: CpuBudget) -> bytes:
    """Return the path after the rule's rewrites. Raises `IngressGeneratedResponse`."""
    decoded_path = decode_unreserved(path)
    result = _apply_rewrites(rule, decoded_path, budget)
    if decoded_path == path:
        return result
    return _prefer_spelling(_apply_rewrites(rule, path, budget), result)


def _prefer_spelling(as_sent: bytes | None, result: bytes) -> bytes:
    """Return the result for the client's spelling if it differs from `result` only in needless escapes."""
    if as_sent is not None and decode_unreserved(as_sent) == decode_unreserved(result):
        return as_sent
    return result


def _apply_rewrites(rule: Rule, path: bytes, budget: CpuBudget) -> bytes:
    for pattern, replacement in rule.rewrites:
        # Servers decode and normalize paths differently. The first interpretation that matches is rewritten.
        for reading in list_path_readings(path):
            if (rewritten := _substitute(pattern, replacement, reading, budget)) is not None:
                path = check_derived_path(rewritten.replace(b"?", b"%3F").replace(b"#", b"%23"))
                break
    return path


def _list_urls(request: RequestHead, client: ClientInfo, host: bytes) -> list[bytes]:
    """Return a request's URL under a host name as it was sent, then without needless escapes, then in other forms."""
    scheme = b"https://" if client.is_secure else b"http://"
    authority = request.authority if host == request.host else host + request.authority[len(request.host) :]
    decoded_path = decode_unreserved(request.path)
    urls = [scheme + authority + path + request.query for path in (request.path, decoded_path)]
    # The canonical forms keep `/./admin` or `HOST.:80` from evading a pattern.
    canonical_query = decode_unreserved(request.query)
    for reading in (canonicalize_path(decoded_path), *list_partial_readings(decoded_path)):
        urls.append(scheme + host + reading + canonical_query)
    return urls


def _find_redirect(rule: Rule, urls: list[bytes], budget: CpuBudget) -> tuple[bytes, bool] | None:
    """Return the location of the first redirect that changes a URL, and whether it is permanent."""
    as_sent, decoded, *other_forms = urls
    for pattern, replacement, is_permanent in rule.regex_redirects:
        for url in dict.fromkeys((decoded, *other_forms, as_sent)):
            location = _substitute(pattern, replacement, url, budget)
            if location is None:
                continue
            # A pattern that maps the URL to itself would cause a redirect loop, so the next pattern is tried.
            if location in (url, decoded, as_sent):
                break
            if as_sent not in (url, decoded):
                location = _prefer_spelling(_substitute(pattern, replacement, as_sent, budget), location)
            return location, is_permanent
    return None


def _parse_url_host(url: bytes) -> str:
    match = URL_HOST.match(url)
    return match[1].decode().lower() if match else ""


def _substitute(pattern: str, replacement: str, text: bytes, budget: CpuBudget) -> bytes | None:
    """Apply a regular expression replacement and charge its CPU time. Return None if the pattern does not match."""
    now = time.monotonic()
    started_s = time.thread_time()
    if budget.is_exhausted(now):
        raise IngressGeneratedResponse(503, "the patterns of this stack's routes use too much CPU time")
    try:
        substitution = _compile(pattern, replacement)
    except ValueError as error:
        raise IngressGeneratedResponse(500, "the route has an unusable pattern") from error
    try:
        return substitution.apply(text)
    except ValueError as error:
        raise IngressGeneratedResponse(414, str(error)) from error
    finally:
        # The first `FREE_CPU_S` of a match are free, so that ordinary patterns never exhaust the budget.
        used_s = time.thread_time() - started_s
        budget.charge(max(used_s - FREE_CPU_S, 0.0), now)
