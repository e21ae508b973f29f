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
from swarmlet.compose.ingress import add_ingress_routes, has_unread_access_rules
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
from swarmlet.compose.survival import replicate_volumes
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
from swarmlet.compose.variable_use import VariableUse, describe_variable_use
from swarmlet.compose.yaml_nodes import MappingEntry, Node, SourceLocation, get_mapping_value, walk_tree
from swarmlet.errors import quote_for_message
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN
from swarmlet.model.image_reference import qualify_as_docker
from swarmlet.model.images import NO_BUILD_DIGEST
from swarmlet.model.quantities import format_size
from swarmlet.model.rehearsals import RehearsalOverrides
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec, default_network_name
from swarmlet.model.spec_size import SERVICE_BYTES_MAX, STACK_BYTES_MAX, measure_spec
from swarmlet.model.warnings import WarningKind
from swarmlet.model.written_values import select_compose_files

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
    parsed_services: Services = field(default_factory=dict, repr=False)
    """Every declared service with its Compose keys and source locations, including those of inactive profiles."""
    encryptable_contents: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The config and secret contents that the client may send encrypted, in base64 by secret id."""
    relative_mounts: Sequence[RelativeMount] = ()
    relative_paths: Mapping[str, RelativePath] = field(default_factory=dict)
    """The relative paths that services mount. Each one's content is stored as a config, whose name is the key.

    Mounts refer to that name in `Mount.seed` and `FileMount.source`.
    """
    builds: Mapping[str, BuildSpec] = field(default_factory=dict)
    """The images to build, by service."""
    tree: Node | None = field(default=None, repr=False)
    """The merged and interpolated files from which the services were parsed."""
    substituted: Collection[tuple[str, str]] = field(default=(), repr=False)
    """The names and values of the variables in `tree`."""
    content_sources: Mapping[str, SecretSource] = field(default_factory=dict)
    """The file or variable on the client that holds each config and secret, by secret id."""
    rehearsal_overrides: Mapping[str, RehearsalOverrides] = field(default_factory=dict)
    """By service, for those that declare some."""
    compose_texts: tuple[str, ...] = field(default=(), repr=False)
    """The texts of the Compose files, including those that others include or extend."""
    image_places: Mapping[str, SourceLocation] = field(default_factory=dict)
    """Where each service's `image` is written."""
    services_with_unread_rules: Collection[str] = ()
    """The services whose routes may lack access rules that were written for another proxy."""
    variable_use: VariableUse = field(default_factory=VariableUse)

    @property
    def spec(self) -> StackSpec:
        """The stack spec to deploy."""
        return StackSpec(name=self.name, services=dict(self.services))

    @property
    def all_builds(self) -> dict[str, BuildSpec]:
        """All builds, including those of inactive services, whose images other builds may use as a base."""
        return _list_builds(self.parsed_services)

    @property
    def certificates(self) -> list[RouteCertificate]:
        """The distinct TLS certificates that ingress routes take from secrets."""
        certificates = []
        for name in self.services:
            for route in self.parsed_services[name].fields.extension.ingress:
                if route.certificate:
                    certificates.append(route.certificate)
        return list(dict.fromkeys(certificates))

    def source_location_of(self, service: str, key: str) -> SourceLocation | None:
        """Return the source location of a service's key, such as `ports.8080` or `deploy.replicas`.

        Falls back to the start of the service, and returns None for an unknown service.
        """
        parsed = self.parsed_services.get(service)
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
            # `item` is a path in the container. Pick the innermost mount that contains it; for equal targets, the last.
            mounts = reversed((*parsed.fields.volumes, *parsed.fields.tmpfs))
            enclosing = [mount for mount in mounts if f"{item}/".startswith(f"{mount.mount.target.rstrip('/')}/")]
            if enclosing:
                node = max(enclosing, key=lambda mount: len(mount.mount.target)).node
        elif name == "x-swarmlet" and item in parsed.fields.extension.keys:
            node = parsed.fields.extension.node_for_key(item)

        if not node and name:
            node = parsed.fields.node_for_key(name)
        return (node or parsed.fields.node).place


