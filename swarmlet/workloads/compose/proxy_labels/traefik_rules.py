"""The language of Traefik's rules: Host(`a.example`) && (PathPrefix(`/x`) || Path(`/y`)).

Source: https://doc.traefik.io/traefik/reference/routing-configuration/http/routing/rules-and-priority/.
A rule becomes all places for which it holds, where it speaks of hosts and paths alone.
"""

import re
from collections.abc import Iterator

from swarmlet.errors import shown
from swarmlet.workloads.compose.proxy_labels.words import HostAndPath, Untold, host_of
from swarmlet.workloads.compose.service.ingress import ROUTES_MAX, is_below

ANYWHERE = HostAndPath()
_WORD = re.compile(r"\s*(&&|\|\||[()!,]|[A-Za-z]+|`[^`]*`|\"[^\"]*\")")
_PATH = re.compile(r"/[A-Za-z0-9._~!$&'()+,;=:@%/-]*")
# The usual patterns: all names, or those below one: '{any:.+}', '^[a-z0-9-]+\.example\.org$'.
_PATTERN = re.compile(r"\^?(?:\{\w+:)?(?:\.|\[[^\]]+\])[+*]\}?(?:\\*\.(?P<parent>[A-Za-z0-9.\\-]+))?\$?")
_DEPTH_MAX = 20


def places_of(rule: str) -> tuple[HostAndPath, ...]:
    """Raises `Untold`."""
    words = list(_words(rule))
    places = _Reader(words).all_of_it()
    if not places:
        raise Untold(f"no request fits {shown(rule)}, write one host and path")
    return tuple(dict.fromkeys(places))


def _words(rule: str) -> Iterator[str]:
    at = 0
    while rule[at:].strip():
        found = _WORD.match(rule, at)
        if found is None:
            raise Untold(f"{shown(rule)} is no rule, write one like Host(`shop.example.org`)")
        yield found[1]
        at = found.end()


class _Reader:
    """Of one rule; `&&` binds before `||`."""

    def __init__(self, words: list[str]) -> None:
        self._words = words[::-1]
        self._depth = 0

    def all_of_it(self) -> list[HostAndPath]:
        found = self._either()
        if self._words:
            raise self._unexpected()
        return found

    def _either(self) -> list[HostAndPath]:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise Untold("a rule has too many brackets in each other, write a simpler one")
        found = self._both()
        while self._takes("||"):
            found += self._both()
        self._depth -= 1
        return found

    def _both(self) -> list[HostAndPath]:
        found = self._one()
        while self._takes("&&"):
            others = self._one()
            if len(found) * len(others) > ROUTES_MAX:
                raise Untold(f"a rule has more than {ROUTES_MAX} hosts and paths, write several")
            found = [both for one in found for other in others if (both := _together(one, other)) is not None]
        return found

    def _one(self) -> list[HostAndPath]:
        if self._takes("("):
            found = self._either()
            self._must_have(")")
            return found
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

    def _takes(self, word: str) -> bool:
        if not self._words or self._words[-1] != word:
            return False
        self._words.pop()
        return True

    def _must_have(self, word: str) -> None:
        if not self._takes(word):
            raise self._unexpected()

    def _unexpected(self) -> Untold:
        there = shown(self._words[-1]) if self._words else "its end"
        return Untold(f"a rule can't be read at {there}, write one like Host(`shop.example.org`)")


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


def _together(one: HostAndPath, other: HostAndPath) -> HostAndPath | None:
    """Where both hold; None: nowhere."""
    if one.host and other.host and one.host != other.host:
        return None
    for narrow, wide in ((one, other), (other, one)):
        if not wide.is_exact and is_below(narrow.path, wide.path, is_exact=False):
            return narrow._replace(host=one.host or other.host)
    return one._replace(host=one.host or other.host) if one[1:] == other[1:] else None
