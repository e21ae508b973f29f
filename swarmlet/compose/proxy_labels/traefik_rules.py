"""Parse Traefik router rules, such as Host(`a.example`) && (PathPrefix(`/x`) || Path(`/y`)).

Source: https://doc.traefik.io/traefik/reference/routing-configuration/http/routing/rules-and-priority/. A rule expands
to all the host and path pairs that it matches. A part that is not understood widens the result, which then has a doubt.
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
_SUBDOMAINS = (
    re.compile(r"\^(?P<label>(?:\.|\[[^\]]+\])[+*])(?P<parent>(?:\\\.[a-z0-9-]+)+)\$"),
    re.compile(r"\{\w+:(?P<label>(?:\.|\[[^\]]+\])[+*])\}(?P<parent>(?:\.[a-z0-9-]+)+)"),
)
"""Patterns for the subdomains of one parent, in the syntax of Traefik 3 and 2."""
_DEPTH_MAX = 20


class RuleMatch(NamedTuple):
    """A host and path that a rule matches."""

    place: HostAndPath = HostAndPath()
    doubt: str = ""
    """If set, why the rule matches only an unknown part of the place."""


def parse_traefik_rule(rule: str, host_matcher: str = "host") -> list[RuleMatch]:
    """Return the places that include all requests which a rule matches. TCP rules name hosts by `hostsni`."""
    try:
        return list(dict.fromkeys(_RuleParser(list(_tokenize(rule)), host_matcher).parse()))
    except UnsupportedLabelError as error:
        return [RuleMatch(doubt=str(error))]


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
        self._tokens = tokens[::-1]
        self._host_matcher = host_matcher
        self._depth = 0

    def parse(self) -> list[RuleMatch]:
        matches = self._parse_or()
        if self._tokens:
            raise self._unexpected()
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
        is_negated = False
        while self._accept("!"):
            is_negated = True
        if self._accept("("):
            matches = self._parse_or()
        else:
            matcher = self._next()
            self._expect("(")
            values = [self._next()]
            while self._accept(","):
                values.append(self._next())
            matches = []
            for quoted_value in values:
                matches.extend(self._parse_matcher(matcher, quoted_value[1:-1]))
        self._expect(")")
        return [RuleMatch(doubt="negation in a rule is not supported")] if is_negated else matches

    def _parse_matcher(self, matcher: str, value: str) -> list[RuleMatch]:
        name = matcher.lower()
        if name == self._host_matcher:
            place = HostAndPath(approximate_host(value))
            problem = f"{quote_for_message(value)} is not a valid host name (a variable that is not set?)"
            return [RuleMatch(place, problem if place.host.startswith(SOME_HOSTS) else "")]
        if name == "hostregexp":
            return _parse_host_pattern(value)
        if name not in ("path", "pathprefix"):
            return [RuleMatch(doubt=f"{quote_for_message(matcher)} in a rule is not supported")]
        if (prefix := plain_path_prefix(value)) != value:
            return [RuleMatch(HostAndPath(path=prefix), f"{quote_for_message(value)} is not a plain path")]
        return [RuleMatch(HostAndPath(path=value, is_exact=name == "path"))]

    def _next(self) -> str:
        if not self._tokens:
            raise self._unexpected()
        return self._tokens.pop()

    def _accept(self, token: str) -> bool:
        if not self._tokens or self._tokens[-1] != token:
            return False
        self._tokens.pop()
        return True

    def _expect(self, token: str) -> None:
        if not self._accept(token):
            raise self._unexpected()

    def _unexpected(self) -> UnsupportedLabelError:
        position = quote_for_message(self._tokens[-1]) if self._tokens else "its end"
        return UnsupportedLabelError(f"a rule can't be read at {position}, write one like Host(`shop.example.org`)")


def _parse_host_pattern(pattern: str) -> list[RuleMatch]:
    if _ANY_HOST.fullmatch(pattern):
        return [RuleMatch()]
    doubt = f"the ingress cannot match exactly the hosts of {quote_for_message(pattern)}"
    match = _SUBDOMAINS[0].fullmatch(pattern) or _SUBDOMAINS[1].fullmatch(pattern)
    parent = match["parent"].replace("\\", "") if match else ""
    some = RuleMatch(HostAndPath(SOME_HOSTS + parent), doubt)
    if match is None or approximate_host(f"*{parent}") != f"*{parent}":
        return [some]
    # A wildcard route matches exactly one label of any characters.
    return [RuleMatch(HostAndPath(f"*{parent}"), "" if match["label"][:-1] in (".", "[^.]") else doubt), some]


def _intersect(left: RuleMatch, right: RuleMatch) -> RuleMatch | None:
    """Return the requests that both match, or None if there are none."""
    hosts = sorted((left.place.host, right.place.host), key=lambda host: (bool(host), not host.startswith(SOME_HOSTS)))
    for wide, narrow in (hosts, hosts[::-1]):
        if wide.startswith(SOME_HOSTS) or HostAndPath(wide).covers_host(narrow):
            for outer, inner in ((left.place, right.place), (right.place, left.place)):
                if outer.covers_path(inner):
                    return RuleMatch(inner._replace(host=narrow), left.doubt or right.doubt)
    return None
