"""Redirects and path rewrites by regular expression, like Traefik's `redirectRegex` and `replacePathRegex`.

A pattern that cannot be evaluated stops the request, because a redirect may be all that protects a path.
"""

import time
from functools import lru_cache

from swarmlet._util.linear_regex import Substitution
from swarmlet.dataplane.ingress.cpu_budget import CpuBudget
from swarmlet.dataplane.ingress.forwarding import ClientInfo
from swarmlet.dataplane.ingress.heads import RequestHead
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.ingress.targets import check_derived_path, decode_unreserved, list_path_readings

FREE_CPU_S = 0.0001
"""Cheaper matches are not charged, so that ordinary patterns never exhaust the budget under load."""

_compile = lru_cache(maxsize=256)(Substitution)
"""Rules share this cache instead of keeping their patterns, which bounds the memory."""


def redirect_by_pattern(rule: Rule, request: RequestHead, client: ClientInfo, budget: CpuBudget) -> None:
    """Raise `IngressGeneratedResponse` for the rule's first redirect that changes the request's URL."""
    urls = _list_urls(request, client, request.host, request.authority)
    for pattern, replacement, is_permanent in rule.regex_redirects:
        location = _find_redirect(pattern, replacement, urls, budget)
        if location is not None:
            statuses = (302, 301) if request.method == b"GET" else (307, 308)
            raise IngressGeneratedResponse(statuses[is_permanent], "moved", (b"Location", location))


def deny_by_pattern(rule: Rule, request: RequestHead, client: ClientInfo, budget: CpuBudget) -> None:
    """Raise `IngressGeneratedResponse` for a request to a copy of a stack that its original would redirect."""
    port = request.authority[len(request.host) :]
    for pattern, replacement, original_host in rule.denied_urls:
        host = original_host.encode()
        urls = _list_urls(request, client, host, host + port)
        if _find_redirect(pattern, replacement, urls, budget) is not None:
            raise IngressGeneratedResponse(403, "the stack that this is a copy of redirects this URL")


def rewrite_path(rule: Rule, path: bytes, budget: CpuBudget) -> bytes:
    """Return the path after the rule's rewrites. Raises `IngressGeneratedResponse`."""
    for pattern, replacement in rule.rewrites:
        for reading in list_path_readings(path):
            if (rewritten := _substitute(pattern, replacement, reading, budget)) is not None:
                path = check_derived_path(rewritten.replace(b"?", b"%3F").replace(b"#", b"%23"))
                break
    return path


def _list_urls(request: RequestHead, client: ClientInfo, host: bytes, authority: bytes) -> list[bytes]:
    """Return a request's URL as it was sent and, if that differs, in its canonical form."""
    scheme = b"https://" if client.is_secure else b"http://"
    # The canonical form keeps `/./admin` or `HOST.:80` from evading a pattern.
    canonical = host + list_path_readings(request.path)[-1] + decode_unreserved(request.query)
    return [scheme + rest for rest in dict.fromkeys((authority + request.path + request.query, canonical))]


def _find_redirect(pattern: str, replacement: str, urls: list[bytes], budget: CpuBudget) -> bytes | None:
    for url in urls:
        location = _substitute(pattern, replacement, url, budget)
        if location is not None:
            return None if location in (url, urls[0]) else location
    return None


def _substitute(pattern: str, replacement: str, text: bytes, budget: CpuBudget) -> bytes | None:
    now, started_s = time.monotonic(), time.thread_time()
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
        budget.charge(max(time.thread_time() - started_s - FREE_CPU_S, 0.0), now)
