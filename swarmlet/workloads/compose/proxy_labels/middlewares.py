"""Translate Traefik middlewares into route policy settings.

Source: https://doc.traefik.io/traefik/reference/routing-configuration/http/middlewares/overview/. A middleware that is
unknown or cannot be fully translated might restrict access, so its route is not served (`Untold`). Middlewares that
only affect performance or presentation are ignored with a warning.
"""

import re
from collections.abc import Callable, Mapping
from ipaddress import ip_network
from typing import Any

from swarmlet.errors import SwarmletError, shown
from swarmlet.model.quantities import duration_s
from swarmlet.model.service.ingress import PlainHttp, RequestRate
from swarmlet.workloads.compose.proxy_labels.words import (
    Changes,
    HostAndPath,
    Labels,
    NoEffect,
    Untold,
    host_of,
    is_true,
)
from swarmlet.workloads.compose.service.ingress import BCRYPT, header_fault

HARMLESS = frozenset({"circuitbreaker", "compress", "contenttype", "errors", "inflightreq", "retry"})
DIGITS_MAX = 16
TO_HTTPS = {"plain": PlainHttp.REDIRECT}

# A redirect to another host that keeps the rest of the URL: '^https?://www\.(.*)' and 'https://$1'.
_FROM = re.compile(
    r"\^?http(?:s\??|\[s\]\?|\(s\)\?)?:(?:\\?/){2}(?P<www>\(\?:www\\*\.\)\?)?(?P<host>[\w.\\-]*?)(?P<slash>\\?/)?"
    r"\(\.[*+]\)\$?"
)
_TO = re.compile(r"(?P<scheme>https?://)(?P<host>[\w.-]*?)(?P<slash>/)?\$(?:1|\{1\})")


def changes_of(kind: str, options: Labels, place: HostAndPath) -> Changes:
    """Translate one Traefik middleware, other than a chain, into policy changes. Raises `Untold` if unsupported."""
    if kind in HARMLESS:
        raise NoEffect(f"nodes have no '{kind}' (yet), its service has to do without")
    if kind not in _MEANINGS:
        raise Untold(f"nodes have no '{kind}' (yet)")
    return _MEANINGS[kind](options, place)


def _redirect_scheme(options: Labels, _: HostAndPath) -> Changes:
    if _text(options, "scheme").lower() != "https":
        raise NoEffect("clients can be sent to HTTPS alone, write 'http: serve' where they may stay with HTTP")
    return TO_HTTPS


def _redirect_regex(options: Labels, place: HostAndPath) -> Changes:
    """Translate the common `redirectregex` forms, which add or remove `www.` in the host."""
    regex, replacement = _text(options, "regex"), _text(options, "replacement")
    source, target = _FROM.fullmatch(regex), _TO.fullmatch(replacement)
    if source is None or target is None or bool(source["slash"]) != bool(target["slash"]) or not place.host:
        raise NoEffect(f"{shown(regex)} can't be said, write 'redirect: https://…' for a host and a path")
    before, after = source["host"].replace("\\", ""), target["host"]
    if source["slash"]:
        target_host = after if place.host == before else ""
    elif source["www"]:
        target_host = "" if place.host.startswith("www.") else after + place.host
    else:
        target_host = after + place.host.removeprefix(before) if place.host.startswith(before) else ""
    if target_host == place.host:
        return TO_HTTPS if target["scheme"] == "https://" else {}
    return {"redirect": target["scheme"] + host_of(target_host)} if target_host else {}


def _strip_prefix(options: Labels, place: HostAndPath) -> Changes:
    prefixes = [prefix.rstrip("/") for prefix in _listed(options, "prefixes")]
    if place.is_exact or place.path.rstrip("/") not in prefixes:
        raise Untold("a path is taken off only where the rule is for that path: write PathPrefix with the same one")
    return {"strips_path": True}


def _basic_auth(options: Labels, _: HostAndPath) -> Changes:
    users = dict(credentials.partition(":")[::2] for credentials in _listed(options, "users"))
    if not users or "" in users or not all(map(BCRYPT.fullmatch, users.values())):
        raise Untold(
            "passwords can be hashed by bcrypt alone: write what 'htpasswd -nB NAME' prints, with each $ twice"
        )
    return {"users": users}


