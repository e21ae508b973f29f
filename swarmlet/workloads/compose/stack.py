"""The entry points of the Compose parser, which turn file contents into a stack or a list of errors.

Stages: merge all files into one tree (`files`), parse the top-level declarations, then parse the services (`service`).
From interpolation onwards, errors are collected, so that the first one in the file is reported first and `check_stack`
can report all.

The parser does no I/O. The caller supplies all files and variables, and `RecordedLookups` records which were needed.
"""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from swarmlet.errors import shown
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec, own_network
from swarmlet.workloads.compose.file import File
from swarmlet.workloads.compose.files.assembly import Assembly
from swarmlet.workloads.compose.ingress import with_ingress
from swarmlet.workloads.compose.keys import each_named
from swarmlet.workloads.compose.marks import MappingEntry, Node, Place
from swarmlet.workloads.compose.reading import (
    DEFAULT_NETWORK,
    ComposeError,
    ComposeWarning,
    Findings,
    Given,
    StackReading,
    Unbuilt,
    refused,
)
from swarmlet.workloads.compose.rules import (
    Services,
    check_fixed_addresses,
    check_pods,
    check_together,
    dependencies_of,
    with_callers,
    with_shared_networks,
)
from swarmlet.workloads.compose.scalars import mapping
from swarmlet.workloads.compose.service.ingress import RouteCertificate
from swarmlet.workloads.compose.service.network import refuse_clashes
from swarmlet.workloads.compose.service.service import ServiceFields, WrittenService
from swarmlet.workloads.compose.tree.interpolation import layered

_NAME_REMEDY = "write up to 63 lower-case letters, digits, - and _ (a letter or digit first and last)"
STACK_VARIABLE = "COMPOSE_PROJECT_NAME"
"""The variable that holds the stack's name. As in Compose, it overrides the client's value."""
ALL_PROFILES = "*"
_NAMED_MAX = 20
"""Maximum number of images listed in one error message."""


