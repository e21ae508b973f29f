"""Parse Traefik router rules, such as Host(`a.example`) && (PathPrefix(`/x`) || Path(`/y`)).

Source: https://doc.traefik.io/traefik/reference/routing-configuration/http/routing/rules-and-priority/. A rule expands
to all the host and path pairs that it matches. A part that is not understood widens the result and marks it uncertain.
"""

import re
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

from swarmlet.compose.proxy_labels.common import (
    SOME_HOSTS,
    HostAndPath,
    UnsupportedLabelError,
    approximate_host,
    plain_path_prefix,
)
from swarmlet.compose.service.ingress import ROUTES_MAX
from swarmlet.errors import quote_for_message

_TOKEN = re.compile(r"\s*(&&|\|\||[()!,]|[A-Za-z]+|`[^`]*`|\"[^\"\\]*\")")
_ANY_HOST = re.compile(r"\^?\.[+*]\$?|\{\w+:\.[+*]\}")
_SUBDOMAINS_V3 = re.compile(r"\^(?P<label>(?:\.|\[[^\]]+\])[+*])(?P<parent>(?:\\\.[a-z0-9-]+)+)\$")
r"""Traefik 3's pattern for the subdomains of one parent, such as `^[a-z]+\.example\.org$`."""
_SUBDOMAINS_V2 = re.compile(r"\{\w+:(?P<label>(?:\.|\[[^\]]+\])[+*])\}(?P<parent>(?:\.[a-z0-9-]+)+)")
"""The same in the syntax of Traefik 2, such as `{name:[a-z]+}.example.org`."""
_DEPTH_MAX = 20


class RuleMatch(NamedTuple):
    """A host and path that a rule matches."""

    url_scope: HostAndPath = HostAndPath()
    uncertainty: str = ""
    """If set, why only an unknown subset of the requests for this host and path matches the rule."""


def parse_traefik_rule(rule: str, host_matcher: str = "host") -> list[RuleMatch]:
    """Return hosts and paths that together include every request that a rule matches.

    `host_matcher` is the name of the rule's host function: `host` for HTTP routers and `hostsni` for TCP routers.
    """
    try:
        return list(dict.fromkeys(_RuleParser(list(_tokenize(rule)), host_matcher).parse()))
    except UnsupportedLabelError as error:
        return [RuleMatch(uncertainty=str(error))]


def _tokenize(rule: str) -> Iterator[str]:
    offset = 0
    end = len(rule.rstrip())
    while offset < end:
        match = _TOKEN.match(rule, offset)
        if match is None:
            raise UnsupportedLabelError(
                f"{quote_for_message(rule)} is not a valid rule, write one like Host(`shop.example.org`)"
            )
        yield match[1]
        offset = match.end()


