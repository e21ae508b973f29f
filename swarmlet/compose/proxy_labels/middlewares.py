"""Translate Traefik middlewares into route policy settings.

Source: https://doc.traefik.io/traefik/reference/routing-configuration/http/middlewares/overview/. Each type has a list
of known options. Any other type or option might restrict access, and raises `UnsupportedLabelError`.
"""

import re
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_network
from typing import Any

from swarmlet.compose.proxy_labels.common import (
    Labels,
    PolicyChanges,
    UnsupportedLabelError,
    build_forward_auth,
    merge_policy_changes,
    plain_path_prefix,
)
from swarmlet.compose.service.ingress import BCRYPT, header_problem, regex_problem
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.quantities import parse_duration_s
from swarmlet.model.service.ingress import PathRewrite, PlainHttpMode, RegexRedirect, RequestRateLimit

IGNORED_MIDDLEWARES = frozenset({"circuitbreaker", "contenttype", "errors", "inflightreq", "retry"})
"""Types that do not decide which clients may reach a service."""
STRIPPED_PREFIXES = "stripped_prefixes"
"""The key in `PolicyChanges` for `stripprefix`. It is no policy field: its translation needs the route's path."""
TRUE = ("true", "True", "TRUE", "t", "T", "1")
FALSE = ("false", "False", "FALSE", "f", "F", "0")
DIGITS_MAX = 16
_FORWARD_AUTH_OPTIONS = (
    "address|trustforwardheader|auth(request|response)headers|addauthcookiestoresponse|max.*bodysize"
)
_REDIRECT_TO_HTTPS = {"plain": PlainHttpMode.REDIRECT}


def apply_middleware(
    earlier_changes: PolicyChanges, name: str, labels: Labels, services: Collection[str], notes: list[str]
) -> PolicyChanges:
    """Add one middleware, other than a chain, to a router's policy. Raises `UnsupportedLabelError`.

    `services` are the stack's possible auth servers. Parts without effect are added to `notes`.
    """
    # Each label is named `type.option`, such as `basicauth.users`, and a middleware must have a single type.
    kind, *other_kinds = {option.partition(".")[0] for option in labels}
    options = {option.partition(".")[2]: label for option, label in labels.items()}
    if other_kinds:
        raise UnsupportedLabelError(f"its middleware {quote_for_message(name)} has several types")
    if kind in IGNORED_MIDDLEWARES:
        notes.append(f"runs without its middleware {quote_for_message(name)}: '{kind}' is not supported")
        return earlier_changes
    if kind == "forwardauth":
        reject_unknown_options(kind, options, _FORWARD_AUTH_OPTIONS)
        cookies = ["Set-Cookie"] if list_option(options, "addauthcookiestoresponse") else []
        request_headers = list_option(options, "authrequestheaders")
        response_headers = list_option(options, "authresponseheaders") + cookies
        changes = build_forward_auth(text_option(options, "address"), services, request_headers, response_headers)
    elif kind in _TRANSLATORS:
        translate, known_pattern = _TRANSLATORS[kind]
        reject_unknown_options(kind, options, known_pattern)
        changes = translate(options)
    else:
        raise UnsupportedLabelError(f"the ingress does not support {quote_for_message(kind)}")
    if any(option.startswith("accesscontrol") for option in options):
        notes.append(f"runs without the CORS options of {quote_for_message(name)}: the service must handle CORS")
    _check_order(earlier_changes, changes, name)
    return merge_policy_changes(earlier_changes, changes)


def reject_unknown_options(owner: str, options: Collection[str], known_pattern: str) -> None:
    """Raise `UnsupportedLabelError` for an option that does not match the pattern `known_pattern`."""
    for option in options:
        if not re.fullmatch(known_pattern, option):
            raise UnsupportedLabelError(f"the ingress does not support {quote_for_message(f'{owner}.{option}')}")


def text_option(options: Labels, name: str) -> str:
    """Return an option's value, or "" if it is missing."""
    return options[name].value.strip() if name in options else ""


def list_option(options: Labels, name: str) -> list[str]:
    """Return the items of a comma-separated option."""
    parts = text_option(options, name).split(",")
    return [part.strip() for part in parts if part.strip()]


def duration_option(options: Labels, name: str, default_s: float) -> float:
    """Return a duration in seconds, or the default if it is missing or 0. Raises `UnsupportedLabelError`."""
    text = text_option(options, name) or "0"
    text_with_unit = f"{text}s" if text.isdecimal() else text
    try:
        duration_s = parse_duration_s(text_with_unit)
    except SwarmletError as error:
        raise UnsupportedLabelError(str(error)) from error
    return duration_s if duration_s > 0 else default_s


