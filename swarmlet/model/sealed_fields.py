"""The fields of a task template that the log holds encrypted, since people write passwords there.

Each has a twin, `sealed_NAME`, with its value encrypted. The field itself then holds a placeholder: a mapping keeps
its names, and a command keeps nothing. `drivers.secrets.templates` seals and opens them. Decision record 0202.
"""

from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property

from swarmlet.model.releases.versions import ADDED
from swarmlet.model.spec import TaskTemplate

SEALED = "(sealed)"
FieldValue = dict[str, str] | tuple[str, ...]


class PrivateField(StrEnum):
    ENVIRONMENT = "environment"
    ENTRYPOINT = "entrypoint"
    COMMAND = "command"
    LABELS = "labels"

    @cached_property
    def twin(self) -> str:
        return f"sealed_{self}"


_SINCE = {each: ADDED[f"TaskTemplate.{each.twin}"].level for each in PrivateField}
"""Feature levels."""


def sealed_texts(template: TaskTemplate) -> dict[PrivateField, str]:
    """Of the fields that are sealed."""
    return {each: text for each in PrivateField if (text := getattr(template, each.twin))}


def to_be_sealed(template: TaskTemplate, level: int) -> dict[PrivateField, FieldValue]:
    """The values in clear that all members of a feature level could take sealed."""
    known = [each for each, since in _SINCE.items() if since <= level]
    return {each: value for each in known if (value := getattr(template, each)) and not getattr(template, each.twin)}


def as_sealed(field: PrivateField, value: FieldValue, text: str) -> dict[str, object]:
    """An update of a template. An empty variable stays so, since that is a common cause of failures."""
    placeholder = {name: each and SEALED for name, each in value.items()} if isinstance(value, dict) else (SEALED,)
    return {field.value: placeholder, field.twin: text}


def as_opened(values: Mapping[PrivateField, FieldValue]) -> dict[str, object]:
    """An update of a template."""
    return {**{field.value: value for field, value in values.items()}, **{field.twin: "" for field in values}}
