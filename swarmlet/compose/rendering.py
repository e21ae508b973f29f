"""Write a parsed stack as one Compose file, for `swarmlet config`.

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
from swarmlet.compose.stack import STACK_VARIABLE, ParsedStack, check_stack
from swarmlet.compose.top_level import KEYS, child_key_pattern
from swarmlet.compose.yaml_nodes import Node, Scalar, Sequence, YamlKind, is_null
from swarmlet.model.redaction import SECRET_CHARS_MIN, SOUNDS_SECRET, Redactor
from swarmlet.model.written_values import ALL_VALUES, WrittenValues

HIDDEN = "${HIDDEN?use --reveal}"
"""Replaces a credential. It is a required variable, so that deploying the output fails instead of using it."""
_CREDENTIAL_MARK = "\0"
"""Stands for a credential until dollar signs are escaped. The parser accepts no value that contains it."""
_NEEDS_NO_QUOTES = re.compile(r"(?i)(?!(true|false|null|y|yes|n|no|on|off)$)(\.*/|[a-z])[\w./:@=-]*")
"""Matches a simple word or path, except the words that YAML reads as a boolean or as null."""
_FREE_TEXT_KEY = re.compile(
    r"\.(command|entrypoint|test|environment|args|labels|annotations|content|options|driver_opts|request|response)$"
    r"|\.(pre_start|post_start|pre_stop)"
    r"|\.x-swarmlet\..*\.(path|exact|starts_with|url|redirect|pattern|replacement)$"
)
"""Matches the keys whose values swarmlet passes on as they are, and those of URLs. They can hold any credential."""
STRING_TAG = "tag:yaml.org,2002:str"
_UNLIMITED_WIDTH = 2**30

Value = Node | str | MappingOf[str, "Value"]


def render_stack(parsed: ParsedStack, *, reveal: bool) -> str:
    """Return the Compose file for a stack that was parsed without errors. `reveal` includes probable credentials."""
    assert parsed.tree is not None, "a stack without errors has a tree"
    sections = _mapping_to_dict(parsed.tree, without=("name", "version"))
    services = {name: _resolve_service(parsed, name) for name in parsed.services}
    compose_sections = {key: sections[key] for key in sections if key in KEYS}  # leaves out `x-…` extensions
    document = {"name": parsed.name} | compose_sections | {"services": services}
    # `hide` gets each value with the pattern of its key path, such as `services.*.image`. The root's pattern is empty.
    hide: Callable[[str, str], str] = (lambda text, _pattern: text) if reveal else _build_credential_hider(parsed)
    return serialize_yaml(_to_yaml(document, pattern="", hide=hide))


def serialize_yaml(root: yaml.Node) -> str:
    """Return the text of a tree in which every node has `STRING_TAG`."""
    return str(yaml.serialize(root, Dumper=_Dumper, allow_unicode=True, width=_UNLIMITED_WIDTH))


def is_reproduced_by_rendering(parsed: ParsedStack, inputs: ComposeInputs) -> bool:
    """Return whether the rendered file gives the same specs and builds.

    It may not if routes or `allow_from` depend on a service that a profile or `!reset` leaves out.
    """
    source = ComposeSource(inputs.sources[0].filename, render_stack(parsed, reveal=True))
    reparsed = check_stack(parsed.name, replace(inputs, sources=(source,), profiles=frozenset()))
    if reparsed.errors:
        return False
    return reparsed.services == parsed.services and reparsed.builds == parsed.builds


class _Dumper(yaml.SafeDumper):
    """Writes every scalar without a tag, so that its quotes alone decide its type."""

    def resolve(self, kind: type[yaml.Node], value: object, implicit: object) -> str:
        return STRING_TAG

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        """Indent list items below their key, which PyYAML does not do by default."""
        super().increase_indent(flow, indentless=False)


def _mapping_to_dict(node: Node, without: Iterable[str] = ()) -> dict[str, Value]:
    return {entry.key: entry.value for entry in expect_mapping(node).entries if entry.key not in without}


def _resolve_service(parsed: ParsedStack, name: str) -> dict[str, Value]:
    """Return a service's keys, with its env files and label files merged into `environment` and `labels`."""
    template = parsed.services[name].template
    resolved: dict[str, Value] = {"environment": template.environment, "labels": template.labels}
    omitted_keys = ("profiles", "env_file", "label_file", "environment", "labels")
    keys = _mapping_to_dict(parsed.parsed_services[name].fields.node, without=omitted_keys)
    return keys | {key: values for key, values in resolved.items() if values}


