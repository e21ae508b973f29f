"""Types and helpers for translating Traefik labels."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from msgspec import Struct

from swarmlet.compose.empty_values import has_empty_variable, has_lost_variable
from swarmlet.compose.scalars import PORT_DIGITS_MAX, PORT_MAX
from swarmlet.compose.service.ingress import (
    AUTH_URL,
    HEADERS_MAX,
    HOST,
    HTTP_PORT,
    MIDDLEWARE_NAME,
    STEPS_MAX,
    header_problem,
)
from swarmlet.compose.yaml_nodes import Node
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.service.ingress import ForwardAuth, HttpPolicy
from swarmlet.model.spec import HealthCheck
from swarmlet.model.warnings import WarningKind

USE_INGRESS_HINT = "write 'x-swarmlet: ingress' to define the routes"
SYSTEM_CAS_NOTE = (
    "connects by HTTPS and needs a certificate from a CA that the nodes trust; "
    "for another CA, write 'x-swarmlet: ingress' with 'backend_tls'"
)
SOME_HOSTS = "~"
"""Marks a host pattern that no route can express: `~.example.org` stands for some hosts with that suffix."""
PolicyChanges = Mapping[str, Any]
"""Values for fields of `HttpPolicy`, by field name."""
Warn = Callable[[WarningKind, Node, str], None]
_PLAIN_PATH = re.compile(r"(?:/(?![/]|\.\.?(?:/|$))|[A-Za-z0-9._~!$&'()+,=:@-])*")
"""Matches the start of a path that normalization leaves unchanged.

It stops at `//`, at the segments `.` and `..`, and at any unlisted character, such as `%` or `*`.
"""
# A label's name is matched by its end, because the labels of a router or middleware have lost their prefix.
_OPENS_NOTHING = re.compile(
    r"^traefik\.(docker|swarm)\.|(^|\.)(tls\.certresolver|tls\.domains.*|observability\.\w+|basicauth\.realm)$"
    r"|(^|\.)loadbalancer\.(sticky|healthcheck)"
)
"""Matches the labels that have no bearing on who may reach a service."""
_MAY_BE_EMPTY = re.compile(r"(^|\.)(tls|compress|headers\.custom(request|response)headers\.[^.]+|\w+\.replacement)$")
"""Matches the labels for which Traefik gives an empty value a meaning, such as the removal of a header."""
_HOLDS_LIST = re.compile(r"(^|\.)(middlewares|entrypoints|auth(request|response)headers)$")


class Label(NamedTuple):
    """A container label and the YAML node that defines it."""

    name: str
    """The name as written. Traefik treats it as case-insensitive."""
    value: str
    node: Node


Labels = Mapping[str, Label]
"""Labels keyed by the rest of their name after the group prefix, in lower case."""


def is_emptied(label: Label) -> bool:
    """Return whether a Traefik label lacks its value or a part of it, so that a route might be more open than meant."""
    name = label.name.lower()
    if _OPENS_NOTHING.search(name):
        return False
    if has_lost_variable(label.node):
        return True
    if _MAY_BE_EMPTY.search(name):
        return False
    items = label.value.split(",") if _HOLDS_LIST.search(name) else [label.value]
    # A comma that was written after the last item leaves out nothing.
    if len(items) > 1 and not has_empty_variable(label.node) and not items[-1].strip():
        items.pop()
    return not all(item.strip() for item in items)


class HostAndPath(NamedTuple):
    """The host and the path that a route matches. In Traefik, a prefix may end within a segment."""

    host: str = ""
    """The host name, `*.parent`, a `SOME_HOSTS` pattern, or "" for any host."""
    path: str = "/"
    is_exact: bool = False

    def __str__(self) -> str:
        return f"{self.host or 'any host'}{self.path}"

    def covers_host(self, host: str) -> bool:
        """Return whether this entry's host matches every host name that `host` stands for.

        A `SOME_HOSTS` pattern stands for unknown hosts of a domain. For it, a possible match is enough.
        """
        if self.host.startswith(SOME_HOSTS):
            is_any_host = host == ""
            return is_any_host or host.endswith(self.host.removeprefix(SOME_HOSTS))
        parent_domain = host.partition(".")[2]
        return self.host in ("", host, f"*.{parent_domain}")

    def covers_path(self, other: "HostAndPath") -> bool:
        """Return whether this matches every path that `other` matches."""
        if self.is_exact:
            return other.is_exact and other.path == self.path
        return other.path.startswith(self.path)


class Exposure(Enum):
    """How clients reach a Traefik entry point: by public HTTPS, by public plain HTTP, or in an unknown way."""

    HTTPS = auto()
    HTTP = auto()
    UNKNOWN = auto()


class Listener(NamedTuple):
    """A group of routes that compete for requests, such as those of a Traefik entry point."""

    name: str
    exposure: Exposure


class UnsupportedLabelError(SwarmletError):
    """A proxy label needs a feature that swarmlet lacks. The message names it and an alternative."""


class LabelledRoute(Struct, frozen=True, kw_only=True):
    """A route as Traefik would have it, before `precedence` decides which requests it gets."""

    service: str
    source: str
    """The router, worded for messages."""
    node: Node
    url_scope: HostAndPath = HostAndPath()
    """The host and path that the route matches."""
    listener: Listener = Listener("", Exposure.UNKNOWN)
    rank: tuple[float, ...] = ()
    """Among the routes of a listener that match a request, the highest wins."""
    policy: HttpPolicy = HttpPolicy()
    stripped_prefixes: tuple[str, ...] = ()
    port: int | None = None
    """The container port, or None if no label specifies one."""
    readiness: HealthCheck | None = None
    problem: str = ""
    """If set, why the router's settings cannot be translated. The route then denies all requests."""
    uncertainty: str = ""
    """If set, why only an unknown subset of the requests in `url_scope` matches the router's rule."""
    notes: tuple[str, ...] = ()
    """Warnings to print if the route is used."""