class _RuleParser:
    """A recursive-descent parser for one rule. `&&` binds tighter than `||`."""

    def __init__(self, tokens: list[str], host_matcher: str) -> None:
        self._tokens = tokens[::-1]  # reversed, so that `pop` yields the next token
        self._host_matcher = host_matcher
        self._depth = 0

    def parse(self) -> list[RuleMatch]:
        matches = self._parse_or()
        if self._tokens:
            raise self._unexpected_token_error()
        return matches

    def _parse_or(self) -> list[RuleMatch]:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise UnsupportedLabelError("a rule has too many nested brackets, write a simpler one")
        matches = self._parse_and()
        while self._accept("||"):
            matches += self._parse_and()
        self._depth -= 1
        return matches

    def _parse_and(self) -> list[RuleMatch]:
        matches = self._parse_term()
        while self._accept("&&"):
            others = self._parse_term()
            if len(matches) * len(others) > ROUTES_MAX:
                raise UnsupportedLabelError(f"a rule has more than {ROUTES_MAX} hosts and paths, write several")
            intersections = []
            for left, right in product(matches, others):
                intersection = _intersect(left, right)
                if intersection is not None:
                    intersections.append(intersection)
            matches = intersections
        return matches

    def _parse_term(self) -> list[RuleMatch]:
        """Parse a bracketed rule or a matcher call such as Host(`a`, `b`), either of which may be negated."""
        is_negated = False
        while self._accept("!"):  # any number of negations is unsupported, so two do not cancel out
            is_negated = True
        if self._accept("("):
            matches = self._parse_or()
        else:
            matcher = self._pop_token()
            self._expect("(")
            values = [self._pop_token()]
            while self._accept(","):
                values.append(self._pop_token())
            matches = []
            for quoted_value in values:
                value = quoted_value[1:-1]
                matches.extend(self._parse_matcher(matcher, value))
        self._expect(")")  # closes the bracketed rule or the matcher call
        return [RuleMatch(uncertainty="negation in a rule is not supported")] if is_negated else matches

    def _parse_matcher(self, matcher: str, value: str) -> list[RuleMatch]:
        """Return the hosts and paths that one argument of a matcher such as `Host` or `PathPrefix` selects."""
        name = matcher.lower()
        if name == self._host_matcher:
            url_scope = HostAndPath(approximate_host(value))
            problem = f"{quote_for_message(value)} is not a valid host name (a variable that is not set?)"
            is_invalid_name = url_scope.host.startswith(SOME_HOSTS)  # `approximate_host` marks it with this prefix
            return [RuleMatch(url_scope, problem if is_invalid_name else "")]
        if name == "hostregexp":
            return _parse_host_pattern(value)
        if name not in ("path", "pathprefix"):
            return [RuleMatch(uncertainty=f"{quote_for_message(matcher)} in a rule is not supported")]
        if (prefix := plain_path_prefix(value)) != value:
            return [RuleMatch(HostAndPath(path=prefix), f"{quote_for_message(value)} is not a plain path")]
        return [RuleMatch(HostAndPath(path=value, is_exact=name == "path"))]

    def _pop_token(self) -> str:
        if not self._tokens:
            raise self._unexpected_token_error()
        return self._tokens.pop()

    def _accept(self, token: str) -> bool:
        """Consume the next token if it equals `token`, and return whether it did."""
        if not self._tokens or self._tokens[-1] != token:
            return False
        self._tokens.pop()
        return True

    def _expect(self, token: str) -> None:
        if not self._accept(token):
            raise self._unexpected_token_error()

    def _unexpected_token_error(self) -> UnsupportedLabelError:
        position = quote_for_message(self._tokens[-1]) if self._tokens else "its end"
        return UnsupportedLabelError(f"a rule can't be read at {position}, write one like Host(`shop.example.org`)")


def _parse_host_pattern(pattern: str) -> list[RuleMatch]:
    """Approximate a `HostRegexp` pattern. Only "any host" and "subdomains of one parent" are understood."""
    if _ANY_HOST.fullmatch(pattern):
        return [RuleMatch()]
    uncertainty = f"the ingress cannot match exactly the hosts of {quote_for_message(pattern)}"
    match = _SUBDOMAINS_V3.fullmatch(pattern) or _SUBDOMAINS_V2.fullmatch(pattern)
    parent = match["parent"].replace("\\", "") if match else ""
    # `SOME_HOSTS` marks a pattern that no route can express: an unknown subset of the hosts below `parent`.
    partial_match = RuleMatch(HostAndPath(SOME_HOSTS + parent), uncertainty)
    is_valid_wildcard = approximate_host(f"*{parent}") == f"*{parent}"
    if match is None or not is_valid_wildcard:
        return [partial_match]
    # A wildcard route accepts any characters in its one label, so it is certain only if the pattern does too.
    character_class = match["label"][:-1]  # without the trailing `+` or `*`
    wildcard_uncertainty = "" if character_class in (".", "[^.]") else uncertainty
    return [RuleMatch(HostAndPath(f"*{parent}"), wildcard_uncertainty), partial_match]


def _intersect(left: RuleMatch, right: RuleMatch) -> RuleMatch | None:
    """Return the narrower host with the narrower path of two matches (`&&`), or None if they do not overlap."""

    def narrowness(host: str) -> int:
        if not host:
            return 0  # any host
        return 1 if host.startswith(SOME_HOSTS) else 2  # an inexact pattern, or else a name or wildcard

    # Two hosts may be equally narrow by this measure, so the reverse order is tried too.
    hosts = sorted((left.url_scope.host, right.url_scope.host), key=narrowness)
    for wide, narrow in (hosts, hosts[::-1]):
        # An inexact pattern (`SOME_HOSTS`) may match any host, so it is assumed to cover the other.
        if wide.startswith(SOME_HOSTS) or HostAndPath(wide).covers_host(narrow):
            for outer, inner in ((left.url_scope, right.url_scope), (right.url_scope, left.url_scope)):
                if outer.covers_path(inner):
                    return RuleMatch(inner._replace(host=narrow), left.uncertainty or right.uncertainty)
    return None
