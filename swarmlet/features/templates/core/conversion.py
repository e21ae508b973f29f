"""The conversion of a template into a Compose project.

The project is built anew from the keys that are listed here, so a key that Compose gains later is refused until
somebody has judged it. Keys that give access to the host pass through, because the cluster's policy decides about them.
"""

import posixpath
import re
from dataclasses import dataclass, field

from swarmlet.errors import quote_for_message
from swarmlet.features.templates.core.catalogue import Template, TemplateFormat, TemplateRefused
from swarmlet.features.templates.core.coolify import Coolify
from swarmlet.features.templates.core.dialect import Dialect, PathMatch, Route
from swarmlet.features.templates.core.documents import (
    Section,
    Unquoted,
    Value,
    dump_document,
    expect_mapping,
    expect_text,
    list_texts,
    load_document,
    read_environment,
    read_labels,
    wrap_in_list,
)
from swarmlet.features.templates.core.dokploy import Dokploy
from swarmlet.features.templates.core.published_passwords import PublishedPasswords, Text, TextKind
from swarmlet.features.templates.core.routers import ENABLE_LABEL, add_labelled_routes
from swarmlet.features.templates.core.storage import Mount, Names, Storage, parse_mount, shorten_home_directory
from swarmlet.features.templates.core.variables import (
    RANDOM_PREFIX,
    VALUE_PREFIX,
    Installation,
    Setting,
    Variables,
    escape,
    list_references,
    normalize_name,
    substitute,
)
from swarmlet.model import template_passwords as passwords
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed

COMPOSE_FILE = "compose.yaml"
SERVICES_MAX = 100
LOOPBACK = "127.0.0.1"
ARGUMENT_SEPARATOR = "\x1f"
"""Joins the items of a command. Regular expressions take it for white space."""
# fmt: off
COPIED_KEYS = frozenset({
    "cap_add", "cap_drop", "cgroup", "command", "container_name", "cpu_shares", "cpus", "cpuset", "depends_on",
    "devices", "dns", "dns_opt", "dns_search", "domainname", "entrypoint", "expose", "extra_hosts", "gpus", "group_add",
    "healthcheck", "hostname", "image", "init", "ipc", "links", "logging", "mem_limit", "mem_reservation",
    "mem_swappiness", "memswap_limit", "network_mode", "oom_score_adj", "pid", "pids_limit", "platform", "privileged",
    "profiles", "pull_policy", "read_only", "restart", "runtime", "security_opt", "shm_size", "stdin_open",
    "stop_grace_period", "stop_signal", "sysctls", "tmpfs", "tty", "ulimits", "user", "userns_mode", "uts",
    "working_dir",
})
# fmt: on
"""The keys of a service in which only variables are replaced."""
CONVERTED_KEYS = frozenset({"configs", "deploy", "env_file", "environment", "networks", "ports", "secrets", "volumes"})
OMITTED_KEYS = frozenset({"annotations", "external_links", "labels", "x-swarmlet"})
"""Keys that could claim host names, or reach other stacks or the engine. `routers` reads routes from the labels."""
DEPLOY_KEYS = ("mode", "replicas", "resources", "restart_policy")
TOP_LEVEL_KEYS = frozenset({"configs", "name", "networks", "secrets", "services", "version", "volumes"})


@dataclass(frozen=True)
class Project:
    """A converted template."""

    files: dict[str, str]
    """By relative path, beginning with the Compose file."""
    variables: dict[str, str] = field(repr=False)
    """The values of the stored variables that it needs, except for missing settings."""
    settings: list[Setting]
    uses: dict[str, list[str]]
    """The environment variables that get each random value."""
    urls: list[str]
    hosts: set[str]
    """The host names of its routes."""
    global_names: set[str]
    """The names in the cluster of its volumes and networks."""
    notes: list[str]

    @property
    def missing_variables(self) -> list[str]:
        """The stored variables that it needs, and for which the user has yet to give values."""
        return [VALUE_PREFIX + setting.name for setting in self.settings if setting.is_missing]


def convert_template(template: Template, installation: Installation) -> Project:
    """Return the project for a template. Raises `SwarmletError` if it cannot be converted."""
    return _Conversion(template, installation).build_project()


