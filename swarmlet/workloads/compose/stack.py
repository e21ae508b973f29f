"""The parser: Compose files' texts in, the stack they declare out, or what is wrong with them.

Stages: one tree from all files (`files`), then what it declares (`file`), then its services (`service`), each with what
the stage before it found. From interpolation on, faults are collected, so that the one reported is the first in the
file, and `check_stack` can report all.
Pure: contents of other files and all variables are handed in (`RecordedLookups` tells which a stack needs).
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
"""As Compose sets it to the project's name, whatever the deployer's variables say."""
ALL_PROFILES = "*"
_NAMED_MAX = 20
"""Images in one message."""


@dataclass(frozen=True, slots=True)
class ParsedStack:
    name: str
    services: Mapping[str, ServiceSpec]
    errors: tuple[ComposeError, ...]
    warnings: tuple[ComposeWarning, ...]
    unbuilt: Mapping[str, str] = field(default_factory=dict)
    """Images that somebody must build, by service."""
    written: Services = field(default_factory=dict, repr=False)
    sealable: Mapping[str, str] = field(default_factory=dict, repr=False)
    """As in `StackReading`."""

    @property
    def spec(self) -> StackSpec:
        return StackSpec(name=self.name, services=dict(self.services))

    @property
    def certificates(self) -> list[RouteCertificate]:
        """Those that routes take from secrets, each once."""
        routes = (route for name in self.services for route in self.written[name].keys.ours.ingress)
        return list(dict.fromkeys(route.certificate for route in routes if route.certificate))

    def place_of(self, service: str, key: str) -> Place | None:
        """Where a service says something, such as `ports.8080` or `deploy.replicas`; else where it begins."""
        found = self.written.get(service)
        if found is None:
            return None
        name, _, item = key.partition(".")
        ports = (each.node for each in found.ports if item == str(each.port.published or each.port.target))
        node = next(ports, None) if name == "ports" else None
        if name == "volumes":
            mounts = reversed((*found.keys.volumes, *found.keys.tmpfs))
            node = next((each.node for each in mounts if each.mount.target == item), None)
        if name == "x-swarmlet" and item in found.keys.ours.keys:
            node = found.keys.ours.node_of(item)
        return (node or (found.keys.node_of(name) if name else None) or found.keys.node).place


def parse_stack(name: str, given: Given) -> ParsedStack:
    """The stack of this name as its files declare it. Raises `ComposeError`, the first in the file, with all others."""
    parsed = _parsed(name, given, deploying=True)
    if parsed.errors:
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]
    return parsed


def check_stack(name: str, given: Given) -> ParsedStack:
    """All faults and all warnings. What only a deploy needs (contents, images) is warned of. Never raises."""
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
    """As far as it can be read: what is wrong is among the findings."""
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
        told = f"deployed as {shown(reading.stack)}, not as {shown(file.name)}"
        reading.warn(file.node_of("name") or root, f"the stack is {told}: the command's name counts")
    if file.services is None:
        raise file.lack("has no 'services', write 'services:'")
    declared = replace(
        reading,
        volumes=file.volumes if file.has("volumes") else {},
        networks=file.networks if file.has("networks") else {DEFAULT_NETWORK: own_network(reading.stack)},
        contents={"configs": file.configs, "secrets": file.secrets},
    )
    names = [entry.key for entry in mapping(file.services).entries]
    written = _written(file.services, declared, assembly.broken)
    if not names:
        raise refused(file.services, "declares no service, write at least one")
    left_out = {name: service for name, service in written.items() if not _is_active(service, reading)}
    wanted = _with_images({name: service for name, service in written.items() if name not in left_out}, reading)
    # Others may refer to those that could not be read, too.
    names = [name for name in names if name in wanted or name not in written]
    if reading.deploying and not names:
        raise refused(file.services, _why_empty(left_out, reading.stack))
    wanted = with_shared_networks(wanted, names, reading)
    published = {name: each.ports for name, each in wanted.items() if each.spec.template.published_ports}
    refuse_clashes(published, reading)
    check_fixed_addresses(wanted, reading)
    wanted = with_callers(wanted, [*names, *written], reading)
    wanted = with_ingress(wanted, written, reading)
    depends_on = dependencies_of(wanted, names, left_out, reading)
    conditions = [each for dependencies in depends_on.values() for each in dependencies.items()]
    specs = {
        name: service.depending(depends_on[name], (name, DependencyCondition.COMPLETED) in conditions)
        for name, service in wanted.items()
    }
    check_pods(wanted, specs.values(), reading)
    return written, specs


def _written(node: Node, reading: StackReading, broken: Collection[str]) -> dict[str, WrittenService]:
    """The services by name, but for those that can't be read."""

    def service(entry: MappingEntry) -> WrittenService | None:
        if entry.key in broken:
            return None
        remedy = "write up to 63 letters, digits and _ . - (a letter, digit or _ first)"
        if not re.fullmatch(SERVICE_NAME_PATTERN, entry.key):
            raise refused(entry, f"{shown(entry.key)} is no name for a service, {remedy}")
        written = ServiceFields(entry.value, reading).written(entry.key)
        check_together(written)
        return written

    return {name: each for name, each in each_named(node, service, reading).items() if each}


def _is_active(service: WrittenService, reading: StackReading) -> bool:
    active, profiles = reading.given.profiles, frozenset(service.keys.profiles)
    return not profiles or ALL_PROFILES in active or bool(profiles & active)


def _why_empty(left_out: Services, stack: str) -> str:
    """An empty stack is nothing that anybody deploys: it would end all that runs of it."""
    profiles = sorted({profile for service in left_out.values() for profile in service.keys.profiles})
    if not profiles:
        return f"every service is left out, since none has an image: 'swarmlet stack rm {stack}' ends a stack"
    wanted = f"'--profile {profiles[0]}'"
    others = f" ({', '.join(profiles)} or '*' for all)" if len(profiles) > 1 else ""
    return f"every service is left out, since none of their profiles is active: deploy with {wanted}{others}"


def _with_images(services: Services, reading: StackReading) -> Services:
    """Without those whose images nobody has, if they are to be skipped; else one finding names them all."""
    without = {name: service for name, service in services.items() if service.unbuilt}
    reading.unbuilt.update((name, service.spec.template.image) for name, service in without.items())
    if not without or not reading.deploying or reading.given.unbuilt is Unbuilt.EXPECT:
        return services
    if reading.given.unbuilt is Unbuilt.SKIP:
        return {name: service for name, service in services.items() if name not in without}
    images = ", ".join(f"{name} as {image}" for name, image in list(reading.unbuilt.items())[:_NAMED_MAX])
    first = next(service.unbuilt for service in without.values())
    assert first is not None
    message = (
        f"images are not built here, and these have to be on every node: {images}; build them and deploy with "
        "'--unbuilt expect', write 'image' for those that a registry has, or leave these services out with "
        "'--unbuilt skip'"
    )
    reading.refuse(first, message)
    return services
