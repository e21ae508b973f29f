"""Which rule a request is for. Pure.

Rules: what is more exact wins (`rules.Rule`). Where a host has no rule for a path, those of its parent's `*` are asked,
then those of any host. A look-up costs what the path has segments, however many rules there are.
"""

from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar
from urllib.parse import unquote_to_bytes

from swarmlet.network.ingress.rules import ANY_HOST, Rule

ANY = ANY_HOST.encode()


class HasRule(Protocol):
    @property
    def rule(self) -> Rule: ...


T = TypeVar("T", bound=HasRule)


class _Host(Generic[T]):
    """All rules of one host, or of one pattern."""

    def __init__(self) -> None:
        self.exact: dict[bytes, T] = {}
        self.prefixes: dict[bytes, T] = {}
        """Without the slash at the end; that of all paths is empty."""
        self.longest = 0

    def add(self, each: T) -> None:
        path = unquote_to_bytes(each.rule.path)
        if each.rule.is_exact:
            self.exact.setdefault(path, each)
            return
        path = path.rstrip(b"/")
        self.prefixes.setdefault(path, each)
        self.longest = max(self.longest, len(path))

    def find(self, path: bytes) -> T | None:
        found = self.exact.get(path)
        if found is not None:
            return found
        if len(path) > self.longest:
            # Up to the last slash that a prefix may end before.
            path = path[: path.rfind(b"/", 0, self.longest + 1)]
        while (found := self.prefixes.get(path)) is None and path:
            path = path[: path.rfind(b"/")]
        return found


class RuleIndex(Generic[T]):
    def __init__(self, entries: Iterable[T]) -> None:
        self._hosts: dict[bytes, _Host[T]] = {}
        for each in entries:
            self._hosts.setdefault(each.rule.host.encode(), _Host()).add(each)

    def find(self, host: bytes, path: bytes) -> T | None:
        """`host` in lower case; `path` as `targets.judged` has it."""
        for pattern in (host, b"*." + host.partition(b".")[2], ANY):
            rules = self._hosts.get(pattern)
            if rules is not None and (found := rules.find(path)) is not None:
                return found
        return None
