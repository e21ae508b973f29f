"""Dokploy's format: `template.toml` defines variables, the lines of `.env`, routes and files.

Source: `packages/server/src/templates/processors.ts` in https://github.com/Dokploy/dokploy. It differs in three ways.
`${email}` is an address at the user's domain, not a stranger's to whom a password reset would go. A variable that has
a generator's name, such as `password`, keeps one value. If a route's host is `${domain}` itself, so is every
other `${domain}`, which in Dokploy would be a name that nothing serves.
"""

import json
import re
import tomllib
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

from typing_extensions import override

from swarmlet.errors import quote_for_message
from swarmlet.features.templates.core import generators
from swarmlet.features.templates.core.catalogue import TemplateRefused
from swarmlet.features.templates.core.dialect import Dialect, PathMatch, Route
from swarmlet.features.templates.core.documents import Section, Value, expect_mapping, expect_text, wrap_in_list
from swarmlet.features.templates.core.variables import Variables, escape, list_references, substitute
from swarmlet.model.template_passwords import is_own_password

TOKEN_LIFETIME_S = 10 * 365 * 86_400
GUESSABLE_GENERATORS = ("randomPort", "timestamp", "timestamps", "timestampms")
_PLACEHOLDER = re.compile(r"\$\{([^}]{1,500})\}")
_ASSIGNMENT = re.compile(r"\s*(?:export\s+)?([\w.-]+)\s*=(.*)", re.DOTALL)


