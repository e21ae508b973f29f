"""The fields of a task template that the log holds encrypted, since people write passwords there.

Each has a twin, `sealed_NAME`, with its value encrypted. The field itself then holds a placeholder: a mapping keeps
its names, and a command keeps nothing. `drivers.secrets.templates` seals and opens them. Decision record 0202.
"""

from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property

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


def sealed_texts(template: TaskTemplate) -> dict[PrivateField, str]:
    """Of the fields that are sealed."""
    return {each: text for each in PrivateField if (text := getattr(template, each.twin))}


def to_be_sealed(template: TaskTemplate) -> dict[PrivateField, FieldValue]:
    """Return the private fields that still hold a plaintext value."""
    unsealed = (field for field in PrivateField if not getattr(template, field.twin))
    return {field: value for field in unsealed if (value := getattr(template, field))}


def as_sealed(field: PrivateField, value: FieldValue, text: str) -> dict[str, object]:
    """An update of a template. An empty variable stays so, since that is a common cause of failures."""
    placeholder = {name: each and SEALED for name, each in value.items()} if isinstance(value, dict) else (SEALED,)
    return {field.value: placeholder, field.twin: text}


def as_opened(values: Mapping[PrivateField, FieldValue]) -> dict[str, object]:
    """An update of a template."""
    return {**{field.value: value for field, value in values.items()}, **{field.twin: "" for field in values}}
