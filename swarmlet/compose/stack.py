"""The entry points of the Compose parser, which turn file contents into a stack or a list of errors.

Stages: merge all files into one tree (`files`), parse the top-level declarations, then parse the services (`service`).
From interpolation onwards, errors are collected, so that the first one in the file is reported first and `check_stack`
can report all.

The parser does no I/O. The caller supplies all files and variables, and `CachingLookup` records which were needed.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain

from swarmlet.compose.files.assembly import StackAssembler
from swarmlet.compose.ingress import add_ingress_routes
from swarmlet.compose.keys import read_named_entries
from swarmlet.compose.normalization import scalar_text
from swarmlet.compose.parse_context import (
    DEFAULT_NETWORK,
    ComposeError,
    ComposeInputs,
    ComposeWarning,
    ParseContext,
    ParseDiagnostics,
    RelativeMount,
    RelativePath,
    SecretSource,
    compose_error_at,
)
from swarmlet.compose.scalars import expect_mapping
from swarmlet.compose.service.build import BUILT_TAG, BuildSpec
from swarmlet.compose.service.ingress import RouteCertificate
from swarmlet.compose.service.lifecycle import is_service_enabled
from swarmlet.compose.service.network import check_port_conflicts
from swarmlet.compose.service.relative_paths import RelativePaths
from swarmlet.compose.service.service import ParsedService, ServiceFields
from swarmlet.compose.spelling import warn_about_converted_scalars
from swarmlet.compose.top_level import TopLevelFields
from swarmlet.compose.tree.interpolation import chain_variables
from swarmlet.compose.validation import (
    Services,
    check_conflicting_keys,
    check_fixed_addresses,
    check_host_names,
    check_pods,
    resolve_allowed_callers,
    resolve_dependencies,
    resolve_shared_networks,
)
from swarmlet.compose.yaml_nodes import MappingEntry, Node, SourceLocation, get_mapping_value, walk_tree
from swarmlet.errors import quote_for_message
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN
from swarmlet.model.image_reference import qualify_as_docker
from swarmlet.model.quantities import format_size
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec, default_network_name
from swarmlet.model.spec_size import SERVICE_BYTES_MAX, STACK_BYTES_MAX, measure_spec

_NAME_REMEDY = "write up to 63 lower-case letters, digits, - and _ (a letter or digit first and last)"
STACK_VARIABLE = "COMPOSE_PROJECT_NAME"
"""The variable that holds the stack's name. As in Compose, it overrides the client's value."""


@dataclass(frozen=True, slots=True)
class ParsedStack:
    """The result of parsing a stack's Compose files: service specs, errors and warnings."""

    name: str
    services: Mapping[str, ServiceSpec]
    errors: tuple[ComposeError, ...]
    warnings: tuple[ComposeWarning, ...]
    written: Services = field(default_factory=dict, repr=False)
    encryptable_contents: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Contents that the client may encrypt because peers need not read them, in base64 by secret id."""
    relative_mounts: Sequence[RelativeMount] = ()
    relative_paths: Mapping[str, RelativePath] = field(default_factory=dict)
    """By the name of the bundle's config, which is in `Mount.seed` or `FileMount.source`."""
    builds: Mapping[str, BuildSpec] = field(default_factory=dict)
    """The images to build, by service."""
    tree: Node | None = field(default=None, repr=False)
    """The merged and interpolated files from which the services were parsed."""
    substituted: Collection[tuple[str, str]] = field(default=(), repr=False)
    """The names and values of the variables in `tree`."""
    content_sources: Mapping[str, SecretSource] = field(default_factory=dict)
    """Where on the client the contents of configs and secrets are, by secret id."""

    @property
    def spec(self) -> StackSpec:
        """The stack spec to deploy."""
        return StackSpec(name=self.name, services=dict(self.services))

    @property
    def all_builds(self) -> dict[str, BuildSpec]:
        """The builds of inactive profiles too, since others can use them as base images."""
        return _list_builds(self.written)

    @property
    def certificates(self) -> list[RouteCertificate]:
        """The distinct TLS certificates that ingress routes take from secrets."""
        certificates = []
        for name in self.services:
            for route in self.written[name].keys.ours.ingress:
                if route.certificate:
                    certificates.append(route.certificate)
        return list(dict.fromkeys(certificates))

    def source_location_of(self, service: str, key: str) -> SourceLocation | None:
        """Return the source location of a service's key, such as `ports.8080` or `deploy.replicas`.

        Falls back to the start of the service, and returns None for an unknown service.
        """
        parsed = self.written.get(service)
        if parsed is None:
            return None
        name, _, item = key.partition(".")
        node: Node | None = None
        if name == "ports":
            for parsed_port in parsed.ports:
                if item == str(parsed_port.port.published or parsed_port.port.target):
                    node = parsed_port.node
                    break
        elif name == "volumes":
            # `item` is a path in the container. The innermost mount around it counts, and the last among equals.
            mounts = reversed((*parsed.keys.volumes, *parsed.keys.tmpfs))
            enclosing = [mount for mount in mounts if f"{item}/".startswith(f"{mount.mount.target.rstrip('/')}/")]
            if enclosing:
                node = max(enclosing, key=lambda mount: len(mount.mount.target)).node
        elif name == "x-swarmlet" and item in parsed.keys.ours.keys:
            node = parsed.keys.ours.node_for_key(item)

        if not node and name:
            node = parsed.keys.node_for_key(name)
        return (node or parsed.keys.node).place