def parse_stack(name: str, inputs: ComposeInputs) -> ParsedStack:
    """Parse a stack's Compose files for deployment.

    Raises:
        ComposeError: The first error in file order. Its `others` attribute holds the rest.
    """
    parsed = _parse(name, inputs, deploying=True)
    if parsed.errors:
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]
    return parsed


def check_stack(name: str, inputs: ComposeInputs) -> ParsedStack:
    """Validate a stack's Compose files and return all errors and warnings without raising.

    Missing things that only a deploy needs, such as secret contents, are not errors.
    """
    return _parse(name, inputs, deploying=False)


def declared_name(provisional: str, inputs: ComposeInputs) -> str | None:
    """Return the top-level `name` after merging and interpolation, or None if it is missing or unreadable.

    `provisional` is the value of `COMPOSE_PROJECT_NAME` while the files are read.
    """
    diagnostics = ParseDiagnostics(inputs.sources[0].filename)
    inputs = replace(inputs, variables=chain_variables({STACK_VARIABLE: provisional}, inputs.variables))
    context = ParseContext(diagnostics, inputs, provisional, deploying=False)
    # `collect_errors` records an error. It raises it as well once there are too many, which `suppress` absorbs.
    with suppress(ComposeError), diagnostics.collect_errors():
        return TopLevelFields(StackAssembler(context).assemble(), context).name or None
    return None


def _parse(name: str, inputs: ComposeInputs, deploying: bool) -> ParsedStack:
    """Parse as much of the stack as possible, collecting errors in the result."""
    diagnostics = ParseDiagnostics(inputs.sources[0].filename)
    inputs = replace(inputs, variables=chain_variables({STACK_VARIABLE: name}, inputs.variables))
    context = ParseContext(diagnostics, inputs, name, deploying)
    parsed_services: Services = {}
    specs: dict[str, ServiceSpec] = {}
    builds: dict[str, BuildSpec] = {}
    assembler = StackAssembler(context)
    tree = None
    # `collect_errors` records an error. It raises it as well once there are too many, which `suppress` absorbs.
    with suppress(ComposeError), diagnostics.collect_errors():
        if not re.fullmatch(NAME_PATTERN, name):
            place = SourceLocation(inputs.sources[0].filename, 1, 1)
            raise ComposeError(place, "", f"{quote_for_message(name)} is not a valid stack name, {_NAME_REMEDY}")
        tree = assembler.assemble()
        parsed_services, specs, builds = _parse_stack_services(tree, assembler, context)
    rehearsal_overrides = {}
    image_places = {}
    services_with_unread_rules = []
    for service_name, spec in specs.items():
        fields = parsed_services[service_name].fields
        if has_unread_access_rules(fields, spec):
            services_with_unread_rules.append(service_name)
        if rehearsal := fields.extension.rehearsal:
            rehearsal_overrides[service_name] = rehearsal
        if image_node := fields.node_for_key("image"):
            image_places[service_name] = image_node.place
    included_files = select_compose_files(inputs.files, top_level_names=())
    return ParsedStack(
        name,
        specs,
        diagnostics.errors(),
        diagnostics.warnings(),
        parsed_services,
        context.encryptable_contents,
        context.relative_mounts,
        context.relative_paths,
        builds,
        tree,
        assembler.substituted,
        content_sources=context.content_sources,
        rehearsal_overrides=rehearsal_overrides,
        compose_texts=(*(source.text for source in inputs.sources), *included_files.values()),
        image_places=image_places,
        services_with_unread_rules=tuple(services_with_unread_rules),
        variable_use=describe_variable_use(tree, parsed_services, context),
    )


