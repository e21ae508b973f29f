"""Assemble one stack from the given files (`-f a -f b`), the files they include and the files their services extend.

The order is the same as in Compose. For each file: parse it, interpolate variables, add its includes, resolve
`extends`. Then merge the given files in order. An included file is a separate project with its own directory and
`.env`. The including file may repeat an included declaration only verbatim; changes belong in a later file.
"""

import functools
from collections.abc import Mapping as MappingOf
from posixpath import basename, dirname

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.compose.files.extends import ComposeFile, ExtendsResolver
from swarmlet.compose.files.merging import (
    apply_merge_tags,
    merge,
    rebase_relative_paths,
    remove_repeated_items,
    remove_tagged_keys,
)
from swarmlet.compose.keys import expand_short_syntax, list_reader
from swarmlet.compose.normalization import assignments_to_mapping, resolve_relative_path
from swarmlet.compose.parse_context import (
    CachingLookup,
    ComposeSource,
    ParseBudget,
    ParseContext,
    compose_error_at,
)
from swarmlet.compose.scalars import expect_mapping
from swarmlet.compose.top_level import IncludeFields
from swarmlet.compose.tree.env_file import parse_env_file
from swarmlet.compose.tree.interpolation import chain_variables, interpolate
from swarmlet.compose.tree.yaml_parser import YamlAliasExpander, parse_yaml_tree
from swarmlet.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    Node,
    Scalar,
    get_mapping_value,
    is_null,
    map_at_path,
    map_children,
    trees_equal,
)
from swarmlet.errors import quote_for_message

FILES_MAX = 1_000
"""Maximum number of files per stack, counting each inclusion. Some projects include a hundred."""
DEPTH_MAX = 16
"""Maximum nesting depth of `include`."""
TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum total length of a stack's interpolated values, in characters."""
_REMOTE_MARKERS = ("://", "git@")


class _Project(Struct, frozen=True):
    """A set of Compose files that share a base directory and variables."""

    variables: MappingOf[str, str]
    base: str
    chain: tuple[str, ...]
    """Paths of the files whose includes led to this project."""


