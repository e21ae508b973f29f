"""One stack from many files: those given (`-f a -f b`), those they include, and those their services extend.

Order, as in Compose: each file is read, its variables are filled in and its services extended, what it includes is put
beside it, and then the files given are merged in order. An included file is a stack of its own with its own folder and
its own `.env`; who includes it may declare the same again only word by word, and change it in a later file.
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
"""Of one stack, each inclusion counted. There are projects that include a hundred."""
DEPTH_MAX = 16
"""Of files that include one another."""
TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Of all values with variables of one stack together, in characters."""
_REMOTE = ("://", "git@")


class _Project(Struct, frozen=True):
    """A set of files with one folder and one set of variables."""

    variables: MappingOf[str, str]
    base: str
    chain: tuple[str, ...]
    """Paths of the files that led here."""


class Assembly:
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
        """The whole stack as one tree. Raises `ComposeError` at what keeps it from being read at all."""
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
        """A file that a service extends: same variables, but a folder of its own."""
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
                way = " → ".join(map(basename, (*project.chain[project.chain.index(path) :], path)))
                raise refused(item, f"a cycle of files that include each other ({way}), remove one 'include'")
        if len(project.chain) > DEPTH_MAX:
            raise refused(item, f"files are included deeper than {DEPTH_MAX} levels, include them further up")
        base = base or dirname(paths[0])
        variables = self._variables(env_files, base, item, project)
        sources = tuple(self._source(path, item) for path in paths)
        # The chain names files by path; an included one's own name is its path.
        return mapping(self._project(sources, _Project(variables, base, (*project.chain, *paths))))

    def _variables(
        self, env_files: tuple[str, ...] | None, base: str, node: Node, project: _Project
    ) -> MappingOf[str, str]:
        """The included stack's: its env files give defaults only, what is set already is stronger."""
        values: dict[str, str] = {}
        for path in (resolved(base, ".env"),) if env_files is None else env_files:
            text = self._reading.given.files.get(path)
            if text is not None:
                values |= parse_env_file(text, path, project.variables, self._reading.findings.unset)
            elif env_files is not None:
                raise refused(node, f"the file {path} is missing, create it or remove it from 'env_file'")
        return layered(project.variables, values)

    def _beside(self, root: Mapping, other: Mapping) -> Mapping:
        """What another file declares, put into this one; the same thing declared twice is refused."""
        sections = {entry.key: entry for entry in root.entries}
        for section in other.entries:
            mine = sections.get(section.key)
            if mine is None or is_null(mine.value):
                sections[section.key] = section
            elif section.key in ("name", "version") or section.key.startswith("x-") or is_null(section.value):
                continue  # the including file's own counts
            elif isinstance(mine.value, Mapping) and isinstance(section.value, Mapping):
                sections[section.key] = replace(mine, value=self._united(mine.value, section.value))
            else:
                message = f"{shown(section.key)} is {mine.value.kind} in one file and {section.value.kind} in another"
                self._reading.refuse(section.value, f"{message}, write a mapping in both")
        return replace(root, entries=tuple(sections.values()))

    def _united(self, mine: Mapping, other: Mapping) -> Mapping:
        declared = {entry.key: entry for entry in mine.entries}
        for entry in other.entries:
            before = declared.setdefault(entry.key, entry)
            if not alike(before.value, entry.value):
                remedy = "write changes into a second file ('-f'), or rename one of the two"
                message = f"{shown(entry.key)} is declared in an included file too ({entry.place}), {remedy}"
                self._reading.refuse(before, message)
        return replace(mine, entries=tuple(declared.values()))


def _path_of(source: ComposeSource) -> str:
    """Of a file that was given: messages may name it by a longer path than the one others find it by."""
    return source.filename if source.filename.startswith("..") else basename(source.filename)