def parse_stack(name: str, given: ComposeInputs) -> ParsedStack:
    """Parse a stack's Compose files for deployment.

    Raises:
        ComposeError: The first error in file order. Its `others` attribute holds the rest.
    """
    parsed = _parse(name, given, deploying=True)
    if parsed.errors:
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]
    return parsed


def check_stack(name: str, given: ComposeInputs) -> ParsedStack:
    """Validate a stack's Compose files and return all errors and warnings without raising.

    Missing things that only a deploy needs, such as secret contents, are not errors.
    """
    return _parse(name, given, deploying=False)


def declared_name(provisional: str, given: ComposeInputs) -> str | None:
    """Return the top-level `name` after merging and interpolation, or None if it is missing or unreadable.

    `provisional` is the value of `COMPOSE_PROJECT_NAME` while the files are read.
    """
    findings = ParseDiagnostics(given.sources[0].filename)
    given = replace(given, variables=chain_variables({STACK_VARIABLE: provisional}, given.variables))
    reading = ParseContext(findings, given, provisional, False)
    with suppress(ComposeError), findings.collect_errors():
        return TopLevelFields(StackAssembler(reading).assemble(), reading).name or None
    return None


def _parse(name: str, given: ComposeInputs, deploying: bool) -> ParsedStack:
    """Parse as much of the stack as possible, collecting errors in the result."""
    findings = ParseDiagnostics(given.sources[0].filename)
    given = replace(given, variables=chain_variables({STACK_VARIABLE: name}, given.variables))
    reading = ParseContext(findings, given, name, deploying)
    written: Services = {}
    specs: dict[str, ServiceSpec] = {}
    builds: dict[str, BuildSpec] = {}
    assembly = StackAssembler(reading)
    tree = None
    with suppress(ComposeError), findings.collect_errors():
        if not re.fullmatch(NAME_PATTERN, name):
            place = SourceLocation(given.sources[0].filename, 1, 1)
            raise ComposeError(place, "", f"{quote_for_message(name)} is not a valid stack name, {_NAME_REMEDY}")
        tree = assembly.assemble()
        written, specs, builds = _parse_stack_services(tree, assembly, reading)
    return ParsedStack(
        name,
        specs,
        findings.errors(),
        findings.warnings(),
        written,
        reading.encryptable_contents,
        reading.relative_mounts,
        reading.relative_paths,
        builds,
        tree,
        assembly.substituted,
        content_sources=reading.content_sources,
    )


def _parse_stack_services(
    root: Node, assembly: StackAssembler, reading: ParseContext
) -> tuple[Services, dict[str, ServiceSpec], dict[str, BuildSpec]]:
    warn_about_converted_scalars(root, reading)
    reading = replace(reading, used_contents=_find_used_contents(root, reading.given.profiles))
    file = TopLevelFields(root, reading)
    if file.name and file.name != reading.stack:
        mismatch = f"deployed as {quote_for_message(reading.stack)}, not as {quote_for_message(file.name)}"
        reading.warn(
            file.node_for_key("name") or root, f"the stack is {mismatch}: the name in the command takes precedence"
        )

    if file.services is None:
        raise file.missing_key_error("has no 'services', write 'services:'")
    declared = replace(
        reading,
        volumes=file.volumes if file.has_key("volumes") else {},
        networks=file.networks if file.has_key("networks") else {DEFAULT_NETWORK: default_network_name(reading.stack)},
        contents={"configs": file.configs, "secrets": file.secrets},
    )
    names = [entry.key for entry in expect_mapping(file.services).entries]
    parsed = _parse_services(file.services, declared, assembly.broken)
    if not names:
        raise compose_error_at(file.services, "declares no service, write at least one")

    # Only the services that the active profiles enable are deployed.
    left_out = {name: service for name, service in parsed.items() if service.keys.reading.is_left_out}
    enabled = {name: service for name, service in parsed.items() if name not in left_out}
    active, builds = _use_built_images(enabled, reading)
    # Keep the names of services that failed to parse, because other services may refer to them.
    names = [name for name in names if name in active or name not in parsed]
    if reading.deploying and not names and not reading.findings.errors():
        raise compose_error_at(file.services, _empty_stack_message(left_out))

    # Resolve and check everything that involves several services.
    active = resolve_shared_networks(active, names, reading)
    published = {name: service.ports for name, service in active.items() if service.spec.template.published_ports}
    check_port_conflicts(published, reading)
    check_fixed_addresses(active, reading)
    active = resolve_allowed_callers(active, [*names, *parsed], reading)
    active = add_ingress_routes(active, parsed, assembly.documents, reading)
    depends_on = resolve_dependencies(active, names, left_out, reading)

    awaited_services = set()
    for conditions in depends_on.values():
        for name, condition in conditions.items():
            if condition == DependencyCondition.COMPLETED:
                awaited_services.add(name)
    specs = {}
    for name, service in active.items():
        specs[name] = service.spec_with_dependencies(depends_on[name], is_awaited=name in awaited_services)

    check_host_names(active, reading)
    check_pods(active, specs.values(), reading)
    if not reading.findings.errors():  # the limit of a single key gives better advice
        _check_sizes(active, specs)
    return parsed, specs, builds


