"""Parse YAML text into a tree with source locations, then expand aliases and merge keys.

Only PyYAML's event stream is used, never its constructors. Thus no tag can create an object, no scalar becomes a YAML
1.1 boolean or sexagesimal number, and limits apply before further text is read. An alias shares its anchor's node until
`YamlAliasExpander` copies it and assigns key paths.

For `<<` (https://yaml.org/type/merge.html), the mapping's own keys win, then earlier merged mappings. Every copied
node, merged mapping and merged entry counts against one budget, so that nested aliases ("billion laughs") cannot
exhaust memory or time.
"""

import re
from collections.abc import Iterator
from contextlib import suppress

import yaml

from swarmlet.compose.characters import INVISIBLE, describe_invisible
from swarmlet.compose.parse_context import ComposeError, ParseBudget, ParseDiagnostics
from swarmlet.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    MergeTag,
    Node,
    Scalar,
    Sequence,
    SourceLocation,
    join_key_path,
)
from swarmlet.errors import quote_for_message
from swarmlet.model.quantities import format_size
from swarmlet.model.warnings import WarningKind

FILE_BYTES_MAX = 1024 * 1024
"""Maximum file size, about a hundred times the largest hand-written Compose file."""
DEPTH_MAX = 64
"""Maximum YAML nesting depth. Compose itself needs 9 levels, but extension keys may need more."""
NODES_MAX = 100_000
"""Maximum number of YAML nodes after alias expansion. 500 services with 100 values each use half of it."""
TEXT_LENGTH_MAX = 4 * FILE_BYTES_MAX
"""Maximum total characters after alias expansion, where a value counts once for each alias."""
MERGE_KEY = "<<"
SYNTAX_ERROR_LAG_LINES = 5

_YAML_TAG = "tag:yaml.org,2002:"
_TOO_DEEP = f"nested deeper than {DEPTH_MAX} levels, write it flatter"
_PLAIN_TAGS = frozenset(_YAML_TAG + name for name in ("int", "float", "bool", "null", "merge"))
_STRING_TAGS = frozenset({"!", _YAML_TAG + "str"})
_MERGE_TAGS = {tag.value: tag for tag in (MergeTag.RESET, MergeTag.OVERRIDE)}
_COLLECTION_TAGS = frozenset({"!", _YAML_TAG + "seq", _YAML_TAG + "map"})
_INVISIBLE_LAYOUT = re.compile(rf"(?m)^ *(?:- +)?(?:-|[\w.-]+:)?{INVISIBLE}")
"""Matches a line up to an invisible character in its indentation, or in place of the space after a dash or a key."""
_AFTER_VALUE = re.compile(r"\s*(?:$|[,\]}])|\s+#")
"""Matches what can follow a value on its line. A quote before anything else was meant to open a text."""
# libyaml is about twenty times faster and ships in PyYAML's wheels. The pure Python loader is equivalent.
_Loader: type[yaml.SafeLoader] | type[yaml.CSafeLoader] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def check_file_size(text: str, filename: str) -> None:
    """Raise `ComposeError` if a file's text exceeds `FILE_BYTES_MAX`."""
    # Every character takes at least one byte, so longer texts need not be encoded.
    if len(text) > FILE_BYTES_MAX or len(text.encode(errors="replace")) > FILE_BYTES_MAX:
        raise ComposeError(
            SourceLocation(filename, 1, 1),
            "",
            f"larger than {format_size(FILE_BYTES_MAX)}, split it into several stacks",
        )


def parse_expanded_tree(text: str, filename: str) -> Node:
    """Return the result of `parse_yaml_tree` with its aliases and merge keys expanded. Raises `ComposeError`."""
    return YamlAliasExpander(ParseDiagnostics(filename)).expand(parse_yaml_tree(text, filename))


def parse_yaml_tree(text: str, filename: str) -> Node:
    """Parse a single YAML document into a tree. Raises `ComposeError` if it is invalid, too large or too deep."""
    check_file_size(text, filename)
    text = text.removeprefix("\N{BYTE ORDER MARK}")
    try:
        return _TreeBuilder(filename, yaml.parse(text, Loader=_Loader)).build_document()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        place = _place(filename, mark.line, mark.column) if mark else SourceLocation(filename, 1, 1)
        cause = _find_unclosed_quote(text, error, place) or _find_invisible_layout(text, place)
        raise cause or ComposeError(place, "", _syntax_message(error)) from error
    except (yaml.reader.ReaderError, UnicodeEncodeError) as error:
        message = "a character that YAML does not allow, remove it (or write it as an escape in double quotes)"
        raise ComposeError(_locate_forbidden_character(text, filename), "", message) from error