class _Conversion:
    def __init__(self, template: Template, installation: Installation) -> None:
        self._template = template
        self._document = load_document(template.compose, template.id)
        for key in self._document.keys() - TOP_LEVEL_KEYS:
            if not key.startswith("x-"):
                raise TemplateRefused(f"it has the key {quote_for_message(key)}, which templates may not use")
        services = expect_mapping(self._document.get("services"), "services")
        if len(services) > SERVICES_MAX:
            raise TemplateRefused(f"it has more than {SERVICES_MAX} services")
        self._services = {name: expect_mapping(service, name) for name, service in services.items()}

        self._variables = Variables(installation)
        self._dialect: Dialect
        if template.format is TemplateFormat.COOLIFY:
            self._dialect = Coolify(template.compose, self._services, self._variables)
        else:
            self._dialect = Dokploy(template.manifest, self._variables)
        labels = {name: self._read_traefik_labels(name, service) for name, service in self._services.items()}
        self._routing = add_labelled_routes(self._dialect.routes, labels, self._variables.hosts.values())

        self._mounts: dict[str, list[Mount]] = {}
        all_mounts = []
        for name, service in self._services.items():
            self._mounts[name] = self._read_mounts(name, service)
            all_mounts += self._mounts[name]
        files = {path: self._use_https(content) for path, content in self._dialect.files.items()}
        self._storage = Storage(files, all_mounts)
        self._network_names = Names()
        self._networks: Section = {}
        self._omitted_keys = {"x-swarmlet"} & self._document.keys()
        self._has_default_login = passwords.documents_default_login(
            template.description, template.compose, template.manifest
        )

    def build_project(self) -> Project:
        self._require_plain_volumes()
        services = {name: self._convert_service(name, service) for name, service in self._services.items()}
        urls = self._add_routes(services)
        password_notes = self._replace_published_passwords(services)
        self._variables.require_known_settings()

        sections: Section = {
            "name": self._variables.installation.stack,
            "services": dict(services),
            "volumes": self._storage.volumes,
            "networks": self._networks,
            "configs": self._storage.configs,
        }
        compose = self._format_header() + dump_document({key: value for key, value in sections.items() if value})
        files = {COMPOSE_FILE: compose, **self._storage.files}
        stack = self._variables.installation.stack
        return Project(
            files=files,
            variables=self._variables.values,
            settings=list(self._variables.settings.values()),
            uses=self._list_uses(services),
            urls=urls,
            hosts={route.host for route in self._routing.routes},
            global_names={f"{stack}_{name}" for name in (*self._storage.volumes, *self._networks, "default")},
            notes=self._describe_default_login() + password_notes + self._list_conversion_notes(services),
        )

    def _convert_service(self, name: str, service: Section) -> Section:
        converted: Section = {}
        for key, value in service.items():
            if key in COPIED_KEYS:
                converted[key] = self._interpolate(value, is_needed=key == "image")
            elif key in OMITTED_KEYS:
                self._omitted_keys.add(key)
            elif key == "build":
                raise TemplateRefused(f"{name} builds its image, and templates may only run published images")
            elif key not in CONVERTED_KEYS and key != "exclude_from_hc" and not key.startswith("x-"):
                raise TemplateRefused(f"{name} has the key {quote_for_message(key)}, which templates may not use")

        # Admission lets a deployer of the whole cluster run any stack's images.
        image_text = expect_text(converted.get("image"), f"{name}.image")
        image = ImageReference.parse(substitute(image_text, self._variables.values))
        if image is not None and is_pushed(image.repository):
            raise TemplateRefused(f"{name} runs an image from the cluster's own registry, which templates may not use")

        volumes, configs = self._storage.convert_mounts(self._mounts[name])
        volumes += [self._interpolate(item) for item in wrap_in_list(service.get("volumes")) if _is_tmpfs(item)]
        configs += self._convert_configs(name, service)
        scripts = list_texts([converted.get(key) for key in ("command", "entrypoint", "healthcheck")])
        for config in configs:
            scripts.append(self._storage.contents[str(expect_mapping(config, name)["source"])])
        published_ports, exposed_ports = self._convert_ports(service)
        deploy = expect_mapping(service.get("deploy"), f"{name}.deploy")
        self._omitted_keys |= {f"deploy.{key}" for key in ("labels", "placement") if key in deploy}

        sections: Section = {
            "environment": self._convert_environment(name, service, substitute("\n".join(scripts), {})),
            "ports": published_ports,
            "expose": [*wrap_in_list(converted.pop("expose", None)), *exposed_ports],
            "volumes": volumes,
            "configs": configs,
            "networks": self._convert_networks(name, service),
            "deploy": {key: self._interpolate(deploy[key]) for key in DEPLOY_KEYS if key in deploy},
        }
        if volumes and deploy.get("replicas", "1") not in ("0", "1"):
            sections["x-swarmlet"] = {"volume_mode": "shared"}  # as under Docker
        return converted | {key: value for key, value in sections.items() if value}

    def _interpolate(self, value: Value, *, is_needed: bool = False) -> Value:
        if isinstance(value, dict):
            return {key: self._interpolate(child, is_needed=is_needed) for key, child in value.items()}
        if isinstance(value, list):
            return [self._interpolate(item, is_needed=is_needed) for item in value]
        if value is None or isinstance(value, Unquoted):
            return value
        return self._use_https(self._variables.interpolate(value, self._dialect.look_up, is_needed=is_needed))

    def _use_https(self, text: str) -> str:
        """Change the scheme of the template's own URLs. Dokploy's assume plain HTTP, which would break their links."""
        for host in self._variables.hosts.values():
            text = re.sub(rf"\b(http|ws)://({re.escape(host)})(?![\w.:-])", r"\1s://\2", text)
        return text

    def _convert_environment(self, name: str, service: Section, scripts: str) -> Section:
        environment: dict[str, str | None] = {}
        for item in wrap_in_list(service.get("env_file")):
            path = expect_text(item.get("path") if isinstance(item, dict) else item, f"{name}.env_file")
            if posixpath.normpath(path) != ".env":
                raise TemplateRefused(f"{name} reads {quote_for_message(path)}, and templates may read only .env")
            environment |= dict.fromkeys(self._dialect.list_env_file())
        environment |= read_environment(service, name)

        converted: Section = {}
        program = _name_program(service)
        for key, text in self._dialect.adapt_environment(environment, scripts).items():
            is_password = passwords.is_own_password(key, program) or passwords.is_own_token(key, program)
            if text is not None:
                converted[key] = self._interpolate(text, is_needed=is_password and self._is_unset(text))
            elif (value := self._dialect.look_up(key)) is not None:
                converted[key] = self._use_https(value)
            elif is_password and key.isidentifier():
                converted[key] = self._interpolate(f"${{{key}}}")
            # Any other name without a value is left out, because it would take the value in the user's shell.
            if is_password and converted.get(key) == "":
                converted[key] = self._ask_for_empty_password(key, text or "")
        return converted

    def _ask_for_empty_password(self, key: str, text: str) -> str:
        """Return the reference to the setting that fills an empty password, or "" if the user has left it empty."""
        names = [name for name in re.findall(r"\$\{?(\w+)", text) if normalize_name(name) in self._variables.settings]
        if any(map(self._variables.is_given, names)):
            return ""
        return self._variables.require(names[0] if names else key)

    def _is_unset(self, text: str) -> bool:
        """Return whether a text consists of one variable that the template does not define."""
        reference = re.fullmatch(r"\$\{?(\w+)\}?", text)
        return reference is not None and self._dialect.look_up(reference[1]) is None

    def _read_traefik_labels(self, name: str, service: Section) -> dict[str, str]:
        """Return a service's labels for HTTP routes as literal texts. A stored variable appears as its name."""
        labels = {}
        for key, text in self._dialect.adapt_labels(name, read_labels(service, name)).items():
            if key == ENABLE_LABEL or key.startswith("traefik.http."):
                labels[key] = substitute(self._variables.interpolate(text, self._dialect.look_up), {})
        return labels

    def _read_mounts(self, name: str, service: Section) -> list[Mount]:
        """Return a service's mounts with literal paths, so that no later value can change what is mounted."""
        values = self._variables.values
        mounts = []
        for item in wrap_in_list(service.get("volumes")):
            if _is_tmpfs(item):
                continue
            if isinstance(item, dict) and item.get("content") is not None:
                mounts.append(parse_mount(item, f"a mount of {name}"))  # `Dialect.files` has it under this very source
                continue
            interpolated = self._interpolate(item, is_needed=True)
            references = list_references(" ".join(list_texts(interpolated)))
            if any(reference.startswith(RANDOM_PREFIX) for reference in references):
                raise TemplateRefused(f"a mount of {name} depends on a random value")
            if not values.keys() >= set(references):
                continue  # a setting is missing, so the project cannot be installed yet
            if isinstance(interpolated, dict):
                literal: Value = {key: substitute(str(text), values) for key, text in interpolated.items() if text}
            else:
                literal = substitute(expect_text(interpolated, f"a mount of {name}"), values)
            mount = parse_mount(literal, f"a mount of {name}")
            mounts.append(mount if references else shorten_home_directory(mount))  # a setting is the user's own path
        return mounts

    def _require_plain_volumes(self) -> None:
        """Refuse volumes that would mount a file system. The names of all others, external or not, are made anew."""
        for name, volume in expect_mapping(self._document.get("volumes"), "volumes").items():
            options = self._interpolate(expect_mapping(volume, f"the volume {name}").get("driver_opts"))
            if any(list_texts(options)):
                raise TemplateRefused(f"the volume {name} has driver_opts, which templates may not use")

    def _convert_configs(self, name: str, service: Section) -> list[Value]:
        """Return the items that mount the template's own configs and secrets. The cluster encrypts both alike."""
        items: list[Value] = []
        for kind, folder in (("configs", "/"), ("secrets", "/run/secrets")):
            declarations = expect_mapping(self._document.get(kind), kind)
            for item in wrap_in_list(self._interpolate(service.get(kind))):
                options = item if isinstance(item, dict) else {"source": item}
                source = expect_text(options.get("source"), f"{name}.{kind}")
                target = substitute(expect_text(options.get("target"), f"{name}.{kind}") or source, {})
                content = self._read_content(source, expect_mapping(declarations.get(source), source))
                mounted = self._storage.mount_config(
                    f"{kind}:{source}", source, content, posixpath.join(folder, target)
                )
                items.append(mounted | {key: options[key] for key in ("uid", "gid", "mode") if key in options})
        return items

    def _read_content(self, name: str, declaration: Section) -> str:
        if "content" in declaration:
            return expect_text(self._interpolate(declaration["content"]), name)
        if "environment" in declaration:
            variable = expect_text(declaration["environment"], name)
            return expect_text(self._interpolate(f"${{{variable}}}", is_needed=True), name)
        if "file" in declaration:
            return self._storage.find_file(expect_text(declaration["file"], name))
        raise TemplateRefused(f"it mounts the config or secret {quote_for_message(name)}, which it does not supply")

    def _convert_ports(self, service: Section) -> tuple[list[Value], list[Value]]:
        """Return the ports to publish, and those to expose. A port without a number on the host is not published."""
        published_ports: list[Value] = []
        exposed_ports: list[Value] = []
        for port in wrap_in_list(self._interpolate(service.get("ports"), is_needed=True)):
            if isinstance(port, str) and ":" not in substitute(port, {}):
                exposed_ports.append(port)
            elif isinstance(port, dict) and not port.get("published"):
                exposed_ports.append(port.get("target"))
            else:
                # Beside a route, a port is for another protocol, or is held as a way past that route.
                is_the_login_page = self._has_default_login and not self._routing.routes
                published_ports.append(_bind_to_loopback(port) if is_the_login_page else port)
        return published_ports, exposed_ports

    def _convert_networks(self, name: str, service: Section) -> Section:
        """Return a service's networks, which all belong to this stack, whatever the template calls them."""
        listed = self._interpolate(service.get("networks"))
        if not isinstance(listed, dict):
            listed = {expect_text(item, f"{name}.networks"): None for item in wrap_in_list(listed)}
        if listed and self._template.format is TemplateFormat.COOLIFY:
            listed.setdefault("default", None)  # Coolify connects all services of a template

        declarations = expect_mapping(self._document.get("networks"), "networks")
        networks: Section = {}
        for key, options in listed.items():
            network = self._network_names.assign(key, key)
            declaration = expect_mapping(declarations.get(key), f"the network {key}")
            kept_keys = [kept_key for kept_key in ("internal", "ipam") if kept_key in declaration]
            self._networks[network] = {kept_key: self._interpolate(declaration[kept_key]) for kept_key in kept_keys}
            networks[network] = options or {}
        return networks

    def _add_routes(self, services: dict[str, Section]) -> list[str]:
        """Give the services their routes, and return the URLs."""
        routes_by_service: dict[str, list[Value]] = {}
        urls: list[str] = []
        scopes: set[tuple[str, bool]] = set()
        for route in self._routing.routes:
            if route.service not in services:
                raise TemplateRefused(f"it has a route to {quote_for_message(route.service)}, which is no service")
            url = f"https://{route.host}{route.path}"
            # An exact path and a prefix may have the same URL.
            scope = (url, route.match is PathMatch.EXACT)
            if scope in scopes:
                continue
            scopes.add(scope)
            if url not in urls and not route.is_denied:
                urls.append(url)
            routes_by_service.setdefault(route.service, []).append(self._convert_route(route))
        for name, routes in routes_by_service.items():
            extension = expect_mapping(services[name].get("x-swarmlet"), name)
            services[name]["x-swarmlet"] = extension | {"ingress": routes}
        return urls

    def _convert_route(self, route: Route) -> Section:
        path = escape(route.path)
        options: Section = {
            "host": route.host,
            "port": Unquoted(route.port) if re.fullmatch("[0-9]+", route.port) else escape(route.port),
            "path": {route.match.value: path} if path and route.match is not PathMatch.SEGMENTS else path,
            "protocol": "h2c" if route.is_http2 else None,
            "timeout": "0s",  # Traefik, for which both formats are written, has none
        }
        flags = {
            "strip_path": route.strips_path,
            "compress": route.compresses,
            "internal": self._has_default_login,
            "deny": route.is_denied,
        }
        options |= {key: Unquoted("true") for key, is_set in flags.items() if is_set}
        return {key: value for key, value in options.items() if value}

    def _list_uses(self, services: dict[str, Section]) -> dict[str, list[str]]:
        uses: dict[str, list[str]] = {name: [] for name in self._variables.values if name.startswith(RANDOM_PREFIX)}
        for name, service in services.items():
            for key, text in expect_mapping(service.get("environment"), name).items():
                for reference in uses.keys() & list_references(str(text)):
                    uses[reference].append(f"{key} in {name}")
        return uses

    def _replace_published_passwords(self, services: dict[str, Section]) -> list[str]:
        """Replace the passwords in variables, commands and files, and return a note on those that need a value."""
        variables: dict[tuple[str, str], Text] = {}
        commands: list[Text] = []
        users_by_config: dict[str, set[str]] = {}
        for name, service in services.items():
            for key, content in expect_mapping(service.get("environment"), name).items():
                variables[name, key] = Text(TextKind.VARIABLE, key, [name], str(content))
            commands += [_join_arguments(name, holder[key]) for holder, key in _list_commands(name, service)]
            for config in wrap_in_list(service.get("configs")):
                users_by_config.setdefault(str(expect_mapping(config, name)["source"]), set()).add(name)
        files = [
            Text(TextKind.FILE, name, users, self._storage.contents[name]) for name, users in users_by_config.items()
        ]

        programs = {name: _name_program(service) for name, service in services.items()}
        public_services = {route.service for route in self._routing.routes}
        public_services.update(name for name, service in services.items() if "ports" in service)
        published = PublishedPasswords(self._variables, programs, public_services)
        published.replace([*variables.values(), *commands, *files])

        for (name, key), variable in variables.items():
            expect_mapping(services[name]["environment"], name)[key] = variable.render()
        remaining_commands = iter(commands)
        for name, service in services.items():
            for holder, key in _list_commands(name, service):
                command = next(remaining_commands)
                if command.new_values:
                    is_list = isinstance(holder[key], list)
                    holder[key] = list(command.render().split(ARGUMENT_SEPARATOR)) if is_list else command.render()
        for file in files:
            self._storage.set_content(file.name, file.render())

        settings = [self._variables.settings[name] for name in published.open_settings]
        examples = [f"{setting.name} ({quote_for_message(substitute(setting.default, {}))})" for setting in settings]
        cause = "These published values need a certain form, or an image may rely on them, so none is generated"
        return [f"{cause}: {', '.join(examples)}."] if examples else []

    def _describe_default_login(self) -> list[str]:
        if not self._has_default_login:
            return []
        if self._routing.routes:
            limit = "its routes admit only private networks"
            restriction = "'internal: true'"
        else:
            limit = f"its ports listen only on {LOOPBACK}"
            restriction = "that address"
        return [
            f"The template documents a default login, so {limit}. Change that login, for example through an SSH "
            f"tunnel. Then remove {restriction} from {COMPOSE_FILE}, and deploy."
        ]

    def _list_conversion_notes(self, services: dict[str, Section]) -> list[str]:
        """Return the sentences about the parts of the template that are left out, or may not work."""
        routed_hosts = {route.host for route in self._routing.routes}
        texts = list_texts([*services.values(), *self._storage.contents.values()])
        used_hosts = set(re.findall(r"[a-z0-9.-]+", " ".join(texts))).intersection(self._variables.hosts.values())
        optional_services = {name for name, service in services.items() if service.get("profiles")}
        portless_services = set[str]()
        for route in self._routing.routes:
            if not route.port and services[route.service].keys().isdisjoint(("expose", "ports")):
                portless_services.add(route.service)
        storage = self._storage
        routing = self._routing
        closed_routes = {route.host + (route.path or "/") for route in routing.routes if route.is_denied}

        names_by_sentence = {
            "These keys of the template are left out": self._omitted_keys,
            "These routers in its labels are left out": routing.omitted_routers,
            "Its labels have further settings for these routes, which are left out": routing.simplified_routes,
            "Its labels may restrict these routes, so they have 'deny: true' until you replace it": closed_routes,
            "These services have a profile, so are neither deployed nor checked against the policy": optional_services,
            "The template uses these host names, but has no route for them": used_hosts - routed_hosts,
            "The template names no port for these services, so their routes go to port 80": portless_services,
            "The template supplies no file for these mounts, which become empty directories": storage.unsupplied_files,
            "These files are empty, and the application cannot write them": storage.empty_files,
        }
        notes = [f"{sentence}: {', '.join(sorted(names))}." for sentence, names in names_by_sentence.items() if names]
        if not self._routing.routes:
            notes.append("The template has no route.")
        return notes

    def _format_header(self) -> str:
        template = self._template
        lines = [f"Converted by swarmlet from the template {template.id}. It is now yours to edit and deploy."]
        lines.append(f"Origin: {template.source}")
        if template.commit:
            lines.append(f"Commit: {template.commit}")
        lines.append(f"Licence: {template.licence or 'not stated'}")
        if template.documentation:
            lines.append(f"Documentation: {template.documentation}")
        lines.append(f"{RANDOM_PREFIX}* and {VALUE_PREFIX}* are stored in the cluster: see 'swarmlet env ls --reveal'.")
        return "".join(f"# {line}\n" for line in lines) + "\n"


