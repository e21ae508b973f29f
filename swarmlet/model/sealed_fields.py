"""Task template fields that are encrypted in the Raft log because users put passwords in them.

Each has a companion field, `sealed_NAME`, for the ciphertext. The field itself then holds a placeholder; a mapping
keeps its keys. `drivers.secrets.templates` encrypts and decrypts them.
"""

from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property

from swarmlet.model.spec import TaskTemplate

SEALED = "(sealed)"
FieldValue = dict[str, str] | tuple[str, ...]


class PrivateField(StrEnum):
    """A task template field that is stored encrypted."""

    ENVIRONMENT = "environment"
    ENTRYPOINT = "entrypoint"
    COMMAND = "command"
    LABELS = "labels"

    @cached_property
    def twin(self) -> str:
        """The name of the companion field that holds the ciphertext."""
        return f"sealed_{self}"


def sealed_texts(template: TaskTemplate) -> dict[PrivateField, str]:
    """Return the ciphertext of each encrypted field of a template."""
    return {field: text for field in PrivateField if (text := getattr(template, field.twin))}


def to_be_sealed(template: TaskTemplate) -> dict[PrivateField, FieldValue]:
    """Return the private fields that still hold a plaintext value."""
    unsealed = (field for field in PrivateField if not getattr(template, field.twin))
    return {field: value for field in unsealed if (value := getattr(template, field))}


def as_sealed(field: PrivateField, value: FieldValue, ciphertext: str) -> dict[str, object]:
    """Return the template update that replaces a field's value with a placeholder and its ciphertext.

    Empty variables stay visibly empty, because they are a common cause of failures.
    """
    placeholder = {name: item and SEALED for name, item in value.items()} if isinstance(value, dict) else (SEALED,)
    return {field.value: placeholder, field.twin: ciphertext}


def as_opened(values: Mapping[PrivateField, FieldValue]) -> dict[str, object]:
    """Return the template update that restores plaintext values and clears their ciphertexts."""
    return {**{field.value: value for field, value in values.items()}, **{field.twin: "" for field in values}}
