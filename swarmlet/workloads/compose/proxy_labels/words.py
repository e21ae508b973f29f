"""What the labels of all proxies have in common."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from msgspec import Struct

from swarmlet.errors import SwarmletError, shown
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, PlainHttp
from swarmlet.workloads.compose.marks import Node
from swarmlet.workloads.compose.service.ingress import HOST

INSTEAD = "write 'x-swarmlet: ingress' for what is to be answered"
Changes = Mapping[str, Any]
"""Of `HttpPolicy`."""
EVERYBODY: Changes = {}
"""What a policy says by itself."""
Warn = Callable[[Node, str], None]


class Label(NamedTuple):
    name: str
    """As it is written. Traefik does not tell capitals from small letters."""
    value: str
    node: Node


Labels = Mapping[str, Label]
"""By what is left of their names, in small letters."""


class HostAndPath(NamedTuple):
    host: str = ""
    """Empty: any."""
    path: str = "/"
    is_exact: bool = False

    def __str__(self) -> str:
        return f"{self.host or 'any host'}{self.path}"


class Untold(SwarmletError):
    """A label means something that no node does. Says what, and what to write instead."""


class NoEffect(Untold):
    """Without it a service answers the same people, if not in the same way."""

    def __init__(self, problem: str, changes: Changes = EVERYBODY) -> None:
        """`changes`: what it means all the same."""
        super().__init__(problem)
        self.changes = changes


class LabelledRoute(Struct, frozen=True):
    place: HostAndPath
    policy: HttpPolicy
    node: Node
    """The label that asks for it."""
    port: int | None = None
    """None: no label says."""

    def route(self, port: int) -> HttpRoute:
        """`port`: where none is said."""
        return HttpRoute(host=self.place.host, path=self.place.path, port=self.port or port, policy=self.policy)

    def with_plain(self, plain: PlainHttp) -> "LabelledRoute":
        policy = self.policy.model_copy(update={"plain": plain})
        return LabelledRoute(self.place, policy, self.node, self.port)


def merged(before: Changes, changes: Changes) -> Changes:
    """What two conditions say of the same headers or users is added up."""
    both = {name: {**before.get(name, {}), **value} for name, value in changes.items() if isinstance(value, dict)}
    return {**before, **changes, **both}


def host_of(written: str) -> str:
    """Raises `Untold`."""
    host = written.strip().lower().removesuffix(".")
    if not HOST.fullmatch(host):
        problem = f"{shown(written)} is no host name" if host else "a host is empty (a variable that is not set?)"
        raise Untold(f"{problem}, write one like shop.example.org")
    return host


def port_number(label: Label) -> int:
    """Raises `Untold`."""
    number = int(label.value) if label.value.isascii() and label.value.isdecimal() and len(label.value) < 6 else 0
    if not 0 < number < 1 << 16:
        raise Untold(f"{shown(label.value)} is no port, write one like 8080")
    return number


def is_true(value: str) -> bool:
    return value.strip().lower() in ("true", "1", "t")
