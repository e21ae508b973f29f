"""Task template fields that are encrypted in the Raft log because users put passwords in them.

Each has a companion field, `encrypted_NAME`, for the ciphertext. The field itself then holds a placeholder; a mapping
keeps its keys. `workloads.secrets.templates` encrypts and decrypts them.
"""

from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property

from swarmlet.model.spec import TaskTemplate

ENCRYPTED_PLACEHOLDER = "(sealed)"
FieldValue = dict[str, str] | tuple[str, ...]


class SensitiveField(StrEnum):
    """A task template field that is stored encrypted."""

    ENVIRONMENT = "environment"
    ENTRYPOINT = "entrypoint"
    COMMAND = "command"
    LABELS = "labels"

    @cached_property
    def ciphertext_field(self) -> str:
        """The name of the companion field that holds the ciphertext."""
        return f"encrypted_{self}"


def get_field_ciphertexts(template: TaskTemplate) -> dict[SensitiveField, str]:
    """Return the ciphertext of each encrypted field of a template."""
    return {field: text for field in SensitiveField if (text := getattr(template, field.ciphertext_field))}


def get_plaintext_fields(template: TaskTemplate) -> dict[SensitiveField, FieldValue]:
    """Return the private fields that still hold a plaintext value."""
    unsealed = (field for field in SensitiveField if not getattr(template, field.ciphertext_field))
    return {field: value for field in unsealed if (value := getattr(template, field))}


def build_encrypted_update(field: SensitiveField, value: FieldValue, ciphertext: str) -> dict[str, object]:
    """Return the template update that replaces a field's value with a placeholder and its ciphertext.

    Empty variables stay visibly empty, because they are a common cause of failures.
    """
    placeholder = (
        {name: item and ENCRYPTED_PLACEHOLDER for name, item in value.items()}
        if isinstance(value, dict)
        else (ENCRYPTED_PLACEHOLDER,)
    )
    return {field.value: placeholder, field.ciphertext_field: ciphertext}


def build_decrypted_update(values: Mapping[SensitiveField, FieldValue]) -> dict[str, object]:
    """Return the template update that restores plaintext values and clears their ciphertexts."""
    return {
        **{field.value: value for field, value in values.items()},
        **{field.ciphertext_field: "" for field in values},
    }
