"""The parts of a spec that are encrypted in the Raft log because users put passwords in them.

- A task template's `SensitiveField` has a companion field, `encrypted_NAME`, for the ciphertext. The field itself then
  holds a placeholder; a mapping keeps its keys.
- A "sensitive text" is a single string of type `EncryptedSpecText`, as in probes, ingress headers and backup commands.
  It is encrypted in place. The ciphertext names its stack, so it can still be decrypted after it has been copied to a
  volume or merged into a route.
- The values in a mount's options are encrypted in place too, but name their network share (`mount_options`).

`workloads.encryption.templates` encrypts and decrypts all of these.
"""

from collections.abc import Callable, Collection, Mapping
from enum import StrEnum
from functools import cache, cached_property, partial
from typing import Any, Protocol, TypeVar, get_args

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.mount_options import convert_option_values, identify_share, list_option_values
from swarmlet.model.spec import Mount, TaskTemplate
from swarmlet.model.texts import Encrypted

ENCRYPTED_PLACEHOLDER = "(encrypted)"
TEXT_MARK = "\0"
"""An encrypted text is this mark, its stack, a colon, and the ciphertext in base64."""
FieldValue = dict[str, str] | tuple[str, ...]
T = TypeVar("T")


class TextSource(Protocol):
    """A node's source of plaintexts for the encrypted strings in specs."""

    def find(self, text: str) -> str | None:
        """Return the plaintext of an encrypted string, or None if the node would have to ask another node for it."""

    async def fetch(self, texts: Collection[str]) -> None:
        """Obtain the plaintexts of these encrypted strings, so that `find` returns them. Raises `SwarmletError`."""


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
    ciphertexts = {}
    for field in SensitiveField:
        if ciphertext := getattr(template, field.ciphertext_field):
            ciphertexts[field] = ciphertext
    return ciphertexts


def get_plaintext_fields(template: TaskTemplate) -> dict[SensitiveField, FieldValue]:
    """Return the sensitive fields that still hold a plaintext value."""
    plaintexts = {}
    for field in SensitiveField:
        is_encrypted = bool(getattr(template, field.ciphertext_field))
        if not is_encrypted and (value := getattr(template, field)):
            plaintexts[field] = value
    return plaintexts


def build_encrypted_update(field: SensitiveField, value: FieldValue, ciphertext: str) -> dict[str, object]:
    """Return the template update that replaces a field's value with a placeholder and its ciphertext.

    Empty variables stay visibly empty, because they are a common cause of failures.
    """
    placeholder: object
    if isinstance(value, dict):
        placeholder = {name: ENCRYPTED_PLACEHOLDER if item else "" for name, item in value.items()}
    else:
        placeholder = (ENCRYPTED_PLACEHOLDER,)
    return {field.value: placeholder, field.ciphertext_field: ciphertext}


def build_decrypted_update(values: Mapping[SensitiveField, FieldValue]) -> dict[str, object]:
    """Return the template update that restores plaintext values and clears their ciphertexts."""
    return {
        **{field.value: value for field, value in values.items()},
        **{field.ciphertext_field: "" for field in values},
    }


def is_encrypted_text(text: str, stack: str = "") -> bool:
    """Return whether a text is encrypted and, if a stack is given, belongs to it."""
    return text.startswith(f"{TEXT_MARK}{stack}:" if stack else TEXT_MARK)