def _build_credential_hider(parsed: ParsedStack) -> Callable[[str, str], str]:
    """Return a function that marks the probable credentials in a value at a key path such as `services.*.image`."""
    # Free text is hidden by its origin. A value whose name sounds secret is also hidden wherever else it appears.
    variables = list(parsed.substituted)
    for service, spec in parsed.services.items():
        variables.extend(spec.template.environment.items())
        parse_context = parsed.parsed_services[service].fields.parse_context
        variables.extend(parse_context.inputs.variables.items())
    for overrides in parsed.rehearsal_overrides.values():
        variables.extend(overrides.environment.items())

    credentials = set()
    for name, value in variables:
        is_boolean = value.lower() in ("true", "false")
        if SOUNDS_SECRET.search(name) and len(value) >= SECRET_CHARS_MIN and not is_boolean:
            credentials.add(value)
    redactor = Redactor(list(credentials), placeholder=_CREDENTIAL_MARK)
    written = WrittenValues(parsed.compose_texts) if _has_outside_values(parsed) else ALL_VALUES

    def hide(text: str, pattern: str) -> str:
        # Split the key path into the Compose key and the user-chosen name below it, such as a variable's name.
        known_prefixes = [prefix for prefix in _list_pattern_prefixes(pattern) if prefix in KEYS]
        compose_key = max(known_prefixes, key=len, default="")
        user_chosen_name = pattern.removeprefix(compose_key).removeprefix(".")
        is_credential_key = SOUNDS_SECRET.search(user_chosen_name) or compose_key.endswith(".basic_auth")
        is_from_outside = _FREE_TEXT_KEY.search(compose_key) and not written.has_text(text)
        if text and (is_credential_key or is_from_outside):
            return _CREDENTIAL_MARK
        # The stack name and images are left intact. They are easy to guess, so hiding `postgres` in `postgres:16` would
        # reveal that it is also a password.
        return text if compose_key in ("name", "services.*.image") else redactor.redact(text)

    return hide


def _has_outside_values(parsed: ParsedStack) -> bool:
    """Return whether a variable, an env file or a label file has contributed to a stack."""
    for service in parsed.parsed_services.values():
        fields = service.fields
        variable_names = fields.parse_context.inputs.variables.keys() - {STACK_VARIABLE}
        if fields.env_file or fields.label_file or variable_names:
            return True
    return bool(parsed.substituted)


def _list_pattern_prefixes(pattern: str) -> Iterator[str]:
    """Yield a key path and its ancestors: `a`, `a.b` and `a.b[]` for `a.b[]`."""
    return (pattern[: separator.start()] for separator in re.finditer(r"[.\[]|$", pattern))


def _to_yaml(value: Value, pattern: str, hide: Callable[[str, str], str]) -> yaml.Node:
    """Convert the value at the key path `pattern` to a PyYAML node, hiding credentials and escaping `$`.

    Every node gets `STRING_TAG`, whatever its type, because that is the tag which `_Dumper` does not print.
    """
    if isinstance(value, Sequence) and holds_assignments(pattern):
        value = assignments_to_mapping(value)
    if isinstance(value, Scalar) and is_null(value):
        return yaml.ScalarNode(STRING_TAG, "null")
    if isinstance(value, Scalar | str):
        text = value if isinstance(value, str) else value.text
        redacted = hide(text, pattern)
        # Numbers and booleans stay unquoted, unless they were redacted or are values of variables or labels.
        is_number_or_boolean = isinstance(value, Scalar) and value.kind is not YamlKind.STRING
        if is_number_or_boolean and redacted == text and not _is_in_assignments(pattern):
            return yaml.ScalarNode(STRING_TAG, text)
        # The `$` of `HIDDEN` must stay active, so it is inserted after the others have been escaped.
        escaped = redacted.replace("$", "$$")
        return build_string_node(escaped.replace(_CREDENTIAL_MARK, HIDDEN))
    if isinstance(value, Sequence):
        return yaml.SequenceNode(STRING_TAG, [_to_yaml(item, f"{pattern}[]", hide) for item in value.items])
    entries = value if isinstance(value, MappingOf) else _mapping_to_dict(value)
    pairs = []
    for key, child in entries.items():
        child_pattern = child_key_pattern(pattern, key)
        pairs.append((build_string_node(key), _to_yaml(child, child_pattern, hide)))
    return yaml.MappingNode(STRING_TAG, pairs)


def _is_in_assignments(pattern: str) -> bool:
    """Return whether a key path is at or below a key that holds assignments, such as `environment` or `labels`."""
    return any(holds_assignments(prefix) for prefix in _list_pattern_prefixes(pattern))


def build_string_node(text: str) -> yaml.ScalarNode:
    """Return a scalar that every version of YAML reads as this string."""
    if "\n" in text and text.replace("\n", "").isprintable():
        return yaml.ScalarNode(STRING_TAG, text, style="|")
    style = None if _NEEDS_NO_QUOTES.fullmatch(text) else '"'
    return yaml.ScalarNode(STRING_TAG, text, style=style)