@dataclass(frozen=True, slots=True)
class ParsedStack:
    """The result of parsing a stack's Compose files: service specs, errors and warnings."""

    name: str
    services: Mapping[str, ServiceSpec]
    errors: tuple[ComposeError, ...]
    warnings: tuple[ComposeWarning, ...]
    unbuilt: Mapping[str, str] = field(default_factory=dict)
    """The images that the user must build, by service."""
    written: Services = field(default_factory=dict, repr=False)
    sealable: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Contents that the client may encrypt because peers need not read them, in base64 by secret id."""

    @property
    def spec(self) -> StackSpec:
        """The stack spec to deploy."""
        return StackSpec(name=self.name, services=dict(self.services))

    @property
    def certificates(self) -> list[RouteCertificate]:
        """The distinct TLS certificates that ingress routes take from secrets."""
        routes = (route for name in self.services for route in self.written[name].keys.ours.ingress)
        return list(dict.fromkeys(route.certificate for route in routes if route.certificate))

    def place_of(self, service: str, key: str) -> Place | None:
        """Return the source location of a service's key, such as `ports.8080` or `deploy.replicas`.

        Falls back to the start of the service, and returns None for an unknown service.
        """
        parsed = self.written.get(service)
        if parsed is None:
            return None
        name, _, item = key.partition(".")
        ports = (port.node for port in parsed.ports if item == str(port.port.published or port.port.target))
        node = next(ports, None) if name == "ports" else None
        if name == "volumes":
            mounts = reversed((*parsed.keys.volumes, *parsed.keys.tmpfs))
            node = next((mount.node for mount in mounts if mount.mount.target == item), None)
        if name == "x-swarmlet" and item in parsed.keys.ours.keys:
            node = parsed.keys.ours.node_of(item)
        return (node or (parsed.keys.node_of(name) if name else None) or parsed.keys.node).place


def parse_stack(name: str, given: Given) -> ParsedStack:
    """Parse a stack's Compose files for deployment.

    Raises:
        ComposeError: The first error in file order. Its `others` attribute holds the rest.
    """
    parsed = _parsed(name, given, deploying=True)
    if parsed.errors:
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]
    return parsed


def check_stack(name: str, given: Given) -> ParsedStack:
    """Validate a stack's Compose files and return all errors and warnings without raising.

    Missing things that only a deploy needs, such as secret contents, are not errors.
    """
    return _parsed(name, given, deploying=False)


def declared_name(provisional: str, given: Given) -> str | None:
    """Return the top-level `name` after merging and interpolation, or None if it is missing or unreadable.

    `provisional` is the value of `COMPOSE_PROJECT_NAME` while the files are read.
    """
    findings = Findings(given.sources[0].filename)
    given = replace(given, variables=layered({STACK_VARIABLE: provisional}, given.variables))
    reading = StackReading(findings, given, provisional, False)
    with suppress(ComposeError), findings.collecting():
        return File(Assembly(reading).stack(), reading).name or None
    return None


def _parsed(name: str, given: Given, deploying: bool) -> ParsedStack:
    """Parse as much of the stack as possible, collecting errors in the result."""
    findings = Findings(given.sources[0].filename)
    given = replace(given, variables=layered({STACK_VARIABLE: name}, given.variables))
    reading = StackReading(findings, given, name, deploying)
    written: Services = {}
    specs: dict[str, ServiceSpec] = {}
    with suppress(ComposeError), findings.collecting():
        written, specs = _services(reading)
    return ParsedStack(name, specs, findings.errors(), findings.warnings(), reading.unbuilt, written, reading.sealable)


def _services(reading: StackReading) -> tuple[Services, dict[str, ServiceSpec]]:
    if not re.fullmatch(NAME_PATTERN, reading.stack):
        place = Place(reading.given.sources[0].filename, 1, 1)
        raise ComposeError(place, "", f"{shown(reading.stack)} is no name for a stack, {_NAME_REMEDY}")
    assembly = Assembly(reading)
    root = assembly.stack()
    file = File(root, reading)
    if file.name and file.name != reading.stack:
        mismatch = f"deployed as {shown(reading.stack)}, not as {shown(file.name)}"
        reading.warn(file.node_of("name") or root, f"the stack is {mismatch}: the command's name counts")
    if file.services is None:
        raise file.lack("has no 'services', write 'services:'")
    declared = replace(
        reading,
        volumes=file.volumes if file.has("volumes") else {},
        networks=file.networks if file.has("networks") else {DEFAULT_NETWORK: own_network(reading.stack)},
        contents={"configs": file.configs, "secrets": file.secrets},
    )
    names = [entry.key for entry in mapping(file.services).entries]
    parsed = _written(file.services, declared, assembly.broken)
    if not names:
        raise refused(file.services, "declares no service, write at least one")
    left_out = {name: service for name, service in parsed.items() if not _is_active(service, reading)}
    active = _with_images({name: service for name, service in parsed.items() if name not in left_out}, reading)
    # Keep the names of services that failed to parse, because other services may refer to them.
    names = [name for name in names if name in active or name not in parsed]
    if reading.deploying and not names:
        raise refused(file.services, _why_empty(left_out, reading.stack))
    active = with_shared_networks(active, names, reading)
    published = {name: service.ports for name, service in active.items() if service.spec.template.published_ports}
    refuse_clashes(published, reading)
    check_fixed_addresses(active, reading)
    active = with_callers(active, [*names, *parsed], reading)
    active = with_ingress(active, parsed, reading)
    depends_on = dependencies_of(active, names, left_out, reading)
    conditions = [dependency for dependencies in depends_on.values() for dependency in dependencies.items()]
    specs = {
        name: service.depending(depends_on[name], (name, DependencyCondition.COMPLETED) in conditions)
        for name, service in active.items()
    }
    check_pods(active, specs.values(), reading)
    return parsed, specs


def _written(node: Node, reading: StackReading, broken: Collection[str]) -> dict[str, WrittenService]:
    """Parse the services by name, skipping those that fail to parse."""

    def service(entry: MappingEntry) -> WrittenService | None:
        if entry.key in broken:
            return None
        remedy = "write up to 63 letters, digits and _ . - (a letter, digit or _ first)"
        if not re.fullmatch(SERVICE_NAME_PATTERN, entry.key):
            raise refused(entry, f"{shown(entry.key)} is no name for a service, {remedy}")
        written = ServiceFields(entry.value, reading).written(entry.key)
        check_together(written)
        return written

    return {name: parsed for name, parsed in each_named(node, service, reading).items() if parsed}


def _is_active(service: WrittenService, reading: StackReading) -> bool:
    active, profiles = reading.given.profiles, frozenset(service.keys.profiles)
    return not profiles or ALL_PROFILES in active or bool(profiles & active)


def _why_empty(left_out: Services, stack: str) -> str:
    """Explain why no service is left to deploy. An empty stack is rejected because it would stop everything."""
    profiles = sorted({profile for service in left_out.values() for profile in service.keys.profiles})
    if not profiles:
        return f"every service is left out, since none has an image: 'swarmlet stack rm {stack}' ends a stack"
    wanted = f"'--profile {profiles[0]}'"
    others = f" ({', '.join(profiles)} or '*' for all)" if len(profiles) > 1 else ""
    return f"every service is left out, since none of their profiles is active: deploy with {wanted}{others}"


def _with_images(services: Services, reading: StackReading) -> Services:
    """Apply the policy for unbuilt images: keep those services, skip them, or record one error for all."""
    build_only = {name: service for name, service in services.items() if service.unbuilt}
    reading.unbuilt.update((name, service.spec.template.image) for name, service in build_only.items())
    if not build_only or not reading.deploying or reading.given.unbuilt is Unbuilt.EXPECT:
        return services
    if reading.given.unbuilt is Unbuilt.SKIP:
        return {name: service for name, service in services.items() if name not in build_only}
    images = ", ".join(f"{name} as {image}" for name, image in list(reading.unbuilt.items())[:_NAMED_MAX])
    first = next(service.unbuilt for service in build_only.values())
    assert first is not None
    message = (
        f"images are not built here, and these have to be on every node: {images}; build them and deploy with "
        "'--unbuilt expect', write 'image' for those that a registry has, or leave these services out with "
        "'--unbuilt skip'"
    )
    reading.refuse(first, message)
    return services
