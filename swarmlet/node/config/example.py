"""Generate a commented example configuration from the settings model, so that the two cannot diverge.

Comment lines start with `# `; optional keys have `#` directly before the key. Unedited, the file is a valid
configuration for a first node (`swarmlet init --config FILE`).
"""

import textwrap
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from swarmlet.node.config.cluster_keys import is_cluster_key
from swarmlet.node.config.loader import field_descriptions, section_model
from swarmlet.node.config.settings import DERIVED
from swarmlet.node.config.validated import Config
from swarmlet.node.config.values import format_toml_value

SET_IN_EXAMPLE = {"name": "node1", "address": "10.77.0.1:8421"}
"""Keys that the example sets. All others are commented out and show their defaults."""
WIDTH = 100
HEADER = """\
# Swarmlet agent: all configuration keys. A commented-out key shows its default or, where the
# default is derived, an example. Relative paths are resolved against this file's directory.
# A cluster setting is read from the file only when this node creates a cluster. Afterwards, change
# it with `swarmlet cluster settings set`.
"""


def render_example_config() -> str:
    """Return an example configuration file that documents every key."""
    return "\n".join([HEADER, *_render_keys(Config, ""), *_render_sections(Config, "")])


def _render_sections(model: type[BaseModel], prefix: str) -> Iterator[str]:
    """Yield the lines of all sections below a model, recursively. `prefix` is the model's own dotted path."""
    for name, field in model.model_fields.items():
        section = section_model(field)
        # A list of models, or an optional model, is rendered as a key rather than as a section.
        if section is not None and get_origin(field.annotation) is None:
            yield f"[{prefix}{name}]"
            yield from _comment_lines(section.__doc__ or "")
            yield ""
            yield from _render_keys(section, f"{prefix}{name}.")
            yield from _render_sections(section, f"{prefix}{name}.")


def _render_keys(model: type[BaseModel], prefix: str) -> Iterator[str]:
    """Yield each documented key of one section as a comment followed by an assignment."""
    for name, description in field_descriptions(model).items():
        field = model.model_fields[name]
        scope = "Cluster setting. " if is_cluster_key(prefix + name) else ""
        yield from _comment_lines(scope + description + describe_allowed_values(field))
        if prefix + name in SET_IN_EXAMPLE:
            yield f"{name} = {format_toml_value(SET_IN_EXAMPLE[name])}"
        else:
            yield f"#{name} = {format_toml_value(_example_value(field))}"
        yield ""


def _example_value(field: FieldInfo) -> Any:
    """Return a field's default, or its example if the default is empty or derived."""
    default = field.get_default(call_default_factory=True)
    is_empty_or_derived = default in (None, DERIVED, (), {})
    return field.examples[0] if is_empty_or_derived and field.examples else default


def describe_allowed_values(field: FieldInfo) -> str:
    """Return a sentence that lists the allowed values of a `Literal` field, or "" for any other field."""
    if get_origin(field.annotation) is not Literal:
        return ""
    return f" One of {', '.join(format_toml_value(choice) for choice in get_args(field.annotation))}."


def _comment_lines(text: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
