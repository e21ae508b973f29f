"""Generate a commented example configuration from the settings model, so that the two cannot diverge.

Comment lines start with `# `; optional keys have `#` directly before the key. Unedited, the file is a valid
configuration for a first node (`swarmlet init --config FILE`).
"""

import textwrap
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from swarmlet.node.config.reading import descriptions_of, section_of
from swarmlet.node.config.settings import DERIVED, Config
from swarmlet.node.config.values import toml_text

SET_IN_EXAMPLE = {"name": "node1", "address": "10.77.0.1:8421"}
"""Keys that the example sets. All others are commented out and show their defaults."""
WIDTH = 100
HEADER = """\
# Swarmlet agent: every key there is. A key behind a `#` is not set: it shows its default or, where
# that is derived, an example. Relative paths start at this file.
"""


def example() -> str:
    """Return an example configuration file that documents every key."""
    return "\n".join([HEADER, *_keys(Config, top=True), *_sections()])


def _sections() -> Iterator[str]:
    for name, field in Config.model_fields.items():
        section = section_of(field)
        if section is not None:
            yield f"[{name}]"
            yield from _prose(section.__doc__ or "")
            yield ""
            yield from _keys(section, top=False)


def _keys(model: type[BaseModel], top: bool) -> Iterator[str]:
    for name, description in descriptions_of(model).items():
        field = model.model_fields[name]
        yield from _prose(description + choices_sentence(field))
        if top and name in SET_IN_EXAMPLE:
            yield f"{name} = {toml_text(SET_IN_EXAMPLE[name])}"
        else:
            yield f"#{name} = {toml_text(_shown(field))}"
        yield ""


def _shown(field: FieldInfo) -> Any:
    """Return a field's default, or its example if the default is empty or derived."""
    default = field.get_default(call_default_factory=True)
    return field.examples[0] if default in (None, DERIVED, (), {}) and field.examples else default


def choices_sentence(field: FieldInfo) -> str:
    """Return a sentence that lists the allowed values of a `Literal` field, or "" for any other field."""
    if get_origin(field.annotation) is not Literal:
        return ""
    return f" One of {', '.join(toml_text(choice) for choice in get_args(field.annotation))}."


def _prose(text: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
