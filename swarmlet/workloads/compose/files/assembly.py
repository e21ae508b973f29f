"""Assemble one stack from the given files (`-f a -f b`), the files they include and the files their services extend.

The order is the same as in Compose. For each file: parse it, interpolate variables, resolve `extends`, add its
includes. Then merge the given files in order. An included file is a separate project with its own directory and `.env`.
The including file may repeat an included declaration only verbatim; changes belong in a later file.
"""

import functools
from collections.abc import Mapping as MappingOf
from posixpath import basename, dirname

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.errors import shown
from swarmlet.workloads.compose.file import Include
from swarmlet.workloads.compose.files.extends import ComposeFile, ExtendedServices
from swarmlet.workloads.compose.files.merging import merge, rebase, settled
from swarmlet.workloads.compose.forms import resolved
from swarmlet.workloads.compose.keys import each, long_form
from swarmlet.workloads.compose.marks import Mapping, Node, alike, is_null, value_in
from swarmlet.workloads.compose.reading import ComposeSource, ReadingBudget, StackReading, refused
from swarmlet.workloads.compose.scalars import mapping
from swarmlet.workloads.compose.tree.env_file import parse_env_file
from swarmlet.workloads.compose.tree.interpolation import interpolate, layered
from swarmlet.workloads.compose.tree.source import Expansion, read_tree

FILES_MAX = 1_000
"""Maximum number of files per stack, counting each inclusion. Some projects include a hundred."""
DEPTH_MAX = 16
"""Maximum nesting depth of `include`."""
TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum total length of a stack's interpolated values, in characters."""
_REMOTE = ("://", "git@")


class _Project(Struct, frozen=True):
    """A set of Compose files that share a base directory and variables."""

    variables: MappingOf[str, str]
    base: str
    chain: tuple[str, ...]
    """Paths of the files whose includes led to this project."""


class Assembly:
    """Loads all Compose files of a stack and merges them into one YAML tree."""

    def __init__(self, reading: StackReading) -> None:
        self.broken: set[str] = set()
        self._reading = reading
        self._expansion = Expansion()
        self._texts = ReadingBudget(
            TEXT_LENGTH_MAX, "more than {limit} characters from variables, write shorter values"
        )
        self._count = ReadingBudget(
            FILES_MAX, "more than {limit} files in one stack, include fewer or write fewer 'extends'"
        )

    def stack(self) -> Node:
        """Return the whole stack as one merged YAML tree.

        Raises:
            ComposeError: If an error prevents any further parsing.
        """
        given = self._reading.given
        chain = tuple(map(_path_of, given.sources))
        return settled(self._project(given.sources, _Project(given.variables, "", chain)))

    def _project(self, sources: tuple[ComposeSource, ...], project: _Project) -> Node:
        merged: Node | None = None
        for source in sources:
            file = self._read(source, project)
            opened = {file.path: file}
            opening = functools.partial(self._open, project, opened)
            root = ExtendedServices(opening, self._expansion, self._reading, self.broken).file(file)
            includes = value_in(root, "include")
            if includes is not None:
                root = replace(root, entries=tuple(entry for entry in root.entries if entry.key != "include"))
                with self._reading.collecting():
                    for included in each(functools.partial(self._included, project))(includes, self._reading):
                        root = self._beside(root, included)
            merged = root if merged is None else merge(merged, root, "")
        assert isinstance(merged, Mapping), "there is at least one file, and a mapping merged stays one"
        return merged

    def _read(self, source: ComposeSource, project: _Project) -> ComposeFile:
        tree = self._expansion.file(read_tree(source.text, source.filename))
        filled = interpolate(tree, project.variables, self._reading.findings, self._texts)
        path = source.filename if project.base else _path_of(source)
        return ComposeFile(path, mapping(rebase(filled, project.base)))

    def _open(self, project: _Project, opened: dict[str, ComposeFile], path: str, node: Node) -> ComposeFile:
        """Load a file named by `extends`. It shares the project's variables but has its own base directory."""
        if path not in opened:
            opened[path] = self._read(self._source(path, node), replace(project, base=dirname(path)))
        return opened[path]

    def _source(self, path: str, node: Node) -> ComposeSource:
        if any(mark in path for mark in _REMOTE):
            raise refused(node, f"{shown(path)} is not a file of this machine, write the path of one")
        self._count.pay(1, node.place, node.path)
        text = self._reading.given.files.get(path)
        if text is None:
            raise refused(node, f"the file {path} is missing, create it or write the path of one that is there")
        return ComposeSource(path, text)

    def _included(self, project: _Project, item: Node) -> Mapping:
        include = Include(long_form("path", item), self._reading)
        paths, env_files, base = include.path, include.env_file, include.project_directory
        if not paths:
            raise refused(item, "includes no file, write 'path: other.yaml'")
        for path in paths:
            if path in project.chain:
                cycle = " → ".join(map(basename, (*project.chain[project.chain.index(path) :], path)))
                raise refused(item, f"a cycle of files that include each other ({cycle}), remove one 'include'")
        if len(project.chain) > DEPTH_MAX:
            raise refused(item, f"files are included deeper than {DEPTH_MAX} levels, include them further up")
        base = base or dirname(paths[0])
        variables = self._variables(env_files, base, item, project)
        sources = tuple(self._source(path, item) for path in paths)
        # The chain holds paths. An included source's filename is its path.
        return mapping(self._project(sources, _Project(variables, base, (*project.chain, *paths))))

    def _variables(
        self, env_files: tuple[str, ...] | None, base: str, node: Node, project: _Project
    ) -> MappingOf[str, str]:
        """Return the variables of an included project. Its env files only supply defaults."""
        values: dict[str, str] = {}
        for path in (resolved(base, ".env"),) if env_files is None else env_files:
            text = self._reading.given.files.get(path)
            if text is not None:
                values |= parse_env_file(text, path, project.variables, self._reading.findings.unset)
            elif env_files is not None:
                raise refused(node, f"the file {path} is missing, create it or remove it from 'env_file'")
        return layered(project.variables, values)

    def _beside(self, root: Mapping, included: Mapping) -> Mapping:
        """Add an included file's declarations to `root`, rejecting conflicting duplicates."""
        sections = {entry.key: entry for entry in root.entries}
        for section in included.entries:
            existing = sections.get(section.key)
            if existing is None or is_null(existing.value):
                sections[section.key] = section
            elif section.key in ("name", "version") or section.key.startswith("x-") or is_null(section.value):
                continue  # the including file's value wins
            elif isinstance(existing.value, Mapping) and isinstance(section.value, Mapping):
                sections[section.key] = replace(existing, value=self._united(existing.value, section.value))
            else:
                message = (
                    f"{shown(section.key)} is {existing.value.kind} in one file and {section.value.kind} in another"
                )
                self._reading.refuse(section.value, f"{message}, write a mapping in both")
        return replace(root, entries=tuple(sections.values()))

    def _united(self, existing: Mapping, included: Mapping) -> Mapping:
        declared = {entry.key: entry for entry in existing.entries}
        for entry in included.entries:
            before = declared.setdefault(entry.key, entry)
            if not alike(before.value, entry.value):
                remedy = "write changes into a second file ('-f'), or rename one of the two"
                message = f"{shown(entry.key)} is declared in an included file too ({entry.place}), {remedy}"
                self._reading.refuse(before, message)
        return replace(existing, entries=tuple(declared.values()))


def _path_of(source: ComposeSource) -> str:
    """Return the path by which other files refer to a given file. Its name in messages may be longer."""
    return source.filename if source.filename.startswith("..") else basename(source.filename)
