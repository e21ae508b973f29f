"""The hosts that the command line names, and the validation of those arguments and of pool files."""

from typing import Annotated, TypeVar

import yaml
from pydantic import BaseModel, BeforeValidator, Field, IPvAnyNetwork, ValidationError

from swarmlet.compose.tree.yaml_parser import parse_expanded_tree
from swarmlet.errors import ActionFailed
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NAME_PATTERN

ModelT = TypeVar("ModelT", bound=BaseModel)
HOSTS_MAX = 100
EXPLANATIONS = {
    "extra_forbidden": "unknown key",
    "model_type": "expected keys and values",
    "string_pattern_mismatch": "expected lower-case letters, digits and '-'",
}
"""Plainer messages for some of pydantic's error types."""


class DeclaredHost(FrozenModel):
    """A server that should be a node. Omitted values are chosen when it joins."""

    ssh: str
    """`[USER@]HOST[:PORT]`."""
    name: str | None = Field(default=None, pattern=NAME_PATTERN)
    role: NodeRole | None = None
    allow_unsupported_os: bool = False


def _expand_short_form(host: object) -> object:
    """Convert a `[NAME=]DESTINATION` string to the fields of a `DeclaredHost`."""
    if not isinstance(host, str):
        return host
    name, _, destination = host.rpartition("=")
    return {"ssh": destination, "name": name or None}


class Declaration(FrozenModel):
    """The hosts that a command sets up."""

    network: IPvAnyNetwork | None = None
    """The subnet in which nodes communicate."""
    hosts: tuple[Annotated[DeclaredHost, BeforeValidator(_expand_short_form)], ...] = Field(
        default=(), max_length=HOSTS_MAX
    )


def parse_document(kind: type[ModelT], text: str, filename: str) -> ModelT:
    """Parse a pool file. Raises `SwarmletError`."""
    # Parse once only for the checks. `yaml.safe_load` keeps the last of repeated keys, and has no limit on aliases.
    parse_expanded_tree(text, filename)
    try:
        return validate_document(kind, yaml.safe_load(text), f"{filename}: ")
    except yaml.YAMLError as error:
        raise ActionFailed("BadMachines", f"{filename}: {' '.join(str(error).split())}") from error


def validate_document(kind: type[ModelT], document: object, origin: str = "") -> ModelT:
    """Validate plain data. Raises `ActionFailed` with a message that starts with `origin` and the key."""
    try:
        return kind.model_validate(document)
    except ValidationError as error:
        first_error = error.errors()[0]
        key_path = ""
        for part in first_error["loc"]:
            key_path += f"[{part}]" if isinstance(part, int) else f".{part}"
        key_path = key_path.lstrip(".")
        default_cause = first_error["msg"].removeprefix("Value error, ").replace("Input should be", "expected")
        cause = EXPLANATIONS.get(first_error["type"], default_cause)
        raise ActionFailed("BadMachines", f"{origin}{key_path or 'top level'}: {cause}") from None
