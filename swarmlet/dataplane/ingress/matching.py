"""Matching of requests to ingress rules. No I/O.

The most specific rule wins (see `rules.Rule`). If a host has no rule for the path, `*.parent` is tried, then `*`. The
cost of a lookup depends on the number of path segments and of distinct lengths of string prefixes, not on the number of
rules.
"""

from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar
from urllib.parse import unquote_to_bytes

from swarmlet.dataplane.ingress.rules import ANY_HOST, Rule

ANY = ANY_HOST.encode()


class HasRule(Protocol):
    """An object that wraps an ingress rule and can be stored in a `RuleIndex`."""

    @property
    def rule(self) -> Rule:
        """The wrapped ingress rule."""


T = TypeVar("T", bound=HasRule)


def list_typical_paths(rule: Rule) -> list[bytes]:
    """Return a path of each kind that a rule matches. A NUL keeps them apart from more specific rules."""
    path = unquote_to_bytes(rule.path)
    if rule.is_exact:
        return [path]
    path_below = path.rstrip(b"/") + b"/\0"
    return [path_below, path + b"\0"] if rule.is_string_prefix else [path_below]


class _HostRules(Generic[T]):
    """The rules of one host or wildcard pattern."""

    def __init__(self) -> None:
        self.exact: dict[bytes, T] = {}
        self.prefixes: dict[bytes, T] = {}
        """Entries by path prefix without a trailing slash. The root prefix is empty."""
        self.longest_prefix_bytes = 0
        self.string_prefixes: dict[int, dict[bytes, T]] = {}
        """Entries with a string prefix, by its length and the prefix."""

    def add(self, entry: T) -> None:
        """Index an entry by its rule's path. Of two entries with the same path and kind of match, the first wins."""
        path = unquote_to_bytes(entry.rule.path)
        if entry.rule.is_exact:
            self.exact.setdefault(path, entry)
            return
        if entry.rule.is_string_prefix and path != b"/":
            self.string_prefixes.setdefault(len(path), {}).setdefault(path, entry)
            return
        path = path.rstrip(b"/")
        self.prefixes.setdefault(path, entry)
        self.longest_prefix_bytes = max(self.longest_prefix_bytes, len(path))

    @property
    def catch_all(self) -> T | None:
        """The entry that matches every path, if it is the only one."""
        is_single = len(self.prefixes) == 1 and not self.exact and not self.string_prefixes
        return self.prefixes.get(b"") if is_single else None

    def find(self, path: bytes) -> T | None:
        """Return the entry that matches a path exactly, or else the entry with the longest matching prefix."""
        entry = self.exact.get(path)
        if entry is not None:
            return entry

        # Find the longest prefix of whole segments, by removing segments from the end.
        full_path = path
        if len(path) > self.longest_prefix_bytes:
            # As a shortcut, first drop all segments that end beyond the longest prefix.
            path = path[: path.rfind(b"/", 0, self.longest_prefix_bytes + 1)]
        while (entry := self.prefixes.get(path)) is None and path:
            path = path[: path.rfind(b"/")]

        # A string prefix, which may end within a segment, wins only if it is longer than the match so far.
        matched_bytes = len(path)
        for length, entries in self.string_prefixes.items():
            if length > matched_bytes and (longer := entries.get(full_path[:length])) is not None:
                entry = longer
                matched_bytes = length
        return entry


class RuleIndex(Generic[T]):
    """An index of ingress rules by host and path."""

    def __init__(self, entries: Iterable[T]) -> None:
        self._hosts: dict[bytes, _HostRules[T]] = {}
        for entry in entries:
            self._hosts.setdefault(entry.rule.host.encode(), _HostRules()).add(entry)

    def find(self, host: bytes, path: bytes) -> T | None:
        """Return the most specific entry for a lowercase host and a path normalized by `targets.normalize_path`."""
        for pattern in (host, b"*." + host.partition(b".")[2], ANY):
            rules = self._hosts.get(pattern)
            if rules is not None and (entry := rules.find(path)) is not None:
                return entry
        return None

    def find_catch_all(self, host: bytes) -> T | None:
        """Return the entry that gets all requests for a lowercase host, or None if the choice depends on the path."""
        for pattern in (host, b"*." + host.partition(b".")[2], ANY):
            if (rules := self._hosts.get(pattern)) is not None:
                return rules.catch_all
        return None
