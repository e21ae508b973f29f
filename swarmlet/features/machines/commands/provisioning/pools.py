"""Reading node pool files. A file says where to find the provider's credentials, but never contains them."""

import os
from pathlib import Path
from typing import TypeVar

from pydantic import BaseModel, Field, JsonValue

from swarmlet._util.text_files import UnreadableFile, read_text
from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.schema.pools import NodePoolSpec
from swarmlet.features.machines.ssh.declaration import parse_document
from swarmlet.model.machines import ProviderKind

ModelT = TypeVar("ModelT", bound=BaseModel)


class ProviderFile(ApiModel):
    """The part of a pool file that describes its provider."""

    provider: ProviderKind
    settings: dict[str, JsonValue] = Field(default_factory=dict)
    credentials: list[str] = Field(default_factory=list)
    """`NAME` for an environment variable, or `NAME=FILE` with a path relative to the pool file."""

    def read_credentials(self, file: Path) -> dict[str, str]:
        """Return the credentials' values. Errors quote no entry, in case it is a secret pasted by mistake."""
        values = {}
        for index, entry in enumerate(self.credentials):
            name, _, path = entry.partition("=")
            try:
                values[name] = (
                    read_text((file.parent / Path(path).expanduser()).absolute()) if path else os.environ[name]
                )
            except (KeyError, UnreadableFile, ValueError, RuntimeError) as error:
                problem = "its file cannot be read" if path else "its environment variable is not set"
                if isinstance(error, UnreadableFile) and error.line:
                    problem = f"line {error.line} of its file {error.problem}"
                raise ActionFailed(
                    "NoCredential", f"{file}: credentials[{index}]: {problem}: export the variable, or write NAME=FILE"
                ) from None
        # Strip the trailing newline from a one-line token. A multi-line value, such as an SSH key, must keep it.
        credentials = {}
        for name, value in values.items():
            is_multiline = "\n" in value.strip()
            credentials[name] = value if is_multiline else value.strip()
        return credentials


class PoolFile(ProviderFile, NodePoolSpec, RequestModel):
    """A node pool as a user declares it."""

    def read_fields(self, file: Path) -> dict[str, object]:
        """Return the fields of the `NodePoolRequest`, with the credentials' values."""
        return self.model_dump() | {"credentials": self.read_credentials(file)}


def read_file(kind: type[ModelT], file: Path) -> ModelT:
    """Parse and validate a YAML file. Raises `SwarmletError`."""
    return parse_document(kind, read_text(file), str(file))