def _is_tmpfs(mount: Value) -> bool:
    return isinstance(mount, dict) and mount.get("type") == "tmpfs"


def _bind_to_loopback(port: Value) -> Value:
    if isinstance(port, dict):
        return port | {"host_ip": LOOPBACK}
    # The colon in a reference such as `${NAME:?}` separates nothing.
    *_address, published, target = re.split(r":(?!\?)", str(port))
    return f"{LOOPBACK}:{published}:{target}"


def _name_program(service: Section) -> str:
    return passwords.name_program(str(service.get("image")))


def _list_commands(name: str, service: Section) -> list[tuple[Section, str]]:
    """Return the mapping and the key of each of a service's commands."""
    healthcheck = expect_mapping(service.get("healthcheck"), f"{name}.healthcheck")
    places = [(service, "entrypoint"), (service, "command"), (healthcheck, "test")]
    return [(holder, key) for holder, key in places if holder.get(key)]


def _join_arguments(service: str, command: Value) -> Text:
    """Return a command as one text, since an option and its password may be two items of a list."""
    arguments = [expect_text(item, f"a command of {service}") for item in wrap_in_list(command)]
    if any(ARGUMENT_SEPARATOR in argument for argument in arguments):
        raise TemplateRefused(f"a command of {service} has a control character")
    return Text(TextKind.COMMAND, "", [service], ARGUMENT_SEPARATOR.join(arguments))
