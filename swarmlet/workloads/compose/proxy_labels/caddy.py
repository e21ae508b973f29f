"""The labels of lucaslorentz/caddy-docker-proxy: `caddy: HOST` and what else a Caddyfile would say of that site.

Source: https://github.com/lucaslorentz/caddy-docker-proxy#labels-to-caddyfile-conversion. `caddy_0`, `caddy_1` … are
sites of their own; numbers before and behind a directive (`0_reverse_proxy`, `handle_1`) only order them.

As with Traefik, a directive that is not known here may keep strangers out: then nobody answers by these labels.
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
"""They say nothing of requests and answers. Certificates look after themselves."""
_HARMLESS = frozenset({"encode", "handle_errors"})

Site = Mapping[str, Label]
"""Its directives, with what is below them, by what follows the site's name: `tls`, `handle_1.reverse_proxy`."""


class _Way(NamedTuple):
    """Who answers."""

    path: str
    """As Caddy matches it."""
    changes: Changes
    port: int | None = None


def routes_of(labels: Sequence[Label], warn: Warn) -> Iterator[LabelledRoute]:
    sites: dict[str, dict[str, Label]] = defaultdict(dict)
    for label in labels:
        site, _, directive = label.name.partition(".")
        if _SITE.fullmatch(site):
            sites[site][directive] = label
    found: list[LabelledRoute] = []
    for name, directives in sites.items():
        if "" not in directives:
            continue  # options for all sites
        try:
            found += _routes(directives, warn)
        except Untold as untold:
            why = f"since Caddy's site {shown(name)} can't be had: {untold}"
            warn(directives[""].node, f"nobody answers by these labels, {why}; {INSTEAD}")
            return
    yield from found


def _routes(site: Site, warn: Warn) -> Iterator[LabelledRoute]:
    """Raises `Untold`."""
    ways, conditions = list[_Way](), EVERYBODY
    for path, label in site.items():
        first, _, below = path.partition(".")
        directive = _NUMBERS.sub("", first)
        try:
            if directive in _WAYS:
                ways += _way(directive, _NUMBERS.sub("", below), label, site.get(first))
            else:
                conditions = merged(conditions, _condition(directive, below, label))
        except NoEffect as without:
            warn(label.node, f"{label.name} has no effect: {without}")
    if not ways:
        raise Untold("it names no service to ask")
    if conditions.get("users") == {}:
        raise Untold("it asks for a password, and nobody has one")
    for host, plain in _addresses(site[""].value):
        for way in ways:
            place, said = _place(host, way.path), {"plain": plain, **conditions, **way.changes}
            policy = HttpPolicy(is_exact=place.is_exact, **said)
            yield LabelledRoute(place, policy, site[""].node, way.port)


def _way(directive: str, below: str, label: Label, above: Label | None) -> list[_Way]:
    """`above`: what stands at the directive itself. Raises `Untold`."""
    if directive == "redir" and not below:
        return [_Way("", {"redirect": _redirected(label)})]
    if directive == "reverse_proxy" and not below:
        return [_proxied(label)]
    if directive == "reverse_proxy":
        raise NoEffect("nodes choose among tasks, and connect to them, in their own way")
    if below == "reverse_proxy":
        way = _proxied(label)
        changes = {**way.changes, "strips_path": directive == "handle_path"}
        return [way._replace(path=above.value if above else "", changes=changes)]
    if below:
        raise Untold(f"nodes don't know {shown(label.name)}")
    return []


def _condition(directive: str, below: str, label: Label) -> Changes:
    """Raises `Untold`."""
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


def _addresses(written: str) -> Iterator[tuple[str, PlainHttp]]:
    """Hosts, and what becomes of plain HTTP there. Raises `Untold`."""
    for each in re.split(r"[\s,]+", written.strip(" ,")):
        found = _ADDRESS.fullmatch(each)
        if found is None or (found["port"] or "443") not in ("80", "443") or (found["path"] or "/").strip("/*"):
            raise Untold(f"{shown(each)} can't be said, write a host")
        is_plain = found["scheme"] == "http" or found["port"] == "80"
        is_any = found["host"] == "" and found["port"] is not None
        yield "" if is_any else host_of(found["host"]), PlainHttp.SERVE if is_plain else PlainHttp.REDIRECT


def _place(host: str, written: str) -> HostAndPath:
    """`written`: a path as Caddy matches it: alone, or with `*` all that begins so."""
    if not _PATH.fullmatch(written):
        raise Untold(f"{shown(written)} is no path alone, write one like /api/*")
    path = written.removesuffix("*")
    return HostAndPath(host, path.rstrip("/") or "/", is_exact=written not in ("", "*") and not written.endswith("*"))


def _proxied(label: Label) -> _Way:
    """Raises `Untold`."""
    found = _UPSTREAMS.fullmatch(label.value.strip())
    if found is None or found["scheme"] not in (None, "http", "h2c"):
        raise Untold(f"{shown(label.value)} is more than its own tasks by HTTP, write '{{{{upstreams 80}}}}'")
    port = int(found["port"]) if found["port"] else None
    if port is not None and not 0 < port < 1 << 16:
        raise Untold(f"{port} is no port, write one like 8080")
    return _Way(found["path"] or "", {"is_http2": found["scheme"] == "h2c"}, port)


def _redirected(label: Label) -> str:
    found = _REDIRECT.fullmatch(label.value.strip())
    if found is None:
        kind = NoEffect if label.value.startswith("/") else Untold  # all other paths are answered as before
        raise kind(f"{shown(label.value)} can't be said, write 'redirect: https://…' for a host and a path")
    return found["to"]


def _user(name: str, label: Label) -> dict[str, str]:
    if not name and label.value in ("", "*", "/*", "bcrypt"):
        return {}
    if not name or not BCRYPT.fullmatch(label.value):
        raise Untold(
            "a user has no password hashed by bcrypt, write what 'caddy hash-password' prints, with each $ twice"
        )
    return {name: label.value}


def _header(name: str, label: Label) -> dict[str, str]:
    """`-NAME` takes one out."""
    bare, value = name.removeprefix("-"), label.value.strip("\"'` ")
    if fault := header_fault(bare, value):
        raise NoEffect(fault)
    return {bare: "" if name.startswith("-") else value}