def _check_order(earlier_changes: PolicyChanges, changes: PolicyChanges, name: str) -> None:
    """Reject a middleware that reads a path or header which an earlier middleware has changed.

    In Traefik it would see the changed request, but swarmlet's ingress would show it the original one.
    """
    edits_path = earlier_changes.keys() & {STRIPPED_PREFIXES, "rewrites"}
    # An edit of X-Forwarded-Proto is tolerated: the ingress sets that header itself from the client's scheme.
    edits_headers = {header.lower() for header in earlier_changes.get("request_headers", ())} - {"x-forwarded-proto"}
    reads_path = changes.keys() & {STRIPPED_PREFIXES, "regex_redirects", "forward_auth"}
    reads_headers = changes.keys() & {"users", "forward_auth"}
    if (edits_path and reads_path) or (edits_headers and reads_headers):
        raise UnsupportedLabelError(f"{quote_for_message(name)} follows a middleware that edits the request")


def _translate_redirect_scheme(options: Labels) -> PolicyChanges:
    if text_option(options, "scheme") != "https" or text_option(options, "port") not in ("", "443"):
        raise UnsupportedLabelError("'redirectscheme' is only supported for HTTPS on port 443")
    return _REDIRECT_TO_HTTPS


def _check_substitution(pattern: str, replacement: str) -> dict[str, Any]:
    """Validate a regex and its replacement, and return them as the fields of a redirect or rewrite."""
    if problem := regex_problem(pattern, replacement):
        raise UnsupportedLabelError(problem)
    return {"pattern": pattern, "replacement": replacement}


def _translate_redirect_regex(options: Labels) -> PolicyChanges:
    substitution = _check_substitution(text_option(options, "regex"), text_option(options, "replacement"))
    return {"regex_redirects": (RegexRedirect(**substitution, is_permanent=text_option(options, "permanent") in TRUE),)}


def _build_rewrite(pattern: str, replacement: str) -> PolicyChanges:
    """Return the policy change that rewrites the request path. In `replacement`, a literal `$` is written `$$`."""
    return {"rewrites": (PathRewrite(**_check_substitution(pattern, replacement)),)}


def _translate_replace_path_regex(options: Labels) -> PolicyChanges:
    return _build_rewrite(text_option(options, "regex"), text_option(options, "replacement"))


def _translate_replace_path(options: Labels) -> PolicyChanges:
    return _build_rewrite("^.*", text_option(options, "path").replace("$", "$$"))


def _translate_add_prefix(options: Labels) -> PolicyChanges:
    return _build_rewrite("^/", text_option(options, "prefix").replace("$", "$$") + "/")


def _translate_strip_prefix(options: Labels) -> PolicyChanges:
    prefixes = tuple(list_option(options, "prefixes"))
    if any(plain_path_prefix(prefix) != prefix for prefix in prefixes):
        raise UnsupportedLabelError("'stripprefix' is only supported for plain paths, write one like /api")
    return {STRIPPED_PREFIXES: prefixes}


def _translate_basic_auth(options: Labels) -> PolicyChanges:
    users = {}
    for credentials in list_option(options, "users"):
        user, _, password_hash = credentials.partition(":")
        users[user] = password_hash
    if not users or "" in users or not all(map(BCRYPT.fullmatch, users.values())):
        raise UnsupportedLabelError(
            "only bcrypt password hashes are supported: write the output of 'htpasswd -nB NAME', with each $ doubled"
        )
    # Setting a header to the empty string removes it.
    removal = {"request_headers": {"Authorization": ""}} if text_option(options, "removeheader") in TRUE else {}
    return {"users": users, **removal}


def _translate_ip_allow_list(options: Labels) -> PolicyChanges:
    try:
        ranges = tuple(str(ip_network(cidr, strict=False)) for cidr in list_option(options, "sourcerange"))
    except ValueError as error:
        raise UnsupportedLabelError(f"{error}, write a range like 192.0.2.0/24") from error
    if not ranges:
        raise UnsupportedLabelError(
            "it allows no address (a variable that is not set?), write a range like 192.0.2.0/24"
        )
    return {"allow_from": ranges}


def _translate_rate_limit(options: Labels) -> PolicyChanges:
    average = _number_option(options, "average", default=0)
    burst = _number_option(options, "burst", default=1)
    period_s = duration_option(options, "period", default_s=1.0)
    if average == 0:  # no limit, as in Traefik
        return {}
    return {"rate": RequestRateLimit(requests_per_s=average / period_s, burst=max(1, burst))}