class StackAssembler:
    """Loads all Compose files of a stack and merges them into one YAML tree."""

    def __init__(self, reading: ParseContext) -> None:
        self.broken: set[str] = set()
        self.documents: list[Node] = []
        """Each file after interpolation, including the keys that later files remove."""
        self.substituted: set[tuple[str, str]] = set()
        """The names and values of the variables that were interpolated, including those of included projects."""
        self._reading = reading
        self._expansion = YamlAliasExpander(reading.findings)
        self._text_budget = ParseBudget(
            TEXT_LENGTH_MAX, "more than {limit} characters from variables, write shorter values"
        )
        self._count = ParseBudget(
            FILES_MAX, "more than {limit} files in one stack, include fewer or write fewer 'extends'"
        )

    def assemble(self) -> Node:
        """Return the whole stack as one merged YAML tree.

        Raises:
            ComposeError: If an error prevents any further parsing.
        """
        given = self._reading.given
        chain = tuple(map(_path_of, given.sources))
        return self._load_project(given.sources, _Project(given.variables, "", chain))

    def _load_project(self, sources: tuple[ComposeSource, ...], project: _Project) -> Node:
        merged: Node | None = None
        for source in sources:
            file = self._read(source, project)
            root = file.root
            includes = get_mapping_value(root, "include")
            if includes is not None:
                root = replace(root, entries=tuple(entry for entry in root.entries if entry.key != "include"))
                with self._reading.collect_errors():
                    load = list_reader(functools.partial(self._load_include, project))
                    for included in load(includes, self._reading):
                        root = self._add_included(root, included)
            opening = functools.partial(self._open, project, {file.path: file})
            resolver = ExtendsResolver(opening, self._expansion, self._reading, self.broken)
            own = apply_merge_tags(resolver.resolve_file(replace(file, root=root)))
            merged = own if merged is None else merge(remove_tagged_keys(merged, root, "", self._reading), own, "")
        assert isinstance(merged, Mapping), "there is at least one file, and a mapping merged stays one"
        return merged

    def _read(self, source: ComposeSource, project: _Project) -> ComposeFile:
        tree = self._expansion.expand(parse_yaml_tree(source.text, source.filename))
        variables = CachingLookup(project.variables.get)
        filled = interpolate(tree, variables, self._reading.findings, self._text_budget)
        self.substituted.update(variables.items())
        self.documents.append(filled)
        filled = remove_repeated_items(filled, self._reading)
        path = source.filename if project.base else _path_of(source)
        return ComposeFile(path, expect_mapping(rebase_relative_paths(filled, project.base)))

    def _open(self, project: _Project, opened: dict[str, ComposeFile], path: str, node: Node) -> ComposeFile:
        """Load a file named by `extends`. It shares the project's variables but has its own base directory."""
        if path not in opened:
            opened[path] = self._read(self._load_source(path, node), replace(project, base=dirname(path)))
        return opened[path]

    def _load_source(self, path: str, node: Node) -> ComposeSource:
        if any(mark in path for mark in _REMOTE_MARKERS):
            raise compose_error_at(node, f"{quote_for_message(path)} is not a local file, write the path of one")
        self._count.consume(1, node.place, node.path)
        text = self._reading.given.files.get(path)
        if text is None:
            raise compose_error_at(node, f"the file {path} is missing, create it or write the path of an existing file")
        return ComposeSource(path, text)

    def _load_include(self, project: _Project, item: Node) -> Mapping:
        include = IncludeFields(expand_short_syntax("path", item), self._reading)
        paths = include.path
        env_files = include.env_file
        project_directory = include.project_directory
        if not paths:
            raise compose_error_at(item, "includes no file, write 'path: other.yaml'")
        for path in paths:
            if path in project.chain:
                cycle_start = project.chain.index(path)
                cycle_paths = [*project.chain[cycle_start:], path]
                cycle = " → ".join(map(basename, cycle_paths))
                raise compose_error_at(
                    item, f"a cycle of files that include each other ({cycle}), remove one 'include'"
                )
        if len(project.chain) > DEPTH_MAX:
            raise compose_error_at(item, f"files are included deeper than {DEPTH_MAX} levels, include them further up")

        base = project_directory or dirname(paths[0])
        variables = self._include_variables(env_files, base, item, project)
        sources = tuple(self._load_source(path, item) for path in paths)
        # The chain holds paths. An included source's filename is its path.
        root = self._load_project(sources, _Project(variables, base, (*project.chain, *paths)))
        root = map_at_path(root, "services.*.environment", functools.partial(self._fill_bare_names, variables))
        return expect_mapping(map_at_path(root, "services.*.build", functools.partial(_with_context, base or ".")))

    def _fill_bare_names(self, variables: MappingOf[str, str], environment: Node) -> Node:
        """Give names without a value the included project's variables. Compose does so only for a list."""
        mapping = assignments_to_mapping(environment)
        if not isinstance(mapping, Mapping) or (mapping is environment and not mapping.is_list_in_compose):
            return environment

        def fill(value: Node, name: str) -> Node:
            text = variables.get(name) if is_null(value) else None
            self._text_budget.consume(len(text or ""), value.place, value.path)
            return value if text is None else Scalar(value.place, value.path, text, plain=False)

        return map_children(replace(mapping, is_list_in_compose=True), fill)

    def _include_variables(
        self, env_files: tuple[str, ...] | None, base: str, node: Node, project: _Project
    ) -> MappingOf[str, str]:
        """Return the variables of an included project. Its env files only supply defaults."""
        values: dict[str, str] = {}
        for path in (resolve_relative_path(base, ".env"),) if env_files is None else env_files:
            text = self._reading.given.files.get(path)
            if text is not None:
                values |= parse_env_file(
                    text, path, project.variables, self._reading.findings.warn_unset_variable, values
                )
            elif env_files is not None:
                raise compose_error_at(node, f"the file {path} is missing, create it or remove it from 'env_file'")
        return chain_variables(project.variables, values)

    def _add_included(self, root: Mapping, included: Mapping) -> Mapping:
        """Add an included file's declarations to `root`, rejecting conflicting duplicates."""
        sections = {entry.key: entry for entry in root.entries}
        for section in included.entries:
            existing = sections.get(section.key)
            if section.key in ("name", "version") or section.key.startswith("x-") or is_null(section.value):
                continue  # only declarations are included
            if existing is None or is_null(existing.value):
                sections[section.key] = section
            elif isinstance(existing.value, Mapping) and isinstance(section.value, Mapping):
                sections[section.key] = replace(existing, value=self._merge_sections(existing.value, section.value))
            else:
                message = (
                    f"{quote_for_message(section.key)} is {existing.value.kind} in "
                    f"one file and {section.value.kind} in another"
                )
                self._reading.report_error(section.value, f"{message}, write a mapping in both")
        return replace(root, entries=tuple(sections.values()))

    def _merge_sections(self, existing: Mapping, included: Mapping) -> Mapping:
        declared = {entry.key: entry for entry in existing.entries}
        for entry in included.entries:
            before = declared.setdefault(entry.key, entry)
            if not trees_equal(before.value, entry.value):
                remedy = "write changes into a second file ('-f'), or rename one of the two"
                message = (
                    f"{quote_for_message(entry.key)} is declared in an included file too ({entry.place}), {remedy}"
                )
                self._reading.report_error(before, message)
        return replace(existing, entries=tuple(declared.values()))


def _with_context(base: str, node: Node) -> Node:
    """Give a build of an included project its default context, which is that project's directory."""
    if not isinstance(node, Mapping) or get_mapping_value(node, "context") is not None:
        return node
    context = MappingEntry("context", node.place, Scalar(node.place, f"{node.path}.context", base, plain=False))
    return replace(node, entries=(*node.entries, context))


def _path_of(source: ComposeSource) -> str:
    """Return the path by which other files refer to a given file. Its name in messages may be longer."""
    return source.filename if source.filename.startswith("..") else basename(source.filename)
