"""Pool files, and the `pools` section of a machines file. They name credentials, but never contain them."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

from pydantic import BaseModel, Field, JsonValue

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.cli.options import DRY_RUN
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.endpoints import SET_NODE_POOL
from swarmlet.features.machines.schema.pools import DeclaredProvider, NodePoolRequest, NodePoolSpec
from swarmlet.features.machines.ssh.declaration import Declaration, parse_document, validate_document
from swarmlet.model.machines import PoolName

ModelT = TypeVar("ModelT", bound=BaseModel)


class ProviderFile(ApiModel):
    """The part of a pool file that describes its provider."""

    provider: DeclaredProvider
    settings: dict[str, JsonValue] = Field(default_factory=dict)
    credentials: list[str] = Field(default_factory=list)
    """`NAME` for an environment variable, or `NAME=FILE` with a path relative to the pool file."""

    def read_credentials(self, file: Path) -> dict[str, str]:
        """Return the credentials' values. Errors quote no entry, in case it is a secret pasted by mistake."""
        values = {}
        for index, entry in enumerate(self.credentials):
            name, _, path = entry.partition("=")
            try:
                values[name] = (file.parent / Path(path).expanduser()).read_text() if path else os.environ[name]
            except (KeyError, OSError, ValueError, RuntimeError):
                problem = "its file cannot be read" if path else "its environment variable is not set"
                raise ActionFailed(
                    "NoCredential", f"{file}: credentials[{index}]: {problem}: export the variable, or write NAME=FILE"
                ) from None
        # A token's file usually ends with a newline, but an SSH key needs its own.
        return {name: value if "\n" in value.strip() else value.strip() for name, value in values.items()}


class PoolFile(ProviderFile, NodePoolSpec, RequestModel):
    """A node pool as a user declares it."""

    def read_fields(self, file: Path) -> dict[str, object]:
        """Return the fields of the `NodePoolRequest`, with the credentials' values."""
        return self.model_dump() | {"credentials": self.read_credentials(file)}


class MachinesFile(Declaration):
    """The file of `swarmlet machine apply`."""

    pools: dict[PoolName, PoolFile] = Field(default_factory=dict)

    def read_pools(self, file: Path) -> dict[str, NodePoolRequest]:
        """Return the request for each pool."""
        return {
            name: validate_document(NodePoolRequest, pool.read_fields(file), f"{file}: pools.{name}: ")
            for name, pool in self.pools.items()
        }


def read_file(kind: type[ModelT], file: Path) -> ModelT:
    """Parse and validate a YAML file. Raises `SwarmletError`."""
    return parse_document(kind, file.read_text(errors="replace"), str(file))


def save_pools(client: ApiClient | None, pools: Mapping[str, NodePoolRequest]) -> list[str]:
    """Save pools, and return a line for each. `client` is None in the dry run of a cluster that does not exist yet."""
    if client is None:
        return [f"dry run: save node pool {name}" for name in pools]
    if DRY_RUN.get():
        return [f"dry run: {client.plan(SET_NODE_POOL, name, body=pool).summary}" for name, pool in pools.items()]
    for name, pool in pools.items():
        client.call(SET_NODE_POOL, name, body=pool)
    return [f"node pool {name} is saved" for name in pools]
