"""Base classes and msgpack encoding for all stored or transmitted values.

`encode` omits fields that have their default value. This keeps the Raft log small and lets newer releases add fields
with defaults.
"""

from collections.abc import Mapping
from typing import Any, ClassVar, Protocol, Self, TypeVar

import msgpack
from pydantic import BaseModel, ConfigDict

ModelT = TypeVar("ModelT", bound="FrozenModel")
ModelT_co = TypeVar("ModelT_co", covariant=True)


class FieldOf(Protocol[ModelT_co]):
    """A type annotation for `**kwargs` whose names must be fields of a model. `tools/mypy_fields.py` checks this."""


class CheckedModel(BaseModel):
    """A pydantic model whose copies reject unknown fields, which pydantic would silently attach."""

    model_config = ConfigDict(defer_build=True)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy with other values, which are not validated. Raises `TypeError` for an unknown field."""
        if update and not update.keys() <= self.__dict__.keys():
            raise TypeError(f"{type(self).__name__} has no field {', '.join(update.keys() - self.__dict__.keys())}")
        return super().model_copy(update=update, deep=deep)


class FrozenModel(CheckedModel):
    """An immutable pydantic model that rejects unknown fields."""

    # Errors do not show their input: it may be a secret.
    model_config = ConfigDict(
        frozen=True, extra="forbid", ser_json_inf_nan="constants", hide_input_in_errors=True, defer_build=True
    )

    def __deepcopy__(self, memo: dict[int, Any] | None = None) -> Self:
        """Return self. Otherwise pydantic copies every default that contains a mapping on each decode."""
        return self

    def canonical(self) -> Self:
        """Return a copy with its top-level dicts sorted by key, for a deterministic encoding."""
        mappings = {name: value for name, value in self if isinstance(value, dict)}
        return self.model_copy(update={name: dict(sorted(value.items())) for name, value in mappings.items()})


class StoredModel(FrozenModel):
    """An object in the replicated store. A subclass gives a format string for its key, like `key="tasks/{id}"`."""

    _key: ClassVar[str]

    def __init_subclass__(cls, *, key: str) -> None:
        cls._key = key

    @property
    def key(self) -> str:
        """The object's key in the store."""
        return self._key.format_map(self.__dict__)


def encode(value: FrozenModel) -> bytes:
    """Serialize a model to msgpack, omitting default values."""
    plain: Any = value.model_dump(mode="json", exclude_defaults=True)
    return msgpack.packb(plain, use_bin_type=True)


def decode(kind: type[ModelT], data: bytes) -> ModelT:
    """Deserialize a model from msgpack. Raises `pydantic.ValidationError` or a `msgpack` error for invalid data."""
    return kind.model_validate(msgpack.unpackb(data))
