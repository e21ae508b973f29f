"""Translate caddy-docker-proxy labels (`caddy: HOST` and its directives) into ingress routes.

Source: https://github.com/lucaslorentz/caddy-docker-proxy#labels-to-caddyfile-conversion. `caddy_0`, `caddy_1` … are
separate sites. Numeric prefixes and suffixes of a directive (`0_reverse_proxy`, `handle_1`) only set its order.

As with Traefik, an unknown directive might restrict access, so the service then gets no routes from its labels.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.errors import shown
from swarmlet.model.service.ingress import HttpPolicy, PlainHttp
from swarmlet.workloads.compose.proxy_labels.words import (
    EVERYBODY,
    INSTEAD,
    Changes,
    HostAndPath,
    Label,
    LabelledRoute,
    NoEffect,
    Untold,
    Warn,
    host_of,
    merged,
)
from swarmlet.workloads.compose.service.ingress import BCRYPT, header_fault

_SITE = re.compile(r"caddy(_[0-9]+)?")
_NUMBERS = re.compile(r"^[0-9]+_|_[0-9]+$")
_ADDRESS = re.compile(r"(?:(?P<scheme>https?)://)?(?P<host>[^:/]*)(?::(?P<port>[0-9]+))?(?P<path>/.*)?")
_UPSTREAMS = re.compile(
    r"((?P<path>/\S*|\*)\s+)?\{\{\s*upstreams(\s+(?P<scheme>[a-z0-9]+))??(\s+(?P<port>[0-9]+))?\s*\}\}"
)
_PATH = re.compile(r"(/[A-Za-z0-9._~!$&'()+,;=:@%/-]*)?\*?")
_REDIRECT = re.compile(r"(?P<to>https?://[A-Za-z0-9.:-]+)\{uri\}(?:\s+(?:permanent|temporary|30[12378]))?")
_WAYS = frozenset({"handle", "handle_path", "redir", "reverse_proxy"})
_SILENT = frozenset({"log", "tls"})
"""Directives ignored without a warning. They do not affect requests, and certificates are automatic."""
_HARMLESS = frozenset({"encode", "handle_errors"})

Site = Mapping[str, Label]
"""A Caddy site's labels, keyed by the part after the site name, such as `tls` or `handle_1.reverse_proxy`."""


class _Way(NamedTuple):
    """A Caddy handler, which proxies or redirects the requests for a path."""

    path: str
    """The path matcher in Caddy's syntax."""
    changes: Changes
    port: int | None = None


def routes_of(labels: Sequence[Label], warn: Warn) -> Iterator[LabelledRoute]:
    """Yield the ingress routes that a service's Caddy labels define, or none if any site is unsupported."""
    sites: dict[str, dict[str, Label]] = defaultdict(dict)
    for label in labels:
        site, _, directive = label.name.partition(".")
        if _SITE.fullmatch(site):
            sites[site][directive] = label
    routes: list[LabelledRoute] = []
    for name, directives in sites.items():
        if "" not in directives:
            continue  # global options
        try:
            routes += _routes(directives, warn)
        except Untold as error:
            reason = f"since Caddy's site {shown(name)} can't be had: {error}"
            warn(directives[""].node, f"nobody answers by these labels, {reason}; {INSTEAD}")
            return
    yield from routes


def _routes(site: Site, warn: Warn) -> Iterator[LabelledRoute]:
    """Yield the routes of one Caddy site. Raises `Untold`."""
    handlers, conditions = list[_Way](), EVERYBODY
    for path, label in site.items():
        first, _, subdirective = path.partition(".")
        directive = _NUMBERS.sub("", first)
        try:
            if directive in _WAYS:
                handlers += _way(directive, _NUMBERS.sub("", subdirective), label, site.get(first))
            else:
                conditions = merged(conditions, _condition(directive, subdirective, label))
        except NoEffect as error:
            warn(label.node, f"{label.name} has no effect: {error}")
    if not handlers:
        raise Untold("it names no service to ask")
    if conditions.get("users") == {}:
        raise Untold("it asks for a password, and nobody has one")
    for host, plain in _addresses(site[""].value):
        for handler in handlers:
            place, settings = _place(host, handler.path), {"plain": plain, **conditions, **handler.changes}
            policy = HttpPolicy(is_exact=place.is_exact, **settings)
            yield LabelledRoute(place, policy, site[""].node, handler.port)