def _allow_from(options: Labels, _: HostAndPath) -> Changes:
    if any(name.startswith("ipstrategy") for name in options):
        raise Untold(
            "whose word counts for a client's address, nodes know from 'ingress.trusted_proxies': remove ipstrategy"
        )
    try:
        ranges = tuple(str(ip_network(cidr, strict=False)) for cidr in _listed(options, "sourcerange"))
    except ValueError as error:
        raise Untold(f"{error}, write a range like 192.0.2.0/24") from error
    if not ranges:
        raise Untold("it allows no address (a variable that is not set?), write a range like 192.0.2.0/24")
    return {"allow_from": ranges}


def _rate(options: Labels, _: HostAndPath) -> Changes:
    average, burst = _number(options, "average", 0), _number(options, "burst", 1)
    period = _text(options, "period") or "1s"
    try:
        period_s = duration_s(f"{period}s" if period.isdecimal() else period)
    except SwarmletError as error:
        raise Untold(str(error)) from error
    return {"rate": RequestRate(requests_per_s=average / (period_s or 1.0), burst=max(1, burst))} if average else {}


def _buffering(options: Labels, _: HostAndPath) -> Changes:
    return {"body_bytes_max": _number(options, "maxrequestbodybytes", 0)}


_SWITCHES = {
    "framedeny": ("X-Frame-Options", "DENY"),
    "contenttypenosniff": ("X-Content-Type-Options", "nosniff"),
    "browserxssfilter": ("X-XSS-Protection", "1; mode=block"),
}
_VALUES = {
    "customframeoptionsvalue": "X-Frame-Options",
    "contentsecuritypolicy": "Content-Security-Policy",
    "referrerpolicy": "Referrer-Policy",
    "permissionspolicy": "Permissions-Policy",
}
_STRICT = "Strict-Transport-Security"


def _headers(options: Labels, _: HostAndPath) -> Changes:
    request_headers, response_headers, changes = dict[str, str](), dict[str, str](), dict[str, Any]()
    for name, label in options.items():
        header = label.name.rpartition(".")[2]
        if name.startswith("customrequestheaders."):
            request_headers[header] = label.value
        elif name.startswith("customresponseheaders."):
            response_headers[header] = label.value
        elif name in _SWITCHES and is_true(label.value):
            response_headers |= dict([_SWITCHES[name]])
        elif name in _VALUES:
            response_headers[_VALUES[name]] = label.value
        elif name == "stsseconds" and label.value != "0":
            flags = {"stsincludesubdomains": "; includeSubDomains", "stspreload": "; preload"}
            directives = "".join(directive for flag, directive in flags.items() if is_true(_text(options, flag)))
            response_headers[_STRICT] = f"max-age={label.value}{directives}"
        elif name == "sslredirect" and is_true(label.value):
            changes |= TO_HTTPS
    for header_name, value in (*request_headers.items(), *response_headers.items()):
        if problem := header_fault(header_name, value):
            raise Untold(problem)
    changes |= {"request_headers": request_headers, "response_headers": response_headers}
    if any(name.startswith("accesscontrol") for name in options):
        raise NoEffect(
            "nodes don't answer for a service which other sites may ask it (CORS), it has to itself", changes
        )
    return changes


def _text(options: Labels, name: str) -> str:
    return options[name].value.strip() if name in options else ""


def _number(options: Labels, name: str, default: int) -> int:
    digits = _text(options, name) or str(default)
    if not (digits.isascii() and digits.isdecimal() and len(digits) < DIGITS_MAX):
        raise Untold(f"{shown(digits)} is no number, write one like 100")
    return int(digits)


def _listed(options: Labels, name: str) -> list[str]:
    return [item for part in _text(options, name).split(",") if (item := part.strip())]


_MEANINGS: Mapping[str, Callable[[Labels, HostAndPath], Changes]] = {
    "basicauth": _basic_auth,
    "buffering": _buffering,
    "headers": _headers,
    "ipallowlist": _allow_from,
    "ipwhitelist": _allow_from,
    "ratelimit": _rate,
    "redirectregex": _redirect_regex,
    "redirectscheme": _redirect_scheme,
    "stripprefix": _strip_prefix,
}
