"""Replaces the encrypted texts in ingress rules by their plaintext, just before the data plane gets them.

A rule is never served without its headers, which a service may rely on for access control. Until a worker has fetched
them, a rule keeps its previous headers, and the node denies the requests of a new rule. It also denies them
while it lacks a password hash, an auth service's path or a rewrite, because the previous ones may admit more.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain

from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.errors import SwarmletError
from swarmlet.model.encrypted_fields import TextSource, is_encrypted_text
from swarmlet.model.ids import ServiceId
from swarmlet.network.routing.ingress_routes import NO_COMMON_USER, MiddlewareConflict

RETRY_S = 2.0
NOT_DECRYPTED = "this node cannot decrypt the route's headers"

Headers = tuple[tuple[str, str], ...]


class HeaderDecryptor:
    """The decrypted ingress rules of one node."""

    def __init__(self, texts: TextSource) -> None:
        self._texts = texts
        self._stored: tuple[Rule, ...] | None = None
        """The rules that `_served` was made from. None forces another attempt."""
        self._served: tuple[Rule, ...] = ()
        self._plaintexts: dict[str, str | None] = {}
        self._is_incomplete = asyncio.Event()
        self._failure = ""

    def decrypt(self, rules: tuple[Rule, ...]) -> tuple[Rule, ...]:
        """Return the rules to serve, and have `run` fetch the values that are missing."""
        if rules is self._stored:
            return self._served

        values = set(chain.from_iterable(map(_list_texts, rules)))
        encrypted = filter(is_encrypted_text, values)
        self._plaintexts = {text: self._plaintexts.get(text) or self._texts.find(text) for text in encrypted}
        if None in self._plaintexts.values():
            self._is_incomplete.set()

        previous = {(rule.host, rule.path, rule.is_exact): rule for rule in self._served}
        served = []
        for rule in rules:
            previous_rule = previous.get((rule.host, rule.path, rule.is_exact))
            served.append(self._decrypt(rule, previous_rule))
        self._served = tuple(served)
        self._stored = rules
        return self._served

    async def run(self, on_fetched: Callable[[], None]) -> None:
        """Fetch missing values until cancelled."""
        while True:
            await self._is_incomplete.wait()
            self._is_incomplete.clear()
            try:
                await self._texts.fetch([text for text, value in self._plaintexts.items() if value is None])
            except SwarmletError as error:
                self._failure = str(error)
                await asyncio.sleep(RETRY_S)
            self._stored = None
            on_fetched()

    def problems(self) -> list[str]:
        """Return a problem while some routes are outdated or denied."""
        is_stuck = self._failure and None in self._plaintexts.values()
        problems = [f"this node cannot decrypt some ingress headers: {self._failure}"] if is_stuck else []
        for stored, served in zip(self._stored or (), self._served, strict=False):
            if served.denial == NO_COMMON_USER and stored.users:  # admission could not compare the encrypted hashes
                service = ServiceId(served.service or served.owner)
                problems.append(str(MiddlewareConflict(service, served.host + served.path, served.denial)))
        return problems

    def _decrypt(self, rule: Rule, previous: Rule | None) -> Rule:
        rule = self._decrypt_access_rules(rule)
        request, response = map(self._decrypt_headers, (rule.request_headers, rule.response_headers))
        if request is not None and response is not None:
            return rule._replace(request_headers=request, response_headers=response)

        # A service may rely on its headers for access control, so a rule is never served without them.
        if previous is not None and previous.service == rule.service and not previous.denial:
            return rule._replace(request_headers=previous.request_headers, response_headers=previous.response_headers)
        return rule._replace(request_headers=(), response_headers=(), denial=NOT_DECRYPTED)

    def _decrypt_access_rules(self, rule: Rule) -> Rule:
        plaintexts = {}
        for text in _list_access_texts(rule):
            plaintext = self._plaintexts.get(text, text)
            if plaintext is None:
                return rule._replace(users=(), auth_services=(), rewrites=(), denial=NOT_DECRYPTED)
            plaintexts[text] = plaintext

        users = _drop_conflicting_users(tuple((name, plaintexts[text]) for name, text in rule.users))
        return rule._replace(
            users=users,
            auth_services=tuple(auth._replace(target=plaintexts[auth.target]) for auth in rule.auth_services),
            rewrites=tuple((pattern, plaintexts[text]) for pattern, text in rule.rewrites),
            denial=NO_COMMON_USER if rule.users and not users else rule.denial,
        )

    def _decrypt_headers(self, headers: Headers) -> Headers | None:
        """Return the headers in plaintext, or None while any value has not been fetched."""
        decrypted = []
        for name, value in headers:
            plaintext = self._plaintexts.get(value, value)
            if plaintext is None:
                return None
            decrypted.append((name, plaintext))
        return tuple(decrypted)


def _list_texts(rule: Rule) -> Iterator[str]:
    yield from (value for _, value in (*rule.request_headers, *rule.response_headers))
    yield from _list_access_texts(rule)


def _list_access_texts(rule: Rule) -> Iterator[str]:
    yield from (password_hash for _, password_hash in rule.users)
    yield from (auth.target for auth in rule.auth_services)
    yield from (replacement for _, replacement in rule.rewrites)


def _drop_conflicting_users(users: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
    """Return the users on whose password hash the route and all its middlewares agree."""
    distinct_users = dict.fromkeys(users)
    hash_counts = Counter(name for name, _ in distinct_users)
    return tuple((name, password_hash) for name, password_hash in distinct_users if hash_counts[name] == 1)