def _parse_stack_services(
    root: Node, assembler: StackAssembler, context: ParseContext
) -> tuple[Services, dict[str, ServiceSpec], dict[str, BuildSpec]]:
    """Parse and cross-check the merged tree. Returns (all parsed services, specs to deploy, images to build)."""
    warn_about_converted_scalars(root, context)
    context = replace(context, used_contents=_find_used_contents(root, context.inputs.profiles))
    # The checks of the volumes' own settings depend on this key, wherever it stands in the file.
    survive = get_mapping_value(get_mapping_value(root, "x-swarmlet"), "survive")
    context = replace(context, survives_server=survive is not None and scalar_text(survive) == "server")
    top_level = TopLevelFields(root, context)
    if top_level.name and top_level.name != context.stack:
        mismatch = f"deployed as {quote_for_message(context.stack)}, not as {quote_for_message(top_level.name)}"
        context.warn(
            WarningKind.STACK_NAME,
            top_level.node_for_key("name") or root,
            f"the stack is {mismatch}: the name in the command takes precedence",
        )

    if top_level.services is None:
        raise top_level.missing_key_error("has no 'services', write 'services:'")
    # Parse the services with the top-level declarations to which they may refer.
    service_context = replace(
        context,
        volumes=top_level.volumes if top_level.has_key("volumes") else {},
        networks=top_level.networks
        if top_level.has_key("networks")
        else {DEFAULT_NETWORK: default_network_name(context.stack)},
        contents={"configs": top_level.configs, "secrets": top_level.secrets},
    )
    service_names = [entry.key for entry in expect_mapping(top_level.services).entries]
    parsed = _parse_services(top_level.services, service_context, assembler.unresolved_services)
    if not service_names:
        raise compose_error_at(top_level.services, "declares no service, write at least one")

    # Only the services that the active profiles enable are deployed.
    inactive = {name: service for name, service in parsed.items() if service.fields.parse_context.is_inactive}
    active: Services = {name: service for name, service in parsed.items() if name not in inactive}
    active, builds = _use_built_images(active, context)
    # Drop the names of inactive services. Those that failed to parse stay, because others may refer to them.
    service_names = [name for name in service_names if name in active or name not in parsed]
    if context.deploying and not service_names and not context.diagnostics.errors():
        raise compose_error_at(top_level.services, _empty_stack_message(inactive))

    # Resolve and check everything that involves several services.
    active = resolve_shared_networks(active, service_names, context)
    published = {name: service.ports for name, service in active.items() if service.spec.template.published_ports}
    check_port_conflicts(published, context)
    check_fixed_addresses(active, context)
    all_service_names = [*service_names, *parsed]  # also those of inactive profiles
    active = resolve_allowed_callers(active, all_service_names, context)
    active = add_ingress_routes(active, parsed, assembler.documents, context)
    depends_on = resolve_dependencies(active, service_names, inactive, context)

    # Find the services that another service waits for to run to completion.
    awaited_services = set()
    for conditions in depends_on.values():
        for name, condition in conditions.items():
            if condition == DependencyCondition.COMPLETED:
                awaited_services.add(name)
    specs = {}
    for name, service in active.items():
        spec = service.spec_with_dependencies(depends_on[name], is_awaited=name in awaited_services)
        if not service.fields.extension.has_key("auto_update"):
            spec = spec.model_copy(update={"auto_update": top_level.extension.auto_update})
        specs[name] = spec
    if top_level.extension.survive == "server":
        specs = replicate_volumes(specs, active, top_level.node_for_key("volumes"), service_context)

    check_host_names(active, context)
    check_pods(active, specs.values(), context)
    # Check the total size last, since an error about a single oversized key gives more specific advice.
    if not context.diagnostics.errors():
        _check_sizes(active, specs)
    return parsed, specs, builds


def _check_sizes(parsed: Services, specs: Mapping[str, ServiceSpec]) -> None:
    """Reject a service or stack whose spec is too large.

    This runs in the parser's child process, so an oversized spec never reaches the agent's own process.
    """
    total_bytes = 0
    for name, spec in specs.items():
        size_bytes = measure_spec(spec)
        total_bytes += size_bytes
        if size_bytes > SERVICE_BYTES_MAX:
            sizes = f"{format_size(size_bytes)} of settings, and {format_size(SERVICE_BYTES_MAX)} are allowed"
            raise compose_error_at(parsed[name].fields.node, f"has {sizes}: move long values or lists to a config")
        if total_bytes > STACK_BYTES_MAX:
            problem = f"takes the stack over {format_size(STACK_BYTES_MAX)} of settings"
            raise compose_error_at(parsed[name].fields.node, f"{problem}: split the stack")


