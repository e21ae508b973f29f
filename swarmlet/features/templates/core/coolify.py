"""Coolify's format: variables whose names ask for random values and routes, and files inside of mounts.

Source: `serviceParser`, `generateEnvValue` and `fqdnLabelsForTraefik` in https://github.com/coollabsio/coolify.
It differs in two ways, where Coolify's result cannot work. A name like `SERVICE_PASSWORD_MY_DB` gets a password instead
of nothing. `SERVICE_URL_APP_3000` has no `:3000`, since only the ingress is reachable under that host name.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial

from typing_extensions import override

from swarmlet.compose.tree.interpolation import parse_template
from swarmlet.features.templates.core import generators
from swarmlet.features.templates.core.catalogue import read_header
from swarmlet.features.templates.core.dialect import Dialect, Route
from swarmlet.features.templates.core.documents import Section, expect_text, list_texts, read_environment, wrap_in_list
from swarmlet.features.templates.core.variables import Variables, escape, normalize_name, substitute

TOKEN_LIFETIME_S = 100 * 365 * 86_400
_RANDOM = re.compile(
    r"SERVICE_(?P<kind>PASSWORDWITHSYMBOLS|PASSWORD|BASE64|REALBASE64|HEX|USER|LOWERCASEUSER|SUPABASE(ANON|SERVICE))"
    r"(_(?P<length>\d{1,9}))?(_.+)?"
)
_ADDRESS = re.compile(r"SERVICE_(?P<kind>URL|FQDN)_(?P<name>.+?)(_(?P<port>\d{1,5}))?")
_REFERENCE = re.compile(r"\$\{?([A-Za-z_]\w*)", re.ASCII)
_MIDDLEWARE_LABEL = re.compile(r"traefik\.http\.middlewares\.([^.]+)")
_IMAGE_THAT_KEEPS_PATH = re.compile("appwrite|ghost|rybbit")
_PROBED_PORT = re.compile(r"(?:localhost|127\.0\.0\.1|0\.0\.0\.0):(\d{1,5})")


class Coolify(Dialect):
    """A template in Coolify's format."""

    def __init__(self, compose: str, services: Mapping[str, Section], variables: Variables) -> None:
        self._variables = variables
        self._services = services
        self._environments = {name: read_environment(service, name) for name, service in services.items()}
        self._defaults: dict[str, str] = {}
        """The uninterpolated values that one service's environment gives to variables of the whole template."""
        self._locations: dict[tuple[str, str], str] = {}
        """The host and path of each route, by the name and the port in its variable."""
        self.routes = []
        self.files = {}
        for name, service in services.items():
            self._read_defaults(self._environments[name])
            self._read_files(name, service)
        self._read_routes(read_header(compose).get("port", "").partition(",")[0])

    @override
    def look_up(self, name: str) -> str | None:
        return self._variables.define(name, partial(self._compute, name))

    @override
    def list_env_file(self) -> list[str]:
        names = list(self._defaults)
        for text in list_texts(dict(self._services)):
            names += filter(_is_magic, _REFERENCE.findall(text))
        return list(dict.fromkeys(names))

    @override
    def adapt_environment(self, environment: dict[str, str | None], scripts: str) -> dict[str, str | None]:
        adapted: dict[str, str | None] = {}
        for name, value in environment.items():
            if not _ADDRESS.fullmatch(name):
                adapted[name] = f"${{{name}:-}}" if value == "" and name.isidentifier() else value
        # Coolify gives every variable to every container. Here a container gets those that its scripts read.
        for name in _REFERENCE.findall(scripts):
            if name in self._defaults or _is_magic(name):
                adapted.setdefault(name, None)
        return adapted

    @override
    def adapt_labels(self, service: str, labels: dict[str, str]) -> dict[str, str]:
        # Coolify adds each middleware that a service defines or lists to all of that service's routes.
        middlewares = [match[1] for match in map(_MIDDLEWARE_LABEL.match, labels) if match]
        middlewares += filter(None, labels.get("coolify.traefik.middlewares", "").split(","))
        adapted = dict(labels)
        for number, route in enumerate(self.routes):
            if middlewares and route.service == service:
                router = f"traefik.http.routers.coolify-{number}"
                adapted[f"{router}.rule"] = f"Host(`{route.host}`) && PathPrefix(`{route.path or '/'}`)"
                adapted[f"{router}.middlewares"] = ",".join(dict.fromkeys(middlewares))
        return {name: escape(text) for name, text in adapted.items()}  # it does not interpolate labels

    def _compute(self, name: str) -> str | None:
        if random := _RANDOM.fullmatch(name):
            generator = self._select_generator(random["kind"], int(random["length"] or 32))
            return self._variables.generate(name.removeprefix("SERVICE_"), generator)
        if address := _ADDRESS.fullmatch(name):
            key = normalize_name(address["name"])
            location = self._locations.get((key, address["port"] or "")) or self._locations.get((key, ""))
            location = location or self._variables.assign_host(key, key)
            return f"https://{location}" if address["kind"] == "URL" else location
        for service in self._services:
            if name == f"SERVICE_NAME_{normalize_name(service)}":
                return escape(service)
        default = self._defaults.get(name)
        return self._variables.offer_unless_derived(
            name, default and self._variables.interpolate(default, self.look_up)
        )

    def _select_generator(self, kind: str, length: int) -> Callable[[bytes], str]:
        match kind:
            case "PASSWORD" | "BASE64":  # despite its name, the latter is no base64
                return partial(generators.generate_text, generators.ALPHANUMERIC, length)
            case "PASSWORDWITHSYMBOLS":
                return partial(generators.generate_with_symbols, length)
            case "REALBASE64":
                return partial(generators.generate_base64, length)
            case "HEX":
                return partial(generators.generate_text, generators.HEXADECIMAL, length)
            case "USER" | "LOWERCASEUSER":
                return generators.generate_user
        key = substitute(self.look_up("SERVICE_PASSWORD_JWT") or "", self._variables.values)
        now = int(self._variables.installation.now)
        role = "anon" if kind == "SUPABASEANON" else "service_role"
        claims = {"iss": "supabase", "iat": now, "exp": now + TOKEN_LIFETIME_S, "role": role}
        return lambda _seed: generators.sign_token(claims, key)

    def _read_defaults(self, environment: Mapping[str, str | None]) -> None:
        """Record `KEY=$SERVICE_…` as the value of KEY, and `KEY=${NAME:-x}` and `KEY=${NAME:?x}` as that of NAME."""
        for key, value in environment.items():
            if not value or not value.startswith("$"):
                continue
            reference, *other_parts = parse_template(value)
            if isinstance(reference, str):
                continue
            if _is_magic(reference.name):
                self._defaults.setdefault(key, value)
            elif reference.operand and not other_parts and "+" not in reference.operator:
                operand = value.removeprefix(f"${{{reference.name}{reference.operator}").removesuffix("}")
                self._defaults.setdefault(reference.name, operand)

    def _read_files(self, name: str, service: Section) -> None:
        for mount in wrap_in_list(service.get("volumes")):
            if isinstance(mount, dict) and mount.get("content") is not None:
                source = expect_text(mount.get("source"), f"the source of a file of {name}")
                self.files[source] = escape(expect_text(mount["content"], f"the content of {source}"))

    def _read_routes(self, main_port: str) -> None:
        """Add a route for each variable like `SERVICE_URL_APP_3000` that a service declares."""
        declarations = self._list_declarations()
        # An address without a port comes last if it is also declared with one, and so becomes its other name.
        names_with_port = {address["name"] for _, address, _ in declarations if address["port"]}
        declarations.sort(
            key=lambda declaration: declaration[1]["name"] in names_with_port and not declaration[1]["port"]
        )
        # The user's domain goes to the route with the port in the header.
        declarations.sort(key=lambda declaration: declaration[1]["port"] != main_port)
        is_single = len({service for service, _, _ in declarations}) == 1
        for service, address, path in declarations:
            name = normalize_name(address["name"])
            earlier_hosts = [route.host for route in self.routes if route.service == service]
            if earlier_hosts and not address["port"] and not path:  # it is another name for the service's address
                self._locations.setdefault((name, ""), earlier_hosts[0])
                continue
            probed_ports = _PROBED_PORT.findall(" ".join(list_texts(self._services[service].get("healthcheck"))))
            port = address["port"] or (main_port if is_single else "") or next(iter(probed_ports), "")

            # One name with several ports needs a host for each.
            host = self._variables.assign_host(name, name)
            if any((route.host, route.path) == (host, path) and route.port != port for route in self.routes):
                host = self._variables.assign_host(f"{name}_{port}", f"{name}-{port}")
            # Coolify removes the path before forwarding, except for a few applications. It also compresses responses.
            image = str(self._services[service].get("image"))
            strips_path = bool(path) and not _IMAGE_THAT_KEEPS_PATH.search(image)
            self.routes.append(Route(service, host, port, path, strips_path, compresses=True))
            self._locations.setdefault((name, ""), host + escape(path))
            self._locations.setdefault((name, port), host + escape(path))

    def _list_declarations(self) -> list[tuple[str, re.Match[str], str]]:
        """Return the service, the variable and the path of each route."""
        declarations = []
        for service, environment in self._environments.items():
            for key, value in environment.items():
                if address := _ADDRESS.fullmatch(key):
                    path = value.rstrip("/") if value and value.startswith("/") else ""
                    declarations.append((service, address, path))

        # A service also gets a route if it only uses the address that is named after it.
        declared_names = {normalize_name(address["name"]) for _, address, _ in declarations}
        for service, environment in self._environments.items():
            for name in _REFERENCE.findall(" ".join(filter(None, environment.values()))):
                address = _ADDRESS.fullmatch(name)
                if address and address["name"] == normalize_name(service) and address["name"] not in declared_names:
                    declarations.append((service, address, ""))
        return declarations


def _is_magic(name: str) -> bool:
    return bool(_RANDOM.fullmatch(name) or _ADDRESS.fullmatch(name))
