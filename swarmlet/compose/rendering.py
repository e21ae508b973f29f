"""Write a parsed stack as one Compose file, for `swarmlet stack config`.

The file is the tree from which the services were parsed, with the environment and labels of their specs, so it shows
what a deploy uses. Relative paths stay relative to the first file's directory, because volumes are named after them.
The contents of secrets and of config files are not part of the tree, and are never written.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from collections.abc import Mapping as MappingOf
from dataclasses import replace

import yaml

from swarmlet.compose.files.merging import holds_assignments
from swarmlet.compose.normalization import assignments_to_mapping
from swarmlet.compose.parse_context import ComposeInputs, ComposeSource
from swarmlet.compose.scalars import expect_mapping
from swarmlet.compose.stack import ParsedStack, check_stack
from swarmlet.compose.top_level import KEYS, child_key_pattern
from swarmlet.compose.yaml_nodes import Node, Scalar, Sequence, YamlKind, is_null
from swarmlet.model.redaction import SECRET_CHARS_MIN, SOUNDS_SECRET, Redactor

HIDDEN = "${HIDDEN?use --reveal}"
"""Replaces a credential. It is a required variable, so that deploying the output fails instead of using it."""
_MARK = "\0"
"""Stands for a credential until dollar signs are escaped. The parser accepts no value that contains it."""
_NEEDS_NO_QUOTES = re.compile(r"(?i)(?!(true|false|null|y|yes|n|no|on|off)$)(\.*/|[a-z])[\w./:@=-]*")
_STRING_TAG = "tag:yaml.org,2002:str"

Value = Node | str | MappingOf[str, "Value"]


def render_stack(parsed: ParsedStack, *, reveal: bool) -> str:
    """Return the Compose file for a stack that was parsed without errors. `reveal` includes probable credentials."""
    assert parsed.tree is not None, "a stack without errors has a tree"
    sections = _entries(parsed.tree, without=("name", "version"))
    services = {name: _resolve_service(parsed, name) for name in parsed.services}
    document = {"name": parsed.name} | {key: sections[key] for key in sections if key in KEYS} | {"services": services}
    root = _to_yaml(document, "", (lambda text, _: text) if reveal else _credential_hider(parsed))
    return str(yaml.serialize(root, Dumper=_Dumper, allow_unicode=True, width=2**30))


def is_reproduced_by_rendering(parsed: ParsedStack, given: ComposeInputs) -> bool:
    """Return whether the rendered file gives the same specs and builds.

    It may not if routes or `allow_from` depend on a service that a profile or `!reset` leaves out.
    """
    source = ComposeSource(given.sources[0].filename, render_stack(parsed, reveal=True))
    again = check_stack(parsed.name, replace(given, sources=(source,), profiles=frozenset()))
    return not again.errors and (again.services, again.builds) == (parsed.services, parsed.builds)


class _Dumper(yaml.SafeDumper):
    """Writes every scalar without a tag, so that its quotes alone decide its type."""

    def resolve(self, kind: type[yaml.Node], value: object, implicit: object) -> str:
        return _STRING_TAG

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        super().increase_indent(flow, indentless=False)


def _entries(node: Node, without: Iterable[str] = ()) -> dict[str, Value]:
    return {entry.key: entry.value for entry in expect_mapping(node).entries if entry.key not in without}


def _resolve_service(parsed: ParsedStack, name: str) -> dict[str, Value]:
    template = parsed.services[name].template
    resolved: dict[str, Value] = {"environment": template.environment, "labels": template.labels}
    keys = _entries(parsed.written[name].keys.node, without=("profiles", "env_file", "label_file", *resolved))
    return keys | {key: values for key, values in resolved.items() if values}


def _credential_hider(parsed: ParsedStack) -> Callable[[str, str], str]:
    """Return a function that marks the probable credentials in a value, given the value and its path pattern."""
    variables = list(parsed.substituted)
    for service, spec in parsed.services.items():
        variables.extend(spec.template.environment.items())
        variables.extend(parsed.written[service].keys.reading.given.variables.items())

    credentials = set()
    for name, value in variables:
        is_boolean = value.lower() in ("true", "false")
        if SOUNDS_SECRET.search(name) and len(value) >= SECRET_CHARS_MIN and not is_boolean:
            credentials.add(value)
    redactor = Redactor(list(credentials), placeholder=_MARK)

    def hide(text: str, pattern: str) -> str:
        # The keys that the user has named are the part of the pattern below the last declared key.
        declared = max((key for key in _prefixes(pattern) if key in KEYS), key=len, default="")
        name = pattern.removeprefix(declared).removeprefix(".")
        if text and (SOUNDS_SECRET.search(name) or declared.endswith(".basic_auth")):
            return _MARK
        # These are public, so hiding a part of `postgres:16` would reveal that it is a password.
        return text if declared in ("name", "services.*.image") else redactor.redact(text)

    return hide


def _prefixes(pattern: str) -> Iterator[str]:
    return (pattern[: separator.start()] for separator in re.finditer(r"[.\[]|$", pattern))


def _to_yaml(value: Value, pattern: str, hide: Callable[[str, str], str]) -> yaml.Node:
    if isinstance(value, Sequence) and holds_assignments(pattern):
        value = assignments_to_mapping(value)
    if isinstance(value, Scalar) and is_null(value):
        return yaml.ScalarNode(_STRING_TAG, "null")
    if isinstance(value, Scalar | str):
        text = value if isinstance(value, str) else value.text
        shown = hide(text, pattern)
        is_typed = isinstance(value, Scalar) and value.kind is not YamlKind.STRING
        if is_typed and shown == text and not any(map(holds_assignments, _prefixes(pattern))):
            return yaml.ScalarNode(_STRING_TAG, text)
        return _string(shown.replace("$", "$$").replace(_MARK, HIDDEN))
    if isinstance(value, Sequence):
        return yaml.SequenceNode(_STRING_TAG, [_to_yaml(item, f"{pattern}[]", hide) for item in value.items])
    entries = value if isinstance(value, MappingOf) else _entries(value)
    pairs = []
    for key, child in entries.items():
        child_pattern = child_key_pattern(pattern, key)
        pairs.append((_string(key), _to_yaml(child, child_pattern, hide)))
    return yaml.MappingNode(_STRING_TAG, pairs)


def _string(text: str) -> yaml.ScalarNode:
    """Return a scalar that every version of YAML reads as this string."""
    if "\n" in text and text.replace("\n", "").isprintable():
        return yaml.ScalarNode(_STRING_TAG, text, style="|")
    style = None if _NEEDS_NO_QUOTES.fullmatch(text) else '"'
    return yaml.ScalarNode(_STRING_TAG, text, style=style)
