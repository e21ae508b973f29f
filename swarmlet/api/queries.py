"""Query strings as typed models.

The client builds them from values, and the server parses them from text.
"""

import re
from collections.abc import Callable, Mapping
from typing import Annotated, Literal, Self, get_args

from pydantic import BaseModel, BeforeValidator, ConfigDict, NonNegativeFloat, NonNegativeInt, ValidationInfo

from swarmlet.errors import SwarmletError

NUMBER_MAX = 2**63 - 1
FLAGS = {"1": True, "true": True, "0": False, "false": False}


class InvalidQuery(SwarmletError):
    """A query parameter is malformed."""


def parse_flag(text: str, name: str) -> bool:
    """Parse a boolean query parameter. Raises `InvalidQuery`."""
    if text not in FLAGS:
        raise InvalidQuery(f"{name} is {text!r}; expected 1, true, 0 or false")
    return FLAGS[text]


def parse_whole_number(text: str, name: str) -> int:
    """Parse a non-negative integer query parameter. Raises `InvalidQuery`."""
    if text.isascii() and text.isdigit() and len(text) <= len(str(NUMBER_MAX)) and int(text) <= NUMBER_MAX:
        return int(text)
    raise InvalidQuery(f"{name} is {text!r}; expected an integer from 0 to {NUMBER_MAX}")


def parse_unix_time(text: str, name: str) -> float:
    """Parse a query parameter that holds a Unix time in seconds. Raises `InvalidQuery`."""
    if re.fullmatch(r"[0-9]{1,12}(\.[0-9]{1,12})?", text, re.ASCII):
        return float(text)
    raise InvalidQuery(f"{name} is {text!r}; expected a Unix timestamp in seconds, such as 1767225600.5")


def query_validator(parse: Callable[[str, str], object]) -> BeforeValidator:
    """Return a validator that calls `parse(text, parameter name)`. Pydantic's own coercions are too lenient."""

    def validate(value: object, info: ValidationInfo) -> object:
        if not isinstance(value, str):
            return value
        # A parameter named like a Python keyword has a field with a trailing underscore.
        return parse(value, str(info.field_name).removesuffix("_"))

    return BeforeValidator(validate)


Flag = Annotated[bool, query_validator(parse_flag)]
WholeNumber = Annotated[NonNegativeInt, query_validator(parse_whole_number)]
UnixTime = Annotated[NonNegativeFloat, query_validator(parse_unix_time)]
Consistency = Literal["local", "linearizable"]


def _parse_consistency(text: str, name: str) -> str:
    if text not in get_args(Consistency):
        raise InvalidQuery(f"{name}: '{text}' is unknown; expected local or linearizable")
    return text


class Query(BaseModel):
    """A group of query parameters. Unknown parameters are ignored, because a route may accept several groups."""

    model_config = ConfigDict(frozen=True, defer_build=True, validate_by_name=True)

    @classmethod
    def parse(cls, parameters: Mapping[str, str]) -> Self:
        """Validate a query string's parameters. Raises `InvalidQuery`."""
        return cls.model_validate(dict(parameters), by_name=False)


class ReadQuery(Query):
    """The query parameter that selects a read's consistency."""

    consistency: Annotated[Consistency | None, query_validator(_parse_consistency)] = None


class LossQuery(Query):
    """The query parameters by which the caller of a destructive endpoint accepts its losses."""

    force: Flag = False
    """Go ahead even if that loses the only copy of something."""
    confirmed: str = ""
    """The fingerprint of a dry run's losses. The request is refused if it would now lose something else."""


class StackQuery(Query):
    """The query parameter that filters a listing by stack."""

    stack: str | None = None
