"""`extends`: a service takes over another's keys, of the same file or another, and its own are merged into them.

Source: https://docs.docker.com/reference/compose-file/services/#extends. Chains are followed to their end; one that
comes back to where it began is refused, and every copy is paid from the budget of values.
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
"""Services that extend one another in a row."""
_KEY = "extends"


class ComposeFile(Struct, frozen=True):
    """One file, its variables filled in and its paths relative to the stack's folder."""

    path: str
    root: Mapping

    def services(self) -> dict[str, MappingEntry]:
        services = value_in(self.root, "services")
        return {entry.key: entry for entry in services.entries} if isinstance(services, Mapping) else {}


class ExtendedServices(Struct, frozen=True):
    open: Callable[[str, Node], ComposeFile]
    """The file at a path. Raises `ComposeError` at the node when it is not there."""
    expansion: Expansion
    reading: StackReading
    broken: set[str]
    """Services that could not be had, by name: what is wrong with them is a finding already."""
    _done: dict[tuple[str, str], tuple[Node, int]] = field(default_factory=dict)
    """Each service as it is in the end, and how many it took over from in a row."""
    _in_cycles: set[tuple[str, str]] = field(default_factory=set)
    """Told of once, not at each service of the cycle."""

    def file(self, file: ComposeFile) -> Mapping:
        """The file's root, each service with all that it extends."""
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
        here = (file.path, name)
        if here not in self._done:
            node = file.services()[name].value
            extension = value_in(node, _KEY)
            self._done[here] = self._extended(file, node, extension, (*chain, here)) if extension else (node, 0)
        return self._done[here]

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
            way = " → ".join([*(service for _, service in chain), name])
            raise refused(extension, f"a cycle of services that extend each other ({way}), remove one 'extends'")
        base, depth = self._service(source, name, chain) if len(chain) <= CHAIN_MAX else (own, CHAIN_MAX)
        if depth >= CHAIN_MAX:
            raise refused(extension, f"more than {CHAIN_MAX} services extend one another in a row, write fewer")
        self.expansion.pay(sum(1 for _ in every(base)), extension)
        rest = replace(own, entries=tuple(entry for entry in own.entries if entry.key != _KEY))
        merged = merge(settled(base), rest, "services.*")
        return replace(merged, place=own.place, path=own.path), depth + 1
