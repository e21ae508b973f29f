"""Assemble one stack from the given files (`-f a -f b`), the files they include and the files their services extend.

The order is the same as in Compose. For each file: parse it, interpolate variables, add its includes, resolve
`extends`. Then merge the given files in order. An included file is a separate project with its own directory and
`.env`. The including file may repeat an included declaration only verbatim; changes belong in a later file.
"""

import functools
from collections.abc import Mapping as MappingOf
from posixpath import basename, dirname

from msgspec import Struct, field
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
    AbsentVariable,
    CachingLookup,
    ComposeError,
    ComposeSource,
    EnvFileUse,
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
    walk_tree,
)
from swarmlet.errors import quote_for_message

FILES_MAX = 1_000
"""Maximum number of files per stack, counting each inclusion. Some projects include a hundred."""
DEPTH_MAX = 16
"""Maximum nesting depth of `include`."""
TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum total length of a stack's interpolated values, in characters."""
SERVICES_MAX = 1_000
"""Maximum number of declared services. `STACK_BYTES_MAX` lets about half as many be active, but is checked last."""
FILE_TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum total length of the included and extended files and their env files, in characters."""
DOLLAR_SIGNS_MAX = 50_000
"""Maximum number of dollar signs in a stack's values once aliases are expanded, which bounds the interpolation."""
_REMOTE_MARKERS = ("://", "git@")


class _Project(Struct, frozen=True):
    """A set of Compose files that share a base directory and variables."""

    variables: MappingOf[str, str]
    base: str
    """The project's directory, relative to the stack's directory. Empty for the top-level project."""
    chain: tuple[str, ...]
    """Paths of the files whose includes led to this project."""
    included_variables: dict[tuple[tuple[str, ...], bool], MappingOf[str, str]] = field(default_factory=dict)
    """The variables of the projects that it includes, by their env files and whether those are optional."""