def _translate_buffering(options: Labels) -> PolicyChanges:
    limit_bytes = _number_option(options, "maxrequestbodybytes", default=0)
    return {"body_bytes_max": limit_bytes} if limit_bytes else {}


_FLAG_HEADERS = {
    "framedeny": ("X-Frame-Options", "DENY"),
    "contenttypenosniff": ("X-Content-Type-Options", "nosniff"),
    "browserxssfilter": ("X-XSS-Protection", "1; mode=block"),
}
"""The boolean options of the `headers` middleware, and the response header and value that each sets."""
_VALUE_HEADERS = {
    "custombrowserxssvalue": "X-XSS-Protection",
    "customframeoptionsvalue": "X-Frame-Options",
    "contentsecuritypolicy": "Content-Security-Policy",
    "contentsecuritypolicyreportonly": "Content-Security-Policy-Report-Only",
    "referrerpolicy": "Referrer-Policy",
    "featurepolicy": "Feature-Policy",
    "permissionspolicy": "Permissions-Policy",
}
"""The options of the `headers` middleware whose value becomes the value of a response header."""
_HEADER_OPTIONS = "|".join((
    *_FLAG_HEADERS, *_VALUE_HEADERS, r"custom(request|response)headers\..+", "accesscontrol.+", "addvaryheader",
    "sts(seconds|includesubdomains|preload)", "forcestsheader", "ssl(temporary)?redirect", "hostsproxyheaders",
    r"sslproxyheaders\..+",
))  # fmt: skip


def _translate_headers(options: Labels) -> PolicyChanges:
    """Translate the `headers` middleware into request headers, response headers and a redirect to HTTPS."""
    request_headers: dict[str, str] = {}
    response_headers: dict[str, str] = {}
    changes: dict[str, Any] = {}
    for name, label in options.items():
        header = label.name.rpartition(".")[2]  # from the label, because `name` has lost its capitals
        if name.startswith("customrequestheaders."):
            request_headers[header] = label.value
        elif name.startswith("customresponseheaders."):
            response_headers[header] = label.value
        elif name in _FLAG_HEADERS and label.value in TRUE:
            flag_header, flag_value = _FLAG_HEADERS[name]
            response_headers[flag_header] = flag_value
        elif name in _VALUE_HEADERS:
            response_headers[_VALUE_HEADERS[name]] = label.value
        elif name == "stsseconds" and label.value != "0":
            directives = [f"max-age={label.value}"]
            if text_option(options, "stsincludesubdomains") in TRUE:
                directives.append("includeSubDomains")
            if text_option(options, "stspreload") in TRUE:
                directives.append("preload")
            response_headers["Strict-Transport-Security"] = "; ".join(directives)
        elif name in ("sslredirect", "ssltemporaryredirect") and label.value in TRUE:
            changes |= _REDIRECT_TO_HTTPS

    for header_name, value in (*request_headers.items(), *response_headers.items()):
        if problem := header_problem(header_name, value):
            raise UnsupportedLabelError(problem)
    return changes | {"request_headers": request_headers, "response_headers": response_headers}


def _number_option(options: Labels, name: str, default: int) -> int:
    digits = text_option(options, name) or str(default)
    if not (digits.isascii() and digits.isdecimal() and len(digits) < DIGITS_MAX):
        raise UnsupportedLabelError(f"{quote_for_message(digits)} is not a valid number, write one like 100")
    return int(digits)


_TRANSLATORS: Mapping[str, tuple[Callable[[Labels], PolicyChanges], str]] = {
    "addprefix": (_translate_add_prefix, "prefix"),
    "basicauth": (_translate_basic_auth, "users|realm|removeheader"),
    "buffering": (_translate_buffering, "(max|mem)requestbodybytes|(max|mem)responsebodybytes|retryexpression"),
    # The option "" is the label that ends at the type, as in `compress=true`.
    "compress": (lambda options: {"compresses": text_option(options, "") not in FALSE}, ".*"),
    "headers": (_translate_headers, _HEADER_OPTIONS),
    "ipallowlist": (_translate_ip_allow_list, "sourcerange|rejectstatuscode"),
    "ipwhitelist": (_translate_ip_allow_list, "sourcerange"),
    "ratelimit": (_translate_rate_limit, "average|burst|period"),
    "redirectregex": (_translate_redirect_regex, "regex|replacement|permanent"),
    "redirectscheme": (_translate_redirect_scheme, "scheme|permanent|port"),
    "replacepath": (_translate_replace_path, "path"),
    "replacepathregex": (_translate_replace_path_regex, "regex|replacement"),
    "stripprefix": (_translate_strip_prefix, "prefixes|forceslash"),
}
"""Each type's translator, and the pattern of its known options."""
