"""Resolve `extends`: merge a service's keys into those of a base service from the same or another file.

Source: https://docs.docker.com/reference/compose-file/services/#extends. Chains are followed to the end, cycles are
rejected, and every copied node counts against the stack's node budget.
"""

from collections.abc import Callable

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.errors import shown
from swarmlet.workloads.compose.files.merging import merge, settled
from swarmlet.workloads.compose.keys import long_form
from swarmlet.workloads.compose.marks import Mapping, MappingEntry, Node, every, value_in, with_values
from swarmlet.workloads.compose.reading import ComposeError, StackReading, nearest, refused
from swarmlet.workloads.compose.scalars import mapping
from swarmlet.workloads.compose.service.lifecycle import Extends
from swarmlet.workloads.compose.tree.source import Expansion

CHAIN_MAX = 16
"""Maximum length of an `extends` chain."""
_KEY = "extends"


class ComposeFile(Struct, frozen=True):
    """One Compose file after interpolation, with its paths relative to the stack's directory."""

    path: str
    root: Mapping

    def services(self) -> dict[str, MappingEntry]:
        """Return the entries of the `services` section by service name."""
        services = value_in(self.root, "services")
        return {entry.key: entry for entry in services.entries} if isinstance(services, Mapping) else {}


class ExtendedServices(Struct, frozen=True):
    """Resolves the `extends` keys of a Compose file's services."""

    open: Callable[[str, Node], ComposeFile]
    """Loads the file at a path. Raises `ComposeError` at the given node if the file is missing."""
    expansion: Expansion
    reading: StackReading
    broken: set[str]
    """Names of services that could not be resolved. Their errors are already recorded."""
    _done: dict[tuple[str, str], tuple[Node, int]] = field(default_factory=dict)
    """Each resolved service and the length of its `extends` chain, by (file path, name)."""
    _in_cycles: set[tuple[str, str]] = field(default_factory=set)
    """Services in a cycle, tracked so that the cycle is reported only once."""

    def file(self, file: ComposeFile) -> Mapping:
        """Return the file's root with every service merged with the services it extends."""
        services = file.services()
        if not any(value_in(entry.value, _KEY) for entry in services.values()):
            return file.root

        def extended(value: Node, name: str) -> Node:
            try:
                return self._service(file, name, ())[0]
            except ComposeError as error:
                if (file.path, name) not in self._in_cycles or not self.broken:
                    self.reading.findings.refuse(error)
                self.broken.add(name)
                return value

        return mapping(
            with_values(file.root, lambda value, key: with_values(value, extended) if key == "services" else value)
        )

    def _service(self, file: ComposeFile, name: str, chain: tuple[tuple[str, str], ...]) -> tuple[Node, int]:
        service_key = (file.path, name)
        if service_key not in self._done:
            node = file.services()[name].value
            extension = value_in(node, _KEY)
            self._done[service_key] = (
                self._extended(file, node, extension, (*chain, service_key)) if extension else (node, 0)
            )
        return self._done[service_key]

    def _extended(
        self, file: ComposeFile, own: Node, extension: Node, chain: tuple[tuple[str, str], ...]
    ) -> tuple[Node, int]:
        assert isinstance(own, Mapping)
        extends = Extends(long_form("service", extension), self.reading)
        name, path = extends.service, extends.file
        source = self.open(path, extension) if path else file
        services = source.services()
        if name not in services:
            remedy = nearest(name, services, "the name of one")
            raise refused(extension, f"no service in {source.path} is called {shown(name)}, {remedy}")
        if (source.path, name) in chain:
            self._in_cycles.update(chain)
            cycle = " → ".join([*(service for _, service in chain), name])
            raise refused(extension, f"a cycle of services that extend each other ({cycle}), remove one 'extends'")
        base, depth = self._service(source, name, chain) if len(chain) <= CHAIN_MAX else (own, CHAIN_MAX)
        if depth >= CHAIN_MAX:
            raise refused(extension, f"more than {CHAIN_MAX} services extend one another in a row, write fewer")
        self.expansion.pay(sum(1 for _ in every(base)), extension)
        rest = replace(own, entries=tuple(entry for entry in own.entries if entry.key != _KEY))
        merged = merge(settled(base), rest, "services.*")
        return replace(merged, place=own.place, path=own.path), depth + 1