def _parse_services(
    node: Node, context: ParseContext, unresolved_services: Collection[str]
) -> dict[str, ParsedService]:
    """Parse the services by name, skipping those that fail to parse."""

    def read_service(entry: MappingEntry) -> ServiceFields | None:
        if entry.key in unresolved_services:
            return None
        remedy = "write up to 63 letters, digits and _ . - (a letter, digit or _ first)"
        if not re.fullmatch(SERVICE_NAME_PATTERN, entry.key):
            raise compose_error_at(entry, f"{quote_for_message(entry.key)} is not a valid service name, {remedy}")
        is_enabled = is_service_enabled(entry.value, context.inputs.profiles)
        return ServiceFields(entry.value, replace(context, is_inactive=not is_enabled))

    # Read the keys of all services first, because the treatment of a relative path depends on all its mounts.
    fields_by_service = {
        name: fields for name, fields in read_named_entries(node, read_service, context).items() if fields
    }
    mounts = chain.from_iterable(fields.mounts_by_target().values() for fields in fields_by_service.values())
    relative_paths = RelativePaths(mounts, context)

    parsed: dict[str, ParsedService] = {}
    for name, fields in fields_by_service.items():
        with context.collect_errors():
            result = fields.to_parsed_service(name, None if fields.parse_context.is_inactive else relative_paths)
            check_conflicting_keys(result)
            parsed[name] = result
    return parsed


def _find_used_contents(root: Node, profiles: frozenset[str]) -> frozenset[tuple[str, str]]:
    """Return (section, name) for each config and secret that an enabled service may use, from the unparsed tree."""
    services = getattr(get_mapping_value(root, "services"), "entries", ())
    used_contents = set()
    for service in services:
        if not is_service_enabled(service.value, profiles):
            continue
        for section in ("configs", "secrets"):
            # Over-approximate by treating any text below these keys as a name. `x-swarmlet` is included, because
            # ingress routes refer to secrets and configs for their certificates.
            for key in (section, "x-swarmlet"):
                references = get_mapping_value(service.value, key)
                if references is None:
                    continue
                for node in walk_tree(references):
                    used_contents.add((section, scalar_text(node)))
    return frozenset(used_contents)


def _empty_stack_message(inactive: Services) -> str:
    """Explain why no service is left to deploy. An empty stack is rejected because it would stop everything."""
    distinct_profiles: set[str] = set()
    for service in inactive.values():
        distinct_profiles.update(service.fields.profiles)
    profiles = sorted(distinct_profiles)
    option = f"'--profile {profiles[0]}'"
    others = f" ({', '.join(profiles)} or '*' for all)" if len(profiles) > 1 else ""
    return f"every service is skipped, since none of their profiles is active: deploy with {option}{others}"


def _list_builds(services: Services) -> dict[str, BuildSpec]:
    """Return the build of each service that has a `build` section, by service name."""
    builds = {}
    for name, service in services.items():
        fields = service.fields
        if fields.build:
            spec = fields.build.to_build_spec(name, fields.platform, service.spec.template.image)
            builds[name] = replace(
                spec, has_own_image_name=fields.has_key("image"), prefers_image=fields.prefers_pull()
            )
    return builds


def _use_built_images(services: Services, context: ParseContext) -> tuple[Services, dict[str, BuildSpec]]:
    """Point services at their built images in the cluster's registry, and return the services and the builds.

    This applies to each service with `build`, and to each service whose `image` names the image of such a service.
    """
    builds = _list_builds(services)
    builder_by_image = {builds[name].image: name for name in reversed(builds)}  # the first service with an image wins
    result = dict(services)
    for name, service in services.items():
        builder = name if name in builds else builder_by_image.get(qualify_as_docker(service.spec.template.image))
        if builder and (digest := context.inputs.built.get(builder)) != NO_BUILD_DIGEST:
            image = f"{builds[builder].repository}:{BUILT_TAG}" + (f"@{digest}" if digest else "")
            # Override `pull_policy`. Compose files set `never` or `build` to use a locally built image, but a node can
            # get this image only by pulling it from the cluster's registry.
            result[name] = service.with_template(image=image, pull_policy=PullPolicy.MISSING)
    return result, builds