def merge_policy_changes(earlier: PolicyChanges, changes: PolicyChanges) -> PolicyChanges:
    """Merge two sets of policy changes. Raises `UnsupportedLabelError` if one policy cannot hold both."""
    merged = {**earlier, **changes}
    for name in earlier.keys() & changes.keys():
        # A policy holds only one restriction of these kinds, whereas Traefik would apply both.
        if name in ("users", "allow_from", "rate", "body_bytes_max"):
            if earlier[name] != changes[name]:
                raise UnsupportedLabelError("it has two restrictions of one kind, write one that combines both")
        elif isinstance(changes[name], dict):
            merged[name] = earlier[name] | changes[name]
        elif isinstance(changes[name], tuple):
            merged[name] = earlier[name] + changes[name]
            if len(merged[name]) > STEPS_MAX:
                raise UnsupportedLabelError(f"it has more than {STEPS_MAX} steps of one kind")
    return merged


def build_policy(changes: PolicyChanges) -> HttpPolicy:
    """Build a route's policy. It has no response timeout, because Traefik has none by default."""
    return HttpPolicy(response_timeout_s=0, **changes)


def use_shared_middleware(name: str, notes: list[str]) -> PolicyChanges:
    """Refer to the shared middleware of this name. Raises `UnsupportedLabelError` if the name is invalid."""
    if not re.fullmatch(MIDDLEWARE_NAME, name):
        raise UnsupportedLabelError(f"{quote_for_message(name)} is not a valid name for a shared middleware")
    notes.append(
        f"denies all requests unless a stack defines {quote_for_message(name)} in 'x-swarmlet: middlewares', "
        "because these labels do not define it as a middleware"
    )
    return {"middlewares": (name,)}


def build_forward_auth(
    address: str, services: Collection[str], request_headers: Sequence[str], response_headers: Sequence[str]
) -> PolicyChanges:
    """Translate forward auth to one of the stack's `services`. Raises `UnsupportedLabelError`."""
    url = AUTH_URL.fullmatch(address)
    if url is None or url["service"] not in services:
        raise UnsupportedLabelError("its auth server is not an http:// service of this stack, use a shared middleware")
    names = (*request_headers, *response_headers)
    if len(names) > HEADERS_MAX or any(header_problem(name, "") for name in names):
        raise UnsupportedLabelError("its auth headers are not a short list of plain names")
    auth = ForwardAuth(
        service=url["service"],
        port=parse_port(url["port"] or str(HTTP_PORT)),
        target=url["target"] or "/",
        request_headers=tuple(request_headers),
        response_headers=tuple(response_headers),
    )
    return {"forward_auth": (auth,)}


def approximate_host(text: str) -> str:
    """Normalize a host name.

    An invalid name is taken to mean unknown hosts of its parent domain: `a?.example.org` becomes `~*.example.org`.
    """
    host = text.strip().lower().removesuffix(".")
    return host if HOST.fullmatch(host) else f"{SOME_HOSTS}*.{host.partition('.')[2]}"


def plain_path_prefix(path: str) -> str:
    """Return the start of a path, up to its first pattern or ambiguous character."""
    match = _PLAIN_PATH.match(path)
    return match[0] if match and match[0].startswith("/") else "/"


def parse_port(value: str) -> int:
    """Parse a port number. Raises `UnsupportedLabelError` if it is invalid."""
    number = int(value) if value.isascii() and value.isdecimal() and len(value) <= PORT_DIGITS_MAX else 0
    if not 1 <= number <= PORT_MAX:
        raise UnsupportedLabelError(f"{quote_for_message(value)} is not a valid port, write one like 8080")
    return number