def _way(directive: str, subdirective: str, label: Label, parent: Label | None) -> list[_Way]:
    """Translate a handler directive. `parent` is the label of the directive itself. Raises `Untold`."""
    if directive == "redir" and not subdirective:
        return [_Way("", {"redirect": _redirected(label)})]
    if directive == "reverse_proxy" and not subdirective:
        return [_proxied(label)]
    if directive == "reverse_proxy":
        raise NoEffect("nodes choose among tasks, and connect to them, in their own way")
    if subdirective == "reverse_proxy":
        handler = _proxied(label)
        changes = {**handler.changes, "strips_path": directive == "handle_path"}
        return [handler._replace(path=parent.value if parent else "", changes=changes)]
    if subdirective:
        raise Untold(f"nodes don't know {shown(label.name)}")
    return []


def _condition(directive: str, below: str, label: Label) -> Changes:
    """Translate a directive that is not a handler into policy changes. Raises `Untold`."""
    if directive in _HARMLESS:
        raise NoEffect("nodes pass answers on as they are")
    if directive in _SILENT and not below.startswith("client_auth"):
        return {}
    if directive in ("basic_auth", "basicauth"):
        return {"users": _user(below, label)}
    if directive == "header" and below:
        return {"response_headers": _header(below, label)}
    if directive:
        raise Untold(f"nodes don't know {shown(label.name)}")
    return {}


def _addresses(addresses: str) -> Iterator[tuple[str, PlainHttp]]:
    """Yield each host of a site address list and how it treats plain HTTP. Raises `Untold`."""
    for address in re.split(r"[\s,]+", addresses.strip(" ,")):
        match = _ADDRESS.fullmatch(address)
        if match is None or (match["port"] or "443") not in ("80", "443") or (match["path"] or "/").strip("/*"):
            raise Untold(f"{shown(address)} can't be said, write a host")
        is_plain = match["scheme"] == "http" or match["port"] == "80"
        is_any = match["host"] == "" and match["port"] is not None
        yield "" if is_any else host_of(match["host"]), PlainHttp.SERVE if is_plain else PlainHttp.REDIRECT


def _place(host: str, matcher: str) -> HostAndPath:
    """Convert a Caddy path matcher, which is an exact path or a prefix that ends in `*`."""
    if not _PATH.fullmatch(matcher):
        raise Untold(f"{shown(matcher)} is no path alone, write one like /api/*")
    path = matcher.removesuffix("*")
    return HostAndPath(host, path.rstrip("/") or "/", is_exact=matcher not in ("", "*") and not matcher.endswith("*"))


def _proxied(label: Label) -> _Way:
    """Translate a `reverse_proxy` directive. Raises `Untold`."""
    match = _UPSTREAMS.fullmatch(label.value.strip())
    if match is None or match["scheme"] not in (None, "http", "h2c"):
        raise Untold(f"{shown(label.value)} is more than its own tasks by HTTP, write '{{{{upstreams 80}}}}'")
    port = int(match["port"]) if match["port"] else None
    if port is not None and not 0 < port < 1 << 16:
        raise Untold(f"{port} is no port, write one like 8080")
    return _Way(match["path"] or "", {"is_http2": match["scheme"] == "h2c"}, port)


def _redirected(label: Label) -> str:
    match = _REDIRECT.fullmatch(label.value.strip())
    if match is None:
        # a redirect to a local path leaves other paths unaffected
        kind = NoEffect if label.value.startswith("/") else Untold
        raise kind(f"{shown(label.value)} can't be said, write 'redirect: https://…' for a host and a path")
    return match["to"]


def _user(name: str, label: Label) -> dict[str, str]:
    if not name and label.value in ("", "*", "/*", "bcrypt"):
        return {}
    if not name or not BCRYPT.fullmatch(label.value):
        raise Untold(
            "a user has no password hashed by bcrypt, write what 'caddy hash-password' prints, with each $ twice"
        )
    return {name: label.value}


def _header(name: str, label: Label) -> dict[str, str]:
    """Translate a `header` directive. `-NAME` removes the header."""
    bare, value = name.removeprefix("-"), label.value.strip("\"'` ")
    if problem := header_fault(bare, value):
        raise NoEffect(problem)
    return {bare: "" if name.startswith("-") else value}