def convert_sensitive_texts(value: T, convert: Callable[[str], str], *, is_sensitive: bool = False) -> T:
    """Return a value with `convert` applied to each non-empty `EncryptedSpecText` in it, at any depth.

    `is_sensitive` is for the recursion, and says that the value is within a field of that type.
    """
    result: Any = value
    if isinstance(value, str):
        result = convert(value) if is_sensitive and value else value
    elif isinstance(value, tuple):
        result = tuple(convert_sensitive_texts(item, convert, is_sensitive=is_sensitive) for item in value)
    elif isinstance(value, dict):
        result = {key: convert_sensitive_texts(item, convert, is_sensitive=is_sensitive) for key, item in value.items()}
    elif isinstance(value, FrozenModel):
        sensitive_defaults = _find_sensitive_fields(type(value))
        converted_fields = {}
        for name, item in vars(value).items():
            # Skip empty fields, and sensitive ones with their default value, which is not stored.
            if item and item != sensitive_defaults.get(name):
                converted_fields[name] = convert_sensitive_texts(item, convert, is_sensitive=name in sensitive_defaults)
        # The subset test holds if every converted field still has its original value.
        is_unchanged = converted_fields.items() <= vars(value).items()
        result = value if is_unchanged else value.model_copy(update=converted_fields)
    converted: T = result  # for the type checker
    return converted


@cache
def _find_sensitive_fields(model: type[FrozenModel]) -> dict[str, object]:
    """Return the defaults of the fields that hold an `EncryptedSpecText`, by name."""
    defaults = {}
    for name, field in model.model_fields.items():
        if _declares_spec_text((field.annotation, *field.metadata)):
            defaults[name] = field.default
    return defaults


def _declares_spec_text(parts: tuple[object, ...]) -> bool:
    """Return whether any of these type annotations is or contains `EncryptedSpecText`."""
    return any(part is Encrypted.BY_DEPLOY or _declares_spec_text(get_args(part)) for part in parts)


def list_sensitive_texts(value: object) -> set[str]:
    """Return the sensitive texts in a value, whether or not they are encrypted."""
    texts: set[str] = set()

    def record(text: str) -> str:
        texts.add(text)
        return text

    convert_sensitive_texts(value, record)
    return texts


def list_encrypted_texts(value: object) -> set[str]:
    """Return the encrypted texts in a value."""
    return set(filter(is_encrypted_text, list_sensitive_texts(value)))


def decrypt_texts(value: T, stack: str, find: Callable[[str], str | None]) -> T:
    """Return a value with the stack's encrypted strings replaced by the plaintexts that `find` returns.

    Ciphertexts of other stacks stay encrypted. Otherwise a user could reveal one by pasting it into a dry run, or into
    the health check of an image.
    """
    return convert_sensitive_texts(value, partial(_decrypt_own_text, stack, find))


def list_container_texts(template: TaskTemplate) -> set[str]:
    """Return the encrypted texts that a node needs to create a container: those of its options and its mounts."""
    texts = list_encrypted_texts(template.options)
    for mount in template.mounts:
        texts.update(filter(is_encrypted_text, list_option_values(mount.driver_options)))
    return texts


def decrypt_container_texts(template: TaskTemplate, stack: str, find: Callable[[str], str | None]) -> TaskTemplate:
    """Return a template with its container options and mount options decrypted.

    `find` returns the plaintext of a ciphertext, or None if it is unknown. Such a text stays encrypted.
    """
    options = decrypt_texts(template.options, stack, find)
    mounts = tuple(_decrypt_mount(mount, find) for mount in template.mounts)
    return template.model_copy(update={"options": options, "mounts": mounts})


def decrypt_driver_options(options: Mapping[str, str], find: Callable[[str], str | None]) -> dict[str, str]:
    """Return a volume's options with their values decrypted. A ciphertext of another share stays encrypted."""
    return convert_option_values(options, partial(_decrypt_own_text, identify_share(options), find))


def _decrypt_mount(mount: Mount, find: Callable[[str], str | None]) -> Mount:
    if not mount.driver_options:
        return mount
    return mount.model_copy(update={"driver_options": decrypt_driver_options(mount.driver_options, find)})


def _decrypt_own_text(owner: str, find: Callable[[str], str | None], text: str) -> str:
    """Return the plaintext if the text is encrypted for `owner` and `find` has it. Otherwise return the text."""
    plaintext = find(text) if is_encrypted_text(text, owner) else None
    return plaintext or text