class _TreeBuilder:
    """Builds a tree of nodes from PyYAML's event stream."""

    def __init__(self, filename: str, events: Iterator[yaml.Event]) -> None:
        self._filename = filename
        self._events = events
        self._anchors: dict[str, Node] = {}
        self._node_count = 0

    def build_document(self) -> Node:
        """Consume all events and return the root node. The stream must have exactly one document."""
        next(self._events)  # the start of the stream
        start = next(self._events)
        if isinstance(start, yaml.StreamEndEvent):
            raise self._error_at(start, "the file is empty, write 'services:' with at least one service")
        root = self._build_node(next(self._events), depth=0)
        next(self._events)  # the end of the document
        next_event = next(self._events)
        if not isinstance(next_event, yaml.StreamEndEvent):
            raise self._error_at(
                next_event, "a second YAML document, write one stack per file and remove the '---' here"
            )
        return root

    def _build_node(self, event: yaml.Event, depth: int) -> Node:
        """Build the node that starts with `event`, consuming the events of its children."""
        if depth > DEPTH_MAX:
            raise self._error_at(event, _TOO_DEEP)
        # The expander would refuse these too, but only after the whole file has been built. Keys are counted as well.
        self._node_count += 1
        if self._node_count > 2 * NODES_MAX:
            raise self._error_at(event, f"more than {NODES_MAX:,} values, split the file into several stacks")
        # Key paths stay empty ("") here. They are assigned when aliases are expanded.
        node: Node
        match event:
            case yaml.AliasEvent():
                return self._resolve_alias(event)
            case yaml.ScalarEvent():
                tag = self._read_merge_tag(event, _PLAIN_TAGS | _STRING_TAGS)
                # `plain` means that the text decides the type, so that `80` is a number and `"80"` is a string.
                # A standard tag, such as `!!str`, decides that. Without one, unquoted text is plain.
                has_standard_tag = event.tag and event.tag not in _MERGE_TAGS
                is_unquoted = not event.style
                plain = (event.tag in _PLAIN_TAGS) if has_standard_tag else is_unquoted
                node = Scalar(self._place(event), "", event.value, plain, tag)
            case yaml.SequenceStartEvent():
                tag = self._read_merge_tag(event, _COLLECTION_TAGS)
                node = Sequence(self._place(event), "", tuple(self._build_items(depth)), tag)
            case yaml.MappingStartEvent():
                tag = self._read_merge_tag(event, _COLLECTION_TAGS)
                node = Mapping(self._place(event), "", tuple(self._build_entries(depth)), tag)
            case _:
                raise AssertionError(f"unexpected YAML event {event}")
        if event.anchor is not None:
            self._anchors[event.anchor] = node
        return node

    def _resolve_alias(self, event: yaml.AliasEvent) -> Node:
        anchored = self._anchors.get(event.anchor or "")
        if anchored is None:
            name = event.anchor
            raise self._error_at(event, f"alias *{name} has no finished anchor before it, write &{name} at its content")
        return anchored

    def _read_merge_tag(
        self, event: yaml.ScalarEvent | yaml.CollectionStartEvent, standard_tags: frozenset[str]
    ) -> MergeTag:
        """Return the `!reset` or `!override` tag, or `MERGE` for no tag or a standard one. Reject all other tags."""
        if event.tag is None or event.tag in standard_tags:
            return MergeTag.MERGE
        if event.tag not in _MERGE_TAGS:
            raise self._error_at(event, f"the tag {quote_for_message(event.tag)} has no meaning here, remove it")
        return _MERGE_TAGS[event.tag]

    def _build_items(self, depth: int) -> Iterator[Node]:
        for event in self._events:
            if isinstance(event, yaml.SequenceEndEvent):
                return
            item = self._build_node(event, depth + 1)
            if item.tag is not MergeTag.MERGE:
                raise self._error_at(event, f"the tag {item.tag} belongs before the value of a key, write it there")
            yield item

    def _build_entries(self, depth: int) -> Iterator[MappingEntry]:
        line_by_key: dict[str, int] = {}
        for event in self._events:
            if isinstance(event, yaml.MappingEndEvent):
                return
            key = self._build_node(event, depth + 1)
            place = self._place(event)
            if not isinstance(key, Scalar):
                raise ComposeError(place, "", f"a key must be a string, not {key.kind}, write a name before the ':'")
            if key.text in line_by_key:
                first_line = line_by_key[key.text]
                if key.text == MERGE_KEY:
                    message = f"a second '<<' (the first is in line {first_line}), write one: <<: [*a, *b]"
                else:
                    message = (
                        f"the key {quote_for_message(key.text)} is already in line {first_line}, remove one of the two"
                    )
                raise ComposeError(place, "", message)
            line_by_key[key.text] = place.line
            value = self._build_node(next(self._events), depth + 1)
            # YAML takes such a character for a letter, so the line becomes a key of another mapping, or a string.
            _reject_invisible_layout(key)
            if value.place.line > place.line:
                _reject_invisible_layout(value)
            yield MappingEntry(key.text, place, value)

    def _place(self, event: yaml.Event) -> SourceLocation:
        mark = event.start_mark
        assert mark is not None, "the parser marks every event"
        return _place(self._filename, mark.line, mark.column)

    def _error_at(self, event: yaml.Event, message: str) -> ComposeError:
        return ComposeError(self._place(event), "", message)


