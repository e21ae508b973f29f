"""Resolve `extends`: merge a service's keys into those of a base service from the same or another file.

Source: https://docs.docker.com/reference/compose-file/services/#extends. Chains are followed to the end, cycles are
rejected, and every copied node counts against the stack's node budget.
"""

from collections.abc import Callable

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.compose.files.merging import apply_merge_tags, merge, remove_tagged_keys
from swarmlet.compose.keys import expand_short_syntax
from swarmlet.compose.parse_context import ComposeError, ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.scalars import expect_mapping
from swarmlet.compose.service.lifecycle import ExtendsFields
from swarmlet.compose.tree.yaml_parser import YamlAliasExpander
from swarmlet.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    Node,
    get_mapping_value,
    map_children,
    walk_tree,
)
from swarmlet.errors import quote_for_message

CHAIN_MAX = 16
"""Maximum length of an `extends` chain."""
_KEY = "extends"


class ComposeFile(Struct, frozen=True):
    """One Compose file after interpolation, with its paths relative to the stack's directory."""

    path: str
    root: Mapping

    def services(self) -> dict[str, MappingEntry]:
        """Return the entries of the `services` section by service name."""
        services = get_mapping_value(self.root, "services")
        return {entry.key: entry for entry in services.entries} if isinstance(services, Mapping) else {}


class ExtendsResolver(Struct, frozen=True):
    """Resolves the `extends` keys of a Compose file's services."""

    open: Callable[[str, Node], ComposeFile]
    """Loads the file at a path. Raises `ComposeError` at the given node if the file is missing."""
    expansion: YamlAliasExpander
    reading: ParseContext
    broken: set[str]
    """Names of services that could not be resolved. Their errors are already recorded."""
    _resolved: dict[tuple[str, str], tuple[Node, int]] = field(default_factory=dict)
    """Each resolved service and the length of its `extends` chain, by (file path, name)."""
    _in_cycles: set[tuple[str, str]] = field(default_factory=set)
    """Services in a cycle, tracked so that the cycle is reported only once."""

    def resolve_file(self, file: ComposeFile) -> Mapping:
        """Return the file's root with every service merged with the services it extends."""
        services = file.services()
        if not any(get_mapping_value(entry.value, _KEY) for entry in services.values()):
            return file.root

        def extended(value: Node, name: str) -> Node:
            try:
                return self._resolve_service(file, name, ())[0]
            except ComposeError as error:
                if (file.path, name) not in self._in_cycles or not self.broken:
                    self.reading.findings.report_error(error)
                self.broken.add(name)
                return value

        return expect_mapping(
            map_children(file.root, lambda value, key: map_children(value, extended) if key == "services" else value)
        )

    def _resolve_service(self, file: ComposeFile, name: str, chain: tuple[tuple[str, str], ...]) -> tuple[Node, int]:
        service_key = (file.path, name)
        if service_key not in self._resolved:
            node = file.services()[name].value
            extension = get_mapping_value(node, _KEY)
            self._resolved[service_key] = (
                self._merge_with_base(file, node, extension, (*chain, service_key)) if extension else (node, 0)
            )
        return self._resolved[service_key]

    def _merge_with_base(
        self, file: ComposeFile, own: Node, extension: Node, chain: tuple[tuple[str, str], ...]
    ) -> tuple[Node, int]:
        assert isinstance(own, Mapping)
        extends = ExtendsFields(expand_short_syntax("service", extension), self.reading)
        name = extends.service
        path = extends.file
        source = self.open(path, extension) if path else file
        services = source.services()
        if name not in services:
            remedy = suggest_closest(name, services, "the name of one")
            raise compose_error_at(
                extension, f"no service in {source.path} is called {quote_for_message(name)}, {remedy}"
            )
        if (source.path, name) in chain:
            self._in_cycles.update(chain)
            cycle = " → ".join([*(service for _, service in chain), name])
            raise compose_error_at(
                extension, f"a cycle of services that extend each other ({cycle}), remove one 'extends'"
            )

        if len(chain) <= CHAIN_MAX:
            base, depth = self._resolve_service(source, name, chain)
        else:
            base = own
            depth = CHAIN_MAX
        if depth >= CHAIN_MAX:
            raise compose_error_at(
                extension, f"more than {CHAIN_MAX} services extend one another in a row, write fewer"
            )
        base_node_count = sum(1 for _ in walk_tree(base))
        self.expansion.charge_node_budget(base_node_count, extension)

        own_entries = tuple(entry for entry in own.entries if entry.key != _KEY)
        override = replace(own, entries=own_entries)
        base = remove_tagged_keys(apply_merge_tags(base), override, "services.*", self.reading, is_extended=True)
        merged = merge(base, apply_merge_tags(override), "services.*")
        return replace(merged, place=own.place, path=own.path, tag=own.tag), depth + 1