class Dokploy(Dialect):
    """A template in Dokploy's format."""

    def __init__(self, manifest_text: str, variables: Variables) -> None:
        manifest = _load_manifest(manifest_text)
        config = expect_mapping(manifest.get("config"), "config in template.toml")
        self._variables = variables
        self._definitions = expect_mapping(manifest.get("variables"), "variables in template.toml")
        self._environment = _read_environment(config.get("env"))
        self._hosts: dict[str, str] = {}
        """The host name that replaces each `host` of the routes, such as `${main_domain}`."""

        domains = [expect_mapping(item, "an item of config.domains") for item in wrap_in_list(config.get("domains"))]
        domains = [domain for domain in domains if domain.get("serviceName")]
        domains.sort(key=lambda domain: domain.get("host") != "${main_domain}")
        hosts = [self._assign_host(domain) for domain in domains]
        self.routes = [self._read_route(domain, host) for domain, host in zip(domains, hosts, strict=True)]

        self.files = {}
        for mount in wrap_in_list(config.get("mounts")):
            # Dokploy ignores all other kinds of mounts too.
            if isinstance(mount, dict) and (path := self._read_literal(mount, "filePath")):
                content = expect_text(mount.get("content"), f"the content of {path}")
                self.files[f"../files/{path}"] = self._expand(content, path, escape)

    @override
    def look_up(self, name: str) -> str | None:
        return self._variables.define(f"env:{name}", partial(self._compute_environment_variable, name))

    @override
    def list_env_file(self) -> list[str]:
        return list(self._environment)

    @override
    def adapt_environment(self, environment: dict[str, str | None], scripts: str) -> dict[str, str | None]:
        return environment

    @override
    def adapt_labels(self, service: str, labels: dict[str, str]) -> dict[str, str]:
        return labels

    def _assign_host(self, domain: Section) -> str:
        """Return a route's host. It is always the user's domain or below it, whatever the template names."""
        service = expect_text(domain["serviceName"], "serviceName")
        text = expect_text(domain.get("host"), f"the host of {service}")
        variable = _PLACEHOLDER.fullmatch(text)
        if not text or (variable and variable[1] not in self._definitions):
            host = self._variables.assign_host(f"route:{len(self._variables.hosts)}", service)
            if text == "${domain}":
                self._hosts.setdefault(text, host)
            return host
        self._hosts[text] = self._variables.assign_host(text, _derive_label(variable[1]) if variable else service)
        return self._hosts[text]

    def _read_route(self, domain: Section, host: str) -> Route:
        service = expect_text(domain["serviceName"], "serviceName")
        path = self._read_literal(domain, "path")
        match = PathMatch.SEGMENTS if path.endswith("/") else PathMatch.STRING_PREFIX
        port = self._read_literal(domain, "port")
        return Route(service, host, port, path.rstrip("/"), domain.get("stripPath") == "true", match)

    def _read_literal(self, section: Section, key: str) -> str:
        text = self._expand(expect_text(section.get(key), key), key, escape)
        if list_references(text):
            raise TemplateRefused(f"a {key} in template.toml depends on a random or given value")
        return substitute(text, {})

    def _compute_environment_variable(self, name: str) -> str | None:
        if name not in self._environment:
            # Some templates forget the line that passes on a variable. In Dokploy, their passwords are then empty.
            value = self._find_variable(name)
            if value is None and is_own_password(name):
                value = self._find_variable(name.lower())
            return value or self._variables.offer(name, value)
        text = self._environment[name].strip()
        quote = text[0] if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"" else ""
        text = text[1:-1] if quote else text.partition(" #")[0].rstrip()
        interpolate = partial(self._variables.interpolate, lookup=self.look_up, is_needed=is_own_password(name))
        value = self._expand(text, name, escape if quote == "'" else interpolate)
        # A value from `[variables]` is set there, so that all its uses change together.
        return value if value and _PLACEHOLDER.search(text) else self._variables.offer(name, value)

    def _compute_variable(self, name: str) -> str | None:
        if host := self._hosts.get(f"${{{name}}}"):
            return host
        value = self._expand(expect_text(self._definitions[name], name), name, self._interpolate_if_braced)
        return self._variables.offer_unless_derived(name, value)

    def _interpolate_if_braced(self, text: str) -> str:
        # An unknown `${…}` may be a misspelt generator. It must become neither a literal nor an empty password.
        return self._variables.interpolate(text, self.look_up, is_needed=True) if "${" in text else escape(text)

    def _expand(self, text: str, label: str, convert_rest: Callable[[str], str]) -> str:
        """Replace generators and `[variables]` in a text, and convert the text between them with a function."""
        for expression, host in self._hosts.items():
            if not _PLACEHOLDER.fullmatch(expression) and ("${" in expression or "." in expression):
                text = self._variables.join([text.replace(expression, host)]) if expression in text else text
        pieces = []
        position = 0
        for placeholder in _PLACEHOLDER.finditer(text):
            value = self._evaluate(placeholder[1], label)
            if value is not None:
                pieces += [convert_rest(text[position : placeholder.start()]), value]
                position = placeholder.end()
        return self._variables.join([*pieces, convert_rest(text[position:])])

    def _find_variable(self, name: str) -> str | None:
        if name not in self._definitions:
            return None
        return self._variables.define(f"variable:{name}", partial(self._compute_variable, name))

    def _evaluate(self, expression: str, label: str) -> str | None:
        """Return the value of `${expression}`, or None if it is not Dokploy's."""
        if (value := self._find_variable(expression)) is not None:
            return value
        kind, _, argument = expression.partition(":")
        if expression == "domain":
            return self._hosts.get("${domain}") or self._variables.assign_host(f"${{{label}}}", _derive_label(label))
        if expression == "email":
            return f"admin@{self._variables.installation.domain}"
        if kind in ("timestamps", "timestampms") and argument:
            return _format_timestamp(kind, _parse_time(argument))
        generator = self._select_generator(kind, argument)
        if generator is None and re.fullmatch(r"[a-z]\w*:[1-9]\d+", expression):
            raise TemplateRefused(f"it uses the unknown generator {quote_for_message(expression)}")
        return generator and self._variables.generate(label, generator, is_guessable=kind in GUESSABLE_GENERATORS)

    def _select_generator(self, kind: str, argument: str) -> Callable[[bytes], str] | None:
        length = int(argument) if re.fullmatch("[0-9]{1,9}", argument) else 0
        match kind:
            case "password":
                return partial(generators.generate_text, generators.LOWER_ALPHANUMERIC, length)
            case "base64":
                return partial(generators.generate_base64, length or 32)
            case "hash":
                return partial(generators.generate_text, generators.HEXADECIMAL, length)
            case "jwt" if argument.isdecimal():
                return partial(generators.generate_text, generators.HEXADECIMAL, 2 * length)
            case "jwt":
                return self._prepare_token(*argument.partition(":")[::2])
            case "timestamp" | "timestamps" | "timestampms":
                return lambda _seed: _format_timestamp(kind, self._variables.installation.now)
        plain_generators = {
            "uuid": generators.generate_uuid,
            "username": generators.generate_user,
            "randomPort": generators.generate_port,
        }
        return None if argument else plain_generators.get(kind)

    def _prepare_token(self, key_name: str, claims_name: str) -> Callable[[bytes], str]:
        """Return the generator for `${jwt:KEY:CLAIMS}`, whose optional arguments name variables."""
        key_text = self._find_variable(key_name) or ""
        is_own_name = key_name in self._definitions and not key_text  # as in `secret = "${jwt:secret}"`
        secret_names = set(list_references(key_text)) - self._variables.guessable_values.keys()
        if key_name and not is_own_name and not secret_names:
            raise TemplateRefused(f"it signs a token with {quote_for_message(key_name)}, which is no random value")
        key = substitute(key_text, self._variables.values)
        now = int(self._variables.installation.now)
        claims = {"iss": "dokploy", "iat": now, "exp": now + TOKEN_LIFETIME_S}
        try:
            claims |= json.loads(substitute(self._find_variable(claims_name) or "{}", self._variables.values))
        except (ValueError, TypeError, RecursionError):
            raise TemplateRefused(f"the claims in {quote_for_message(claims_name)} are no JSON object") from None
        return lambda seed: generators.sign_token(claims, key or generators.generate_base64(32, seed))


def _load_manifest(text: str) -> Section:
    try:
        return expect_mapping(_to_value(tomllib.loads(text)), "template.toml")
    except (ValueError, RecursionError) as error:
        raise TemplateRefused(f"template.toml is not valid TOML: {error}") from None


def _to_value(value: object) -> Value:
    if isinstance(value, dict):
        return {key: _to_value(child) for key, child in value.items()}
    if isinstance(value, list):
        return [_to_value(item) for item in value]
    return str(value).lower() if isinstance(value, bool) else str(value)


def _read_environment(section: Value) -> dict[str, str]:
    """Return the values in `config.env`, which is a table or a list of lines. Comments are left out."""
    environment: dict[str, str] = {}
    for item in wrap_in_list(section):
        if isinstance(item, dict):
            environment |= {name: expect_text(value, name) for name, value in item.items() if isinstance(value, str)}
        elif assignment := _ASSIGNMENT.fullmatch(expect_text(item, "an item of config.env")):
            environment[assignment[1]] = assignment[2]
    return environment


def _derive_label(variable: str) -> str:
    return re.sub(r"(?i)_?(domain|host(name)?)$", "", variable) or variable


def _parse_time(text: str) -> float:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise TemplateRefused(f"{quote_for_message(text)} in template.toml is no time") from None
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


def _format_timestamp(kind: str, time: float) -> str:
    return str(int(time if kind == "timestamps" else time * 1000))