def _place(filename: str, line: int, column: int) -> SourceLocation:
    """Convert PyYAML's 0-based line and column to a 1-based location."""
    return SourceLocation(filename, line + 1, column + 1)


def _reject_invisible_layout(node: Node) -> None:
    """Raise `ComposeError` if unquoted text at the start of a line was meant as indentation, a key or a list item."""
    if isinstance(node, Scalar) and node.plain and not node.text.isascii() and _INVISIBLE_LAYOUT.match(node.text):
        raise _refuse_invisible_layout(node.place, node.text)


def _find_unclosed_quote(text: str, error: yaml.MarkedYAMLError, place: SourceLocation) -> ComposeError | None:
    """Return the error about a quote that explains a syntax error at `place`, if there is one.

    A quoted text may have several lines, so the parser reads on to the next quote, or to the end of the file.
    """
    start = None
    if error.context == "while scanning a quoted scalar" and error.context_mark:
        start = _place(place.filename, error.context_mark.line, error.context_mark.column)
    lines = text.split("\n")
    with suppress(yaml.MarkedYAMLError):
        for token in yaml.scan(text, Loader=_Loader):
            first = token.start_mark
            last = token.end_mark
            if first is None or last is None or first.line + 1 >= place.line:
                break
            is_quoted = isinstance(token, yaml.ScalarToken) and token.style in ("'", '"')
            if not is_quoted or first.line == last.line or last.line >= len(lines):
                continue
            if not _AFTER_VALUE.match(lines[last.line], last.column):
                start = _place(place.filename, first.line, first.column)
                break
    if start is None:
        return None
    message = "not valid YAML (this quote is never closed), write the closing quote"
    return ComposeError(start, "", message)


def _find_invisible_layout(text: str, place: SourceLocation) -> ComposeError | None:
    """Return the error about an invisible character that explains a syntax error at `place`, if there is one."""
    for number, line in enumerate(text.split("\n", place.line)[: place.line], 1):
        # The parser notices the fault only where the next key or item fails to fit.
        if number >= place.line - SYNTAX_ERROR_LAG_LINES and (match := _INVISIBLE_LAYOUT.match(line)):
            return _refuse_invisible_layout(SourceLocation(place.filename, number, match.end()), match[0])
    return None


def _refuse_invisible_layout(place: SourceLocation, text: str) -> ComposeError:
    return ComposeError(place, "", f"{describe_invisible(text)} is no space in YAML, write an ordinary space")


def _locate_forbidden_character(text: str, filename: str) -> SourceLocation:
    # The two loaders count offsets differently (bytes or characters), so search for the character here.
    match = yaml.reader.Reader.NON_PRINTABLE.search(text)
    offset = match.start() if match else 0
    line = text.count("\n", 0, offset) + 1
    column = offset - text.rfind("\n", 0, offset)
    return SourceLocation(filename, line, column)


