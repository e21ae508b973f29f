"""What a rule asks of requests before its service hears of them, and what it changes in them. Time is handed in."""

from collections.abc import Iterable, Sequence
from ipaddress import ip_network
from typing import TypeVar
from zlib import crc32

from swarmlet.network.ingress.forwarding import Asker, is_in
from swarmlet.network.ingress.heads import OF_CONNECTION, OF_FRAMING, Fields, RequestHead
from swarmlet.network.ingress.replies import OwnReply, sent_to
from swarmlet.network.ingress.rules import Rate, Rule
from swarmlet.network.ingress.targets import below

CLIENTS_MAX = 65_536
"""Whose rates are remembered: some megabytes a rule."""
HTTPS_PORT = 443

T = TypeVar("T")


class Policies:
    def __init__(self, rule: Rule) -> None:
        self._rule = rule
        self._allowed = [ip_network(each, strict=False) for each in rule.allow_from]
        self._rates = Rates(rule.rate) if rule.rate is not None else None

    def judge(self, asker: Asker, request: RequestHead, now: float) -> None:
        """Raises `OwnReply` where the service is not to be asked."""
        rule = self._rule
        if self._allowed and not is_in(self._allowed, asker.address):
            raise OwnReply(403, "not from this address")
        if self._rates is not None and (wait_s := self._rates.take(asker.address, now)) > 0:
            raise OwnReply(429, "too many requests", (b"Retry-After", b"%d" % (wait_s + 1)))
        if 0 < rule.body_bytes_max < request.body_bytes:
            raise too_large(rule)
        if rule.redirect:
            rest = b"" if rule.is_exact else below(request.path, rule.path.rstrip("/").encode())
            raise sent_to(rule.redirect.rstrip("/").encode() + rest + request.query)


def too_large(rule: Rule) -> OwnReply:
    return OwnReply(413, f"at most {rule.body_bytes_max} bytes are taken here")


def by_https(request: RequestHead, port: int) -> OwnReply:
    """Where it is to be asked instead."""
    host = request.host if port == HTTPS_PORT else b"%b:%d" % (request.host, port)
    return sent_to(b"https://" + host + request.path + request.query)


class Rates:
    """Token buckets, one a client, each as the moment at which it is full again (GCRA)."""

    def __init__(self, rate: Rate) -> None:
        self._interval_s = 1 / rate.requests_per_s
        self._ahead_max_s = max(rate.burst - 1, 0) * self._interval_s
        self._full_at: dict[str, float] = {}

    def take(self, client: str, now: float) -> float:
        """How long to wait for the next one; 0: there was one."""
        client = _household(client)
        full_at = max(self._full_at.pop(client, now), now)
        wait_s = full_at - now - self._ahead_max_s
        is_free = wait_s <= 1e-9
        self._full_at[client] = full_at + self._interval_s if is_free else full_at
        if len(self._full_at) > CLIENTS_MAX:  # those who asked longest ago come first
            for known in list(self._full_at)[: CLIENTS_MAX // 2]:
                del self._full_at[known]
        return 0.0 if is_free else wait_s


def _household(address: str) -> str:
    """Whoever has one address of IPv6 has 2^64 of them."""
    if ":" not in address:
        return address
    return str(ip_network((address.partition("%")[0], 64), strict=False))


def shared_out(backends: Sequence[T], shares: Sequence[int], client: str) -> list[T]:
    """The one that this client gets, then the others. It stays with it for as long as the shares are the same."""
    drawn, number = crc32(client.encode()) % sum(shares), 0
    while drawn >= shares[number]:
        drawn -= shares[number]
        number += 1
    return [backends[number], *backends[:number], *backends[number + 1 :]]


class Edits:
    """Fields in place of others."""

    def __init__(self, wanted: Iterable[tuple[str, str]]) -> None:
        """What frames bodies and concerns connections is nobody's to choose."""
        found = {name.lower().encode("latin-1"): (name, value) for name, value in wanted}
        for kept in OF_CONNECTION | OF_FRAMING:
            found.pop(kept, None)
        self.host = found.pop(b"host", ("", ""))[1].encode("latin-1")
        """Of requests: instead of the client's."""
        self._names = {_as_read(name) for name in found}
        self._added = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in found.values() if value]

    def __bool__(self) -> bool:
        return bool(self._names or self.host)

    def apply(self, fields: Fields) -> Fields:
        return [*(each for each in fields if _as_read(each[0]) not in self._names), *self._added]


def _as_read(name: bytes) -> bytes:
    """By services that take `X_User` for `X-User`, as all heirs of CGI do."""
    return name.lower().replace(b"_", b"-")
