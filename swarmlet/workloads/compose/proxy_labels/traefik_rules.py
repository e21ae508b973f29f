"""Parse Traefik router rules, such as Host(`a.example`) && (PathPrefix(`/x`) || Path(`/y`)).

Source: https://doc.traefik.io/traefik/reference/routing-configuration/http/routing/rules-and-priority/. A rule expands
to all the host and path pairs that it matches. Only host and path matchers are supported.
"""

import re
from collections.abc import Iterator

from swarmlet.errors import shown
from swarmlet.workloads.compose.proxy_labels.words import HostAndPath, Untold, host_of
from swarmlet.workloads.compose.service.ingress import ROUTES_MAX, is_below

ANYWHERE = HostAndPath()
_WORD = re.compile(r"\s*(&&|\|\||[()!,]|[A-Za-z]+|`[^`]*`|\"[^\"]*\")")
_PATH = re.compile(r"/[A-Za-z0-9._~!$&'()+,;=:@%/-]*")
# The common patterns for any host or any subdomain: '{any:.+}', '^[a-z0-9-]+\.example\.org$'.
_PATTERN = re.compile(r"\^?(?:\{\w+:)?(?:\.|\[[^\]]+\])[+*]\}?(?:\\*\.(?P<parent>[A-Za-z0-9.\\-]+))?\$?")
_DEPTH_MAX = 20


def places_of(rule: str) -> tuple[HostAndPath, ...]:
    """Return the host and path pairs that a Traefik rule matches. Raises `Untold` if the rule is unsupported."""
    tokens = list(_words(rule))
    places = _Reader(tokens).all_of_it()
    if not places:
        raise Untold(f"no request fits {shown(rule)}, write one host and path")
    return tuple(dict.fromkeys(places))


def _words(rule: str) -> Iterator[str]:
    offset = 0
    while rule[offset:].strip():
        match = _WORD.match(rule, offset)
        if match is None:
            raise Untold(f"{shown(rule)} is no rule, write one like Host(`shop.example.org`)")
        yield match[1]
        offset = match.end()


class _Reader:
    """A recursive-descent parser for one rule. `&&` binds tighter than `||`."""

    def __init__(self, tokens: list[str]) -> None:
        self._words = tokens[::-1]
        self._depth = 0

    def all_of_it(self) -> list[HostAndPath]:
        matchers = self._either()
        if self._words:
            raise self._unexpected()
        return matchers

    def _either(self) -> list[HostAndPath]:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise Untold("a rule has too many brackets in each other, write a simpler one")
        matchers = self._both()
        while self._takes("||"):
            matchers += self._both()
        self._depth -= 1
        return matchers

    def _both(self) -> list[HostAndPath]:
        matchers = self._one()
        while self._takes("&&"):
            others = self._one()
            if len(matchers) * len(others) > ROUTES_MAX:
                raise Untold(f"a rule has more than {ROUTES_MAX} hosts and paths, write several")
            matchers = [both for left in matchers for right in others if (both := _together(left, right)) is not None]
        return matchers

    def _one(self) -> list[HostAndPath]:
        if self._takes("("):
            matchers = self._either()
            self._must_have(")")
            return matchers
        matcher = self._next()
        if matcher == "!":
            raise Untold("what a rule excludes can't be said (yet), write the paths that are meant")
        self._must_have("(")
        values = [self._next()]
        while self._takes(","):
            values.append(self._next())
        self._must_have(")")
        return [_place(matcher, value[1:-1]) for value in values]

    def _next(self) -> str:
        if not self._words:
            raise Untold("a rule breaks off, write one like Host(`shop.example.org`)")
        return self._words.pop()

    def _takes(self, token: str) -> bool:
        if not self._words or self._words[-1] != token:
            return False
        self._words.pop()
        return True

    def _must_have(self, token: str) -> None:
        if not self._takes(token):
            raise self._unexpected()

    def _unexpected(self) -> Untold:
        position = shown(self._words[-1]) if self._words else "its end"
        return Untold(f"a rule can't be read at {position}, write one like Host(`shop.example.org`)")


def _place(matcher: str, value: str) -> HostAndPath:
    match matcher.lower():
        case "host":
            return ANYWHERE._replace(host=host_of(value))
        case "pathprefix" if _PATH.fullmatch(value):
            return ANYWHERE._replace(path=value.rstrip("/") or "/")
        case "path" if _PATH.fullmatch(value):
            return ANYWHERE._replace(path=value, is_exact=True)
        case "hostregexp" if pattern := _PATTERN.fullmatch(value):
            parent = (pattern["parent"] or "").replace("\\", "")
            return ANYWHERE._replace(host=host_of(f"*.{parent}") if parent else "")
        case "hostregexp":
            raise Untold("hosts can't be said by a pattern, write 'host: \"*.example.org\"' for all of a domain")
        case "path" | "pathprefix" | "pathregexp":
            raise Untold(f"paths can't be said by a pattern like {shown(value)}, write the path alone")
    raise Untold(f"{shown(matcher)} in a rule can't be said (yet), write hosts and paths alone")


def _together(left: HostAndPath, right: HostAndPath) -> HostAndPath | None:
    """Return the intersection of two host and path matchers, or None if it is empty."""
    if left.host and right.host and left.host != right.host:
        return None
    for narrow, wide in ((left, right), (right, left)):
        if not wide.is_exact and is_below(narrow.path, wide.path, is_exact=False):
            return narrow._replace(host=left.host or right.host)
    return left._replace(host=left.host or right.host) if left[1:] == right[1:] else None
