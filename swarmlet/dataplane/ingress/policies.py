"""Ingress rule policies: IP allowlists, rate and size limits, redirects and header edits.

The caller supplies the current time.
"""

from collections.abc import Iterable
from ipaddress import ip_network

from swarmlet.dataplane.ingress.cpu_budget import CpuBudget
from swarmlet.dataplane.ingress.forwarding import ClientInfo, Networks, is_in_networks
from swarmlet.dataplane.ingress.heads import (
    FRAMING_HEADERS,
    HOP_BY_HOP_HEADERS,
    Fields,
    RequestHead,
    normalize_header_name,
)
from swarmlet.dataplane.ingress.patterns import redirect_by_pattern
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse, permanent_redirect
from swarmlet.dataplane.ingress.rules import RateLimit, Rule
from swarmlet.dataplane.ingress.targets import strip_path_prefix

CLIENTS_MAX = 65_536
"""Number of clients tracked by a rate limiter, which takes a few megabytes per rule."""
HTTPS_PORT = 443


class RequestPolicies:
    """The checks that one ingress rule applies before it forwards a request."""

    def __init__(self, rule: Rule, internal_networks: Networks, budget: CpuBudget) -> None:
        """Create the checks. `budget` limits the CPU time of the rule's regular expressions."""
        self._rule = rule
        self._internal_networks = internal_networks
        self._budget = budget
        self._allowed_networks = [ip_network(network, strict=False) for network in rule.allow_from]
        self._rate_limiter = RateLimiter(rule.rate) if rule.rate is not None else None

    def check_client(self, address: str) -> None:
        """Raise `IngressGeneratedResponse` unless the rule admits a client address."""
        if self._rule.denial:
            raise IngressGeneratedResponse(403, self._rule.denial)
        if self._allowed_networks and not is_in_networks(self._allowed_networks, address):
            raise IngressGeneratedResponse(403, "client address not allowed")
        if self._rule.is_internal and not is_in_networks(self._internal_networks, address):
            raise IngressGeneratedResponse(403, "client address not allowed")

    def enforce(self, client: ClientInfo, request: RequestHead, now: float) -> None:
        """Apply the address checks, rate limit, size limit and redirects.

        Raises `IngressGeneratedResponse` to stop the request.
        """
        rule = self._rule
        self.check_client(client.address)
        if rule.is_internal and client.is_behind_untrusted_proxy:
            raise IngressGeneratedResponse(403, "the route is internal, and no trusted proxy names the client")
        if rule.is_passthrough:
            raise IngressGeneratedResponse(421, "TLS passthrough needs this host as SNI")
        if (
            self._rate_limiter is not None
            and (wait_s := self._rate_limiter.acquire_or_get_delay_s(client.address, now)) > 0
        ):
            retry_after = b"%d" % (wait_s + 1)  # rounded up to whole seconds
            raise IngressGeneratedResponse(429, "too many requests", (b"Retry-After", retry_after))
        if 0 < rule.body_bytes_max < request.body_bytes:  # a limit of 0 means none
            raise body_too_large_reply(rule)
        if rule.regex_redirects:
            redirect_by_pattern(rule, request, client, self._budget)  # raises the redirect if a pattern applies
        if rule.redirect:
            remaining_path = b"" if rule.is_exact else strip_path_prefix(request.path, rule.path.rstrip("/").encode())
            raise permanent_redirect(rule.redirect.rstrip("/").encode() + remaining_path + request.query)


def body_too_large_reply(rule: Rule) -> IngressGeneratedResponse:
    """Build the 413 response for a body that exceeds a rule's limit."""
    return IngressGeneratedResponse(413, f"the request body exceeds {rule.body_bytes_max} bytes")


def redirect_to_https(request: RequestHead, port: int) -> IngressGeneratedResponse:
    """Build the redirect from a plain HTTP request to its HTTPS URL."""
    host = request.host if port == HTTPS_PORT else b"%b:%d" % (request.host, port)
    return permanent_redirect(b"https://" + host + request.path + request.query)


class RateLimiter:
    """Per-client token buckets, each stored as the time at which it is full again (GCRA)."""

    def __init__(self, rate: RateLimit) -> None:
        self._interval_s = 1 / rate.requests_per_s
        # A request is admitted while one token is left, that is, while at most `burst - 1` are missing.
        self._burst_tolerance_s = max(rate.burst - 1, 0) * self._interval_s
        self._full_at: dict[str, float] = {}

    def acquire_or_get_delay_s(self, client: str, now: float) -> float:
        """Take a token for a client. Returns 0 on success, or else the seconds until the next token."""
        client = _rate_limit_key(client)
        # Removing and reinserting the entry keeps the dict ordered by last use. An unknown client has a full bucket.
        full_at = max(self._full_at.pop(client, now), now)
        wait_s = full_at - now - self._burst_tolerance_s
        has_token = wait_s <= 1e-9  # tolerates rounding errors
        self._full_at[client] = full_at + self._interval_s if has_token else full_at
        if len(self._full_at) > CLIENTS_MAX:  # the least recently seen clients come first
            for oldest in list(self._full_at)[: CLIENTS_MAX // 2]:
                del self._full_at[oldest]
        return 0.0 if has_token else wait_s


def _rate_limit_key(address: str) -> str:
    """Return the rate limit key for an address. IPv6 clients are grouped by /64, since they control all of it."""
    if ":" not in address:
        return address
    return str(ip_network((address.partition("%")[0], 64), strict=False))


class HeaderEdits:
    """A set of headers to replace, or to remove if their new value is empty."""

    def __init__(self, desired: Iterable[tuple[str, str]]) -> None:
        """Prepare the edits, ignoring framing and hop-by-hop headers, which cannot be changed."""
        edits = {name.lower().encode("latin-1"): (name, value) for name, value in desired}
        for protected in HOP_BY_HOP_HEADERS | FRAMING_HEADERS:
            edits.pop(protected, None)
        _, host = edits.pop(b"host", ("", ""))
        self.host = host.encode("latin-1")
        """The replacement for a request's Host header."""
        self._names = {normalize_header_name(name) for name in edits}
        self._added = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in edits.values() if value]

    def __bool__(self) -> bool:
        return bool(self._names or self.host)

    def apply(self, fields: Fields) -> Fields:
        """Return the headers with the edits applied."""
        return self.remove_edited(fields) + self._added

    def remove_edited(self, fields: Fields) -> Fields:
        """Return the headers or trailers without those that the edits replace or remove."""
        return [field for field in fields if normalize_header_name(field[0]) not in self._names]