class StackAssembler:
    """Loads all Compose files of a stack and merges them into one YAML tree."""

    def __init__(self, context: ParseContext) -> None:
        self.unresolved_services: set[str] = set()
        """The names of the services whose `extends` could not be resolved. Their errors are already recorded."""
        self.documents: list[Node] = []
        """Each file after interpolation, including the keys that later files remove."""
        self.substituted: set[tuple[str, str]] = set()
        """The names and values of the variables that were interpolated, including those of included projects."""
        self._context = context
        self._alias_expander = YamlAliasExpander(context.diagnostics)
        self._text_budget = ParseBudget(
            TEXT_LENGTH_MAX, "more than {limit} characters from variables, write shorter values"
        )
        self._file_budget = ParseBudget(
            FILES_MAX, "more than {limit} files in one stack, include fewer or write fewer 'extends'"
        )
        self._reference_budget = ParseBudget(DOLLAR_SIGNS_MAX, "more than {limit} dollar signs, write fewer variables")
        self._file_text_budget = ParseBudget(
            FILE_TEXT_LENGTH_MAX, "more than {limit} characters in included files, include fewer or shorter ones"
        )

    def assemble(self) -> Node:
        """Return the whole stack as one merged YAML tree.

        Raises:
            ComposeError: If an error prevents any further parsing.
        """
        inputs = self._context.inputs
        chain = tuple(map(_reference_path_of, inputs.sources))
        return self._load_project(inputs.sources, _Project(inputs.variables, base="", chain=chain))

    def _load_project(self, sources: tuple[ComposeSource, ...], project: _Project) -> Node:
        """Load a project's files, resolve `include` and `extends` in each, and merge the files in order."""
        merged: Node | None = None
        for source in sources:
            file = self._read_file(source, project)
            root = file.root
            includes = get_mapping_value(root, "include")
            if includes is not None:
                root = replace(root, entries=tuple(entry for entry in root.entries if entry.key != "include"))
                with self._context.collect_errors():
                    load_includes = list_reader(functools.partial(self._load_include, project))
                    for included in load_includes(includes, self._context):
                        root = self._add_included(root, included)

            # Resolve `extends`, then merge this file over the earlier ones.
            open_file = functools.partial(self._open_extended_file, project, {file.path: file})
            resolver = ExtendsResolver(open_file, self._alias_expander, self._context, self.unresolved_services)
            resolved_root = apply_merge_tags(resolver.resolve_file(replace(file, root=root)))
            if merged is None:
                merged = resolved_root
            else:
                # `root` still has its `!reset` and `!override` tags, which remove keys of the earlier files.
                merged = remove_tagged_keys(merged, root, pattern="", context=self._context)
                merged = merge(merged, resolved_root, pattern="")
            _require_few_services(merged)
        assert isinstance(merged, Mapping), "there is at least one file, and a mapping merged stays one"
        return merged

    def _read_file(self, source: ComposeSource, project: _Project) -> ComposeFile:
        """Parse one file, interpolate its variables, and make its paths relative to the stack's directory."""
        tree = parse_yaml_tree(source.text, source.filename)
        _require_few_services(tree)
        tree = self._alias_expander.expand(tree)
        for node in walk_tree(tree):
            if isinstance(node, Scalar):
                self._reference_budget.consume(node.text.count("$"), node.place, node.path)
        variables = CachingLookup(project.variables.get)
        interpolated = interpolate(tree, variables, self._context.diagnostics, self._text_budget)
        self.substituted.update(variables.items())
        self.documents.append(interpolated)
        interpolated = remove_repeated_items(interpolated, self._context)
        # Name the file by the path with which `include` and `extends` would refer to it.
        is_in_stack_directory = not project.base
        path = _reference_path_of(source) if is_in_stack_directory else source.filename
        return ComposeFile(path, expect_mapping(rebase_relative_paths(interpolated, project.base)))

    def _open_extended_file(
        self, project: _Project, opened: dict[str, ComposeFile], path: str, node: Node
    ) -> ComposeFile:
        """Load a file named by `extends`. It shares the project's variables but has its own base directory."""
        if path not in opened:
            opened[path] = self._read_file(self._load_source(path, node), replace(project, base=dirname(path)))
        return opened[path]

    def _load_source(self, path: str, node: Node) -> ComposeSource:
        """Return the text of a file that `node` refers to, counting it against the stack's limit on files."""
        if any(mark in path for mark in _REMOTE_MARKERS):
            raise compose_error_at(node, f"{quote_for_message(path)} is not a local file, write the path of one")
        self._file_budget.consume(1, node.place, node.path)
        text = self._context.inputs.files.get(path)
        if text is None:
            raise compose_error_at(node, f"the file {path} is missing, create it or write the path of an existing file")
        self._file_text_budget.consume(len(text), node.place, node.path)
        return ComposeSource(path, text)

    def _load_include(self, project: _Project, item: Node) -> Mapping:
        """Load the project that one item of `include` names, and return its merged tree."""
        include = IncludeFields(expand_short_syntax("path", item), self._context)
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
        variables = self._load_include_variables(env_files, base, item, project)
        sources = tuple(self._load_source(path, item) for path in paths)
        # Load the included project, then apply the defaults that depend on its own variables and directory.
        root = self._load_project(sources, _Project(variables, base, (*project.chain, *paths)))
        root = map_at_path(root, "services.*.environment", functools.partial(self._fill_bare_names, variables))
        return expect_mapping(
            map_at_path(root, "services.*.build", functools.partial(_add_default_build_context, base or "."))
        )

    def _fill_bare_names(self, variables: MappingOf[str, str], environment: Node) -> Node:
        """Fill in the `environment` entries that have only a name, using the included project's variables.

        Like Docker Compose, this does so only if `environment` is a list, or has become one through merging.
        """
        mapping = assignments_to_mapping(environment)
        if not isinstance(mapping, Mapping):
            return environment
        was_written_as_list = mapping is not environment  # only a list is converted to a new node
        if not was_written_as_list and not mapping.is_list_in_compose:
            return environment

        def fill(value: Node, name: str) -> Node:
            text = variables.get(name) if is_null(value) else None
            if text == "":  # a name without any variable stays, and is noted when the service is parsed
                self._context.diagnostics.note_absent_variable(AbsentVariable(name, value.place))
            self._text_budget.consume(len(text or ""), value.place, value.path)
            return value if text is None else Scalar(value.place, value.path, text, plain=False)

        return map_children(replace(mapping, is_list_in_compose=True), fill)

    def _load_include_variables(
        self, env_files: tuple[str, ...] | None, base: str, node: Node, project: _Project
    ) -> MappingOf[str, str]:
        """Return an included project's variables: the including project's, with defaults from `env_files` or `.env`."""
        values: dict[str, str] = {}
        # The default `.env` is optional, but files that are named explicitly must exist.
        paths = (resolve_relative_path(base, ".env"),) if env_files is None else env_files
        key = (paths, env_files is None)
        if key in project.included_variables:  # many includes share one `.env`
            return project.included_variables[key]
        for path in paths:
            self._context.diagnostics.included_env_files.append(EnvFileUse(path))
            text = self._context.inputs.files.get(path)
            if text is not None:
                self._file_text_budget.consume(len(text), node.place, node.path)
                values |= parse_env_file(text, path, project.variables, values, self._context.diagnostics)
            elif env_files is not None:
                raise compose_error_at(node, f"the file {path} is missing, create it or remove it from 'env_file'")
        project.included_variables[key] = chain_variables(project.variables, values)
        return project.included_variables[key]

    def _add_included(self, root: Mapping, included: Mapping) -> Mapping:
        """Add an included file's declarations to `root`, rejecting conflicting duplicates."""
        sections = {entry.key: entry for entry in root.entries}
        for section in included.entries:
            existing = sections.get(section.key)
            if section.key == "x-swarmlet" and existing is not None and not trees_equal(existing.value, section.value):
                problem = "would be replaced by that of the including file"
                self._context.report_error(section, f"{problem}, write its settings below each service instead")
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
                self._context.report_error(section.value, f"{message}, write a mapping in both")
        return replace(root, entries=tuple(sections.values()))

    def _merge_sections(self, existing: Mapping, included: Mapping) -> Mapping:
        """Merge two versions of a section such as `services`. A name in both must have identical content."""
        declared = {entry.key: entry for entry in existing.entries}
        for entry in included.entries:
            first_declaration = declared.setdefault(entry.key, entry)
            if not trees_equal(first_declaration.value, entry.value):
                remedy = "write changes into a second file ('-f'), or rename one of the two"
                message = (
                    f"{quote_for_message(entry.key)} is declared in an included file too ({entry.place}), {remedy}"
                )
                self._context.report_error(first_declaration, message)
        return replace(existing, entries=tuple(declared.values()))


def _require_few_services(root: Node) -> None:
    """Raise `ComposeError` if a tree has too many services, before any time is spent on them."""
    services = get_mapping_value(root, "services")
    if isinstance(services, Mapping) and len(services.entries) > SERVICES_MAX:
        problem = f"{len(services.entries):,} services are declared, and {SERVICES_MAX:,} are allowed"
        raise ComposeError(services.entries[SERVICES_MAX].place, "services", f"{problem}: split the stack")


def _add_default_build_context(base: str, node: Node) -> Node:
    """Give a build of an included project its default context, which is that project's directory."""
    if not isinstance(node, Mapping) or get_mapping_value(node, "context") is not None:
        return node
    context_entry = MappingEntry("context", node.place, Scalar(node.place, f"{node.path}.context", base, plain=False))
    return replace(node, entries=(*node.entries, context_entry))


def _reference_path_of(source: ComposeSource) -> str:
    """Return the path by which `include` and `extends` refer to a top-level file, usually just its base name."""
    is_outside_stack_directory = source.filename.startswith("..")
    return source.filename if is_outside_stack_directory else basename(source.filename)
