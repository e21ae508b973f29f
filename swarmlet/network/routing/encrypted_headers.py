"""Decrypts the headers, password hashes and paths in ingress rules, just before the data plane gets the rules.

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

    def __init__(self, decryptor: TextSource) -> None:
        self._decryptor = decryptor
        self._encrypted_rules: tuple[Rule, ...] | None = None
        """The input from which `_decrypted_rules` was made. None makes the next `decrypt` call start afresh."""
        self._decrypted_rules: tuple[Rule, ...] = ()
        self._plaintexts: dict[str, str | None] = {}
        """The plaintext of each encrypted value, or None if this node must first fetch it from a voter."""
        self._needs_fetch = asyncio.Event()
        self._last_fetch_error = ""

    def decrypt(self, rules: tuple[Rule, ...]) -> tuple[Rule, ...]:
        """Return the rules to serve, and have `run` fetch the values that are missing."""
        if rules is self._encrypted_rules:
            return self._decrypted_rules

        # Look up each encrypted value locally, and wake the background fetch if any is unavailable.
        values = set(chain.from_iterable(map(_list_sensitive_values, rules)))
        encrypted = filter(is_encrypted_text, values)
        self._plaintexts = {text: self._plaintexts.get(text) or self._decryptor.find(text) for text in encrypted}
        if None in self._plaintexts.values():
            self._needs_fetch.set()

        # A rule whose new headers are not available yet falls back to those of its previous version.
        previous_by_route = {(rule.host, rule.path, rule.is_exact): rule for rule in self._decrypted_rules}
        decrypted_rules = []
        for rule in rules:
            previous_rule = previous_by_route.get((rule.host, rule.path, rule.is_exact))
            decrypted_rules.append(self._decrypt_rule(rule, previous_rule))
        self._decrypted_rules = tuple(decrypted_rules)
        self._encrypted_rules = rules
        return self._decrypted_rules

    async def run(self, on_fetched: Callable[[], None]) -> None:
        """Fetch missing values until cancelled."""
        while True:
            await self._needs_fetch.wait()
            self._needs_fetch.clear()
            try:
                await self._decryptor.fetch([text for text, value in self._plaintexts.items() if value is None])
            except SwarmletError as error:
                self._last_fetch_error = str(error)
                await asyncio.sleep(RETRY_S)
            self._encrypted_rules = None  # makes the next `decrypt` call use the new values, and not its cache
            on_fetched()

    def problems(self) -> list[str]:
        """Describe why some routes have outdated headers or deny all requests."""
        is_stuck = self._last_fetch_error and None in self._plaintexts.values()
        problems = [f"this node cannot decrypt some ingress headers: {self._last_fetch_error}"] if is_stuck else []
        for original, decrypted in zip(self._encrypted_rules or (), self._decrypted_rules, strict=False):
            # Report a route whose users were all dropped on decryption, because the route and a middleware give them
            # different passwords. A route that had no users even before is reported elsewhere.
            if decrypted.denial == NO_COMMON_USER and original.users:
                service = ServiceId(decrypted.service or decrypted.owner)
                problems.append(str(MiddlewareConflict(service, decrypted.host + decrypted.path, decrypted.denial)))
        return problems

    def _decrypt_rule(self, rule: Rule, previous: Rule | None) -> Rule:
        """Return the rule in plaintext. If a header is unavailable, use the headers of `previous`, or deny requests."""
        rule = self._decrypt_access_rules(rule)
        request_headers, response_headers = map(self._decrypt_headers, (rule.request_headers, rule.response_headers))
        if request_headers is not None and response_headers is not None:
            return rule._replace(request_headers=request_headers, response_headers=response_headers)

        # A service may rely on its headers for access control, so a rule is never served without them.
        if previous is not None and previous.service == rule.service and not previous.denial:
            return rule._replace(request_headers=previous.request_headers, response_headers=previous.response_headers)
        return rule._replace(request_headers=(), response_headers=(), denial=NOT_DECRYPTED)

    def _decrypt_access_rules(self, rule: Rule) -> Rule:
        """Decrypt a rule's password hashes, auth paths and rewrites. If any is missing, the rule denies requests."""
        plaintexts = {}
        for text in _list_access_control_values(rule):
            plaintext = self._plaintexts.get(text, text)  # an unencrypted value stands for itself
            if plaintext is None:
                return rule._replace(users=(), auth_services=(), rewrites=(), denial=NOT_DECRYPTED)
            plaintexts[text] = plaintext

        users = _drop_conflicting_users(tuple((name, plaintexts[text]) for name, text in rule.users))
        has_lost_all_users = bool(rule.users) and not users
        return rule._replace(
            users=users,
            auth_services=tuple(auth._replace(target=plaintexts[auth.target]) for auth in rule.auth_services),
            rewrites=tuple((pattern, plaintexts[text]) for pattern, text in rule.rewrites),
            denial=NO_COMMON_USER if has_lost_all_users else rule.denial,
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


def _list_sensitive_values(rule: Rule) -> Iterator[str]:
    """Yield every value of a rule that may be stored encrypted."""
    yield from (value for _, value in (*rule.request_headers, *rule.response_headers))
    yield from _list_access_control_values(rule)


def _list_access_control_values(rule: Rule) -> Iterator[str]:
    """Yield the values of a rule that decide who may reach which path, and may be stored encrypted."""
    yield from (password_hash for _, password_hash in rule.users)
    yield from (auth.target for auth in rule.auth_services)
    yield from (replacement for _, replacement in rule.rewrites)


def _drop_conflicting_users(users: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
    """Return the users on whose password hash the route and all its middlewares agree."""
    distinct_users = dict.fromkeys(users)
    hash_counts = Counter(name for name, _ in distinct_users)
    return tuple((name, password_hash) for name, password_hash in distinct_users if hash_counts[name] == 1)
