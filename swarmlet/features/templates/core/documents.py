"""A Compose file as plain values. It is read with swarmlet's own parser, which limits aliases and nesting."""

from typing import TypeAlias

import yaml

from swarmlet.compose.rendering import STRING_TAG, build_string_node, serialize_yaml
from swarmlet.compose.tree.yaml_parser import parse_expanded_tree
from swarmlet.compose.yaml_nodes import Mapping, Node, Sequence, YamlKind
from swarmlet.features.templates.core.catalogue import TemplateRefused

Value: TypeAlias = "dict[str, Value] | list[Value] | str | None"
Section: TypeAlias = dict[str, Value]


class Unquoted(str):
    """A number or boolean in its original spelling."""

    __slots__ = ()


def load_document(text: str, filename: str) -> Section:
    """Parse a Compose file, and expand its aliases. Raises `SwarmletError`."""
    tree = parse_expanded_tree(text, filename)
    return expect_mapping(_to_value(tree), filename)


def dump_document(document: Section) -> str:
    """Return the text of a Compose file, with an empty line between its sections."""
    return "\n".join(serialize_yaml(_to_node({key: value})) for key, value in document.items())


def expect_mapping(value: Value, place: str) -> Section:
    """Return a mapping, which may be absent. Raises `TemplateRefused`."""
    if value is not None and not isinstance(value, dict):
        raise TemplateRefused(f"{place} is not a mapping")
    return value or {}


def expect_text(value: Value, place: str) -> str:
    """Return a scalar's text, which may be absent. Raises `TemplateRefused`."""
    if isinstance(value, dict | list):
        raise TemplateRefused(f"{place} is not a text")
    return str(value or "")


def wrap_in_list(value: Value) -> list[Value]:
    """Return the items of a list, or a single value as a list."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def read_environment(service: Section, place: str) -> dict[str, str | None]:
    """Return a service's environment from either syntax. A name without a value maps to None."""
    environment: dict[str, str | None] = {}
    for item in wrap_in_list(service.get("environment")):
        if isinstance(item, dict):
            for name, value in item.items():
                environment[name] = None if value is None else expect_text(value, f"{place}.environment.{name}")
        else:
            name, equals_sign, text = expect_text(item, f"an item of {place}.environment").partition("=")
            environment[name] = text if equals_sign else None
    return environment


def read_labels(service: Section, place: str) -> dict[str, str]:
    """Return a service's labels from either syntax, with lowercase names. A label without a value is empty."""
    labels = read_environment({"environment": service.get("labels")}, place)
    return {name.lower(): text or "" for name, text in labels.items()}


def list_texts(value: Value) -> list[str]:
    """Return all scalars in a value."""
    if isinstance(value, str):
        return [value]
    texts = []
    for child in value.values() if isinstance(value, dict) else value or ():
        texts += list_texts(child)
    return texts


def _to_value(node: Node) -> Value:
    if isinstance(node, Mapping):
        return {entry.key: _to_value(entry.value) for entry in node.entries}
    if isinstance(node, Sequence):
        return [_to_value(item) for item in node.items]
    if node.kind is YamlKind.NULL:
        return None
    return node.text if node.kind is YamlKind.STRING else Unquoted(node.text)


def _to_node(value: Value) -> yaml.Node:
    if isinstance(value, dict):
        pairs = [(build_string_node(key), _to_node(child)) for key, child in value.items()]
        return yaml.MappingNode(STRING_TAG, pairs)
    if isinstance(value, list):
        return yaml.SequenceNode(STRING_TAG, [_to_node(item) for item in value])
    if value is None:
        return yaml.ScalarNode(STRING_TAG, "null")
    return yaml.ScalarNode(STRING_TAG, str(value)) if isinstance(value, Unquoted) else build_string_node(value)
