"""Resolve `extends`: merge a service's keys into those of a base service from the same or another file.

Source: https://docs.docker.com/reference/compose-file/services/#extends. Chains are followed to the end, cycles are
rejected, and every copied node counts against the stack's node budget.
"""

from collections.abc import Callable
from functools import cached_property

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
_EXTENDS_KEY = "extends"


class ComposeFile(Struct, frozen=True, dict=True):
    """One Compose file after interpolation, with its paths relative to the stack's directory."""

    path: str
    root: Mapping

    @cached_property
    def services(self) -> dict[str, MappingEntry]:
        """The entries of the `services` section by service name."""
        services = get_mapping_value(self.root, "services")
        return {entry.key: entry for entry in services.entries} if isinstance(services, Mapping) else {}


class ExtendsResolver(Struct, frozen=True):
    """Resolves the `extends` keys of a Compose file's services."""

    open_file: Callable[[str, Node], ComposeFile]
    """Loads the file at a path. Raises `ComposeError` at the given node if the file is missing."""
    alias_expander: YamlAliasExpander
    parse_context: ParseContext
    unresolved_services: set[str]
    """Names of services that could not be resolved. Their errors are already recorded."""
    _resolved: dict[tuple[str, str], tuple[Node, int]] = field(default_factory=dict)
    """Each resolved service and the length of its `extends` chain, by (file path, name)."""
    _in_cycles: set[tuple[str, str]] = field(default_factory=set)
    """Services in a cycle, tracked so that the cycle is reported only once."""

    def resolve_file(self, file: ComposeFile) -> Mapping:
        """Return the file's root with every service merged with the services it extends."""
        services = file.services
        if not any(get_mapping_value(entry.value, _EXTENDS_KEY) for entry in services.values()):
            return file.root

        def resolve_or_keep(value: Node, name: str) -> Node:
            """Return the resolved service, or record the error and return the service unchanged."""
            try:
                resolved_service, _chain_length = self._resolve_service(file, name, chain=())
                return resolved_service
            except ComposeError as error:
                # Every member of a cycle fails with the same error, so report a cycle only if it is the first failure.
                is_in_cycle = (file.path, name) in self._in_cycles
                is_first_failure = not self.unresolved_services
                if is_first_failure or not is_in_cycle:
                    self.parse_context.diagnostics.report_error(error)
                self.unresolved_services.add(name)
                return value

        return expect_mapping(
            map_children(
                file.root, lambda value, key: map_children(value, resolve_or_keep) if key == "services" else value
            )
        )

    def _resolve_service(self, file: ComposeFile, name: str, chain: tuple[tuple[str, str], ...]) -> tuple[Node, int]:
        """Return a service merged with its base services, and the length of its `extends` chain. Results are cached.

        `chain` holds the (file path, name) of the services that are being resolved, to detect cycles.
        """
        service_key = (file.path, name)
        if service_key not in self._resolved:
            node = file.services[name].value
            extends_node = get_mapping_value(node, _EXTENDS_KEY)
            self._resolved[service_key] = (
                self._merge_with_base(file, node, extends_node, (*chain, service_key)) if extends_node else (node, 0)
            )
        return self._resolved[service_key]

    def _merge_with_base(
        self, file: ComposeFile, service_node: Node, extends_node: Node, chain: tuple[tuple[str, str], ...]
    ) -> tuple[Node, int]:
        """Resolve the base service that `extends_node` names, and return the merged service and its chain length."""
        assert isinstance(service_node, Mapping)
        extends = ExtendsFields(expand_short_syntax("service", extends_node), self.parse_context)
        name = extends.service
        path = extends.file
        source = self.open_file(path, extends_node) if path else file
        services = source.services
        if name not in services:
            remedy = suggest_closest(name, services, "the name of one")
            raise compose_error_at(
                extends_node, f"no service in {source.path} is called {quote_for_message(name)}, {remedy}"
            )
        if (source.path, name) in chain:
            self._in_cycles.update(chain)
            cycle = " → ".join([*(service for _, service in chain), name])
            raise compose_error_at(
                extends_node, f"a cycle of services that extend each other ({cycle}), remove one 'extends'"
            )

        # The length is checked twice: `chain` bounds the recursion, and `depth` also counts bases from the cache.
        too_long = f"more than {CHAIN_MAX} services extend one another in a row, write fewer"
        if len(chain) > CHAIN_MAX:
            raise compose_error_at(extends_node, too_long)
        base, depth = self._resolve_service(source, name, chain)
        if depth >= CHAIN_MAX:
            raise compose_error_at(extends_node, too_long)
        base_node_count = sum(1 for _ in walk_tree(base))
        self.alias_expander.charge_node_budget(base_node_count, extends_node)

        # Remove the base's keys that this service tags with `!reset` or `!override`, then merge its own keys on top.
        own_entries = tuple(entry for entry in service_node.entries if entry.key != _EXTENDS_KEY)
        override = replace(service_node, entries=own_entries)
        base = remove_tagged_keys(apply_merge_tags(base), override, "services.*", self.parse_context, is_extended=True)
        merged = merge(base, apply_merge_tags(override), "services.*")
        return replace(merged, place=service_node.place, path=service_node.path, tag=service_node.tag), depth + 1