def _syntax_message(error: yaml.MarkedYAMLError) -> str:
    """Turn a PyYAML syntax error into a message with the most likely fix."""
    problem = " ".join((error.problem or "cannot be read").split())
    if "nesting depth" in problem:  # libyaml reads ahead, and so reaches its own limit first
        return _TOO_DEEP
    remedy = "check the indentation, the colons and the quotes here and just above"
    has_bad_first_character = "\\t" in problem or "tab" in problem or "cannot start any" in problem
    if "token" in problem and has_bad_first_character:
        remedy = "write spaces for tabs, and quotes around text that begins with @, ` or %"
    elif "expected ',' or" in problem:
        remedy = "close the bracket, and write quotes around values with { } [ ] or , inside of brackets"
    return f"not valid YAML ({problem}), {remedy}"


class YamlAliasExpander:
    """Expands YAML aliases and merge keys within size budgets that all files of a stack share."""

    def __init__(self, diagnostics: ParseDiagnostics) -> None:
        self._diagnostics = diagnostics
        self._node_budget = ParseBudget(
            NODES_MAX, "more than {limit} values once aliases are expanded, write fewer aliases"
        )
        self._text_budget = ParseBudget(
            TEXT_LENGTH_MAX, "more than {limit} characters once aliases are expanded, write less"
        )

    def expand(self, root: Node) -> Node:
        """Return a file's tree with aliases and merge keys expanded and key paths assigned."""
        return self._expand_node(root, path="", depth=0)

    def charge_node_budget(self, nodes: int, node: Node) -> None:
        """Charge the node budget for copies made elsewhere, as by `extends`."""
        self._node_budget.consume(nodes, node.place, node.path)

    def _expand_node(self, node: Node, path: str, depth: int) -> Node:
        """Return a deep copy of a node with its key path set, charging each copied node to the size budgets."""
        self._node_budget.consume(1, node.place, path)
        if depth > DEPTH_MAX:
            raise ComposeError(node.place, path, f"nested deeper than {DEPTH_MAX} levels by aliases, write it flatter")
        match node:
            case Scalar():
                self._text_budget.consume(len(node.text), node.place, path)
                return Scalar(node.place, path, node.text, node.plain, node.tag)
            case Sequence():
                items = (
                    self._expand_node(item, f"{path}[{index}]", depth + 1) for index, item in enumerate(node.items)
                )
                return Sequence(node.place, path, tuple(items), node.tag)
            case Mapping():
                entries = []
                for entry in self._apply_merge_keys(node, path, depth).values():
                    value = self._expand_node(entry.value, join_key_path(path, entry.key), depth + 1)
                    entries.append(MappingEntry(entry.key, entry.place, value))
                return Mapping(node.place, path, tuple(entries), node.tag)

    def _apply_merge_keys(self, mapping: Mapping, path: str, depth: int) -> dict[str, MappingEntry]:
        """Return a mapping's entries including those from `<<`. Its own keys win, then those of earlier sources."""
        own_entries = {entry.key: entry for entry in mapping.entries if entry.key != MERGE_KEY}
        merge_value = next((entry.value for entry in mapping.entries if entry.key == MERGE_KEY), None)
        if merge_value is None:
            return own_entries
        if depth > DEPTH_MAX:
            raise ComposeError(
                merge_value.place, path, f"nested deeper than {DEPTH_MAX} levels by merges, write it flatter"
            )
        sources = merge_value.items if isinstance(merge_value, Sequence) else (merge_value,)
        merged = dict(own_entries)
        for source in sources:
            if not isinstance(source, Mapping):
                message = f"only mappings can be merged, this is {source.kind}, write <<: *name of a mapping's anchor"
                raise ComposeError(source.place, join_key_path(path, MERGE_KEY), message)
            self._node_budget.consume(1, source.place, path)  # even an empty mapping takes work
            for key, entry in self._apply_merge_keys(source, path, depth + 1).items():
                self._node_budget.consume(1, source.place, path)
                winning_entry = merged.setdefault(key, entry)
                # Warn if the mapping itself has `!reset` on a key that `<<` also supplies.
                if winning_entry.value.tag is MergeTag.RESET and key in own_entries:
                    message = "is removed, but Docker Compose would keep the value from '<<': write !override instead"
                    self._diagnostics.warn(
                        WarningKind.RESET_OF_MERGED_KEY, own_entries[key].place, join_key_path(path, key), message
                    )
        return merged