def _check_sizes(parsed: Services, specs: Mapping[str, ServiceSpec]) -> None:
    """Reject a service or stack that is too large. Agents do not parse in their own process, so none sees it."""
    total_bytes = 0
    for name, spec in specs.items():
        size_bytes = measure_spec(spec)
        total_bytes += size_bytes
        if size_bytes > SERVICE_BYTES_MAX:
            sizes = f"{format_size(size_bytes)} of settings, and {format_size(SERVICE_BYTES_MAX)} are allowed"
            raise compose_error_at(parsed[name].keys.node, f"has {sizes}: move long values or lists to a config")
        if total_bytes > STACK_BYTES_MAX:
            problem = f"takes the stack over {format_size(STACK_BYTES_MAX)} of settings"
            raise compose_error_at(parsed[name].keys.node, f"{problem}: split the stack")


def _parse_services(node: Node, reading: ParseContext, broken: Collection[str]) -> dict[str, ParsedService]:
    """Parse the services by name, skipping those that fail to parse."""

    def service(entry: MappingEntry) -> ServiceFields | None:
        if entry.key in broken:
            return None
        remedy = "write up to 63 letters, digits and _ . - (a letter, digit or _ first)"
        if not re.fullmatch(SERVICE_NAME_PATTERN, entry.key):
            raise compose_error_at(entry, f"{quote_for_message(entry.key)} is not a valid service name, {remedy}")
        is_enabled = is_service_enabled(entry.value, reading.given.profiles)
        return ServiceFields(entry.value, replace(reading, is_left_out=not is_enabled))

    declared = {name: keys for name, keys in read_named_entries(node, service, reading).items() if keys}
    mounts = chain.from_iterable(keys.mounts_by_target().values() for keys in declared.values())
    paths = RelativePaths(mounts, reading)

    parsed: dict[str, ParsedService] = {}
    for name, keys in declared.items():
        with reading.collect_errors():
            result = keys.to_parsed_service(name, None if keys.reading.is_left_out else paths)
            check_conflicting_keys(result)
            parsed[name] = result
    return parsed


def _find_used_contents(root: Node, profiles: frozenset[str]) -> frozenset[tuple[str, str]]:
    """Return the configs and secrets that enabled services may refer to, by section and name, before parsing them."""
    services = getattr(get_mapping_value(root, "services"), "entries", ())
    used_contents = set()
    for service in services:
        if not is_service_enabled(service.value, profiles):
            continue
        for section in ("configs", "secrets"):
            # Any text below these keys counts as a name. Ingress routes in `x-swarmlet` refer to contents too.
            for key in (section, "x-swarmlet"):
                references = get_mapping_value(service.value, key)
                if references is None:
                    continue
                for node in walk_tree(references):
                    used_contents.add((section, scalar_text(node)))
    return frozenset(used_contents)


def _empty_stack_message(left_out: Services) -> str:
    """Explain why no service is left to deploy. An empty stack is rejected because it would stop everything."""
    distinct_profiles: set[str] = set()
    for service in left_out.values():
        distinct_profiles.update(service.keys.profiles)
    profiles = sorted(distinct_profiles)
    option = f"'--profile {profiles[0]}'"
    others = f" ({', '.join(profiles)} or '*' for all)" if len(profiles) > 1 else ""
    return f"every service is skipped, since none of their profiles is active: deploy with {option}{others}"


def _list_builds(services: Services) -> dict[str, BuildSpec]:
    builds = {}
    for name, service in services.items():
        keys = service.keys
        if keys.build:
            builds[name] = keys.build.to_build_spec(name, keys.platform, service.spec.template.image)
    return builds


def _use_built_images(services: Services, reading: ParseContext) -> tuple[Services, dict[str, BuildSpec]]:
    """Give the services with `build`, and those that name their images, the images in the cluster's registry."""
    builds = _list_builds(services)
    builders = {builds[name].image: name for name in reversed(builds)}
    result = dict(services)
    for name, service in services.items():
        if builder := name if name in builds else builders.get(qualify_as_docker(service.spec.template.image)):
            digest = reading.given.built.get(builder)
            image = f"{builds[builder].repository}:{BUILT_TAG}" + (f"@{digest}" if digest else "")
            # Compose files say `never` or `build` to avoid a registry, but a node has no other source for this image.
            result[name] = service.with_template(image=image, pull_policy=PullPolicy.MISSING)
    return result, builds
