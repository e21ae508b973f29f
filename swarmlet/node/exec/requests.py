"""What a client asks for when it opens a session: the bodies of the API's routes, which go on to the task's node."""

from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import Frozen

COPY_BYTES_USUAL_MAX = 16 << 30
IMAGE_WITHIN_S = 300.0
"""For the pull of a debug container's image."""
Word = Annotated[str, Field(pattern=r"^[^\x00]*$", max_length=128 << 10)]
PathInside = Annotated[str, Field(pattern=r"^/[^\x00]*$", max_length=4096)]


class AttachRequest(Frozen):
    stdin: bool = False
    tty: bool = False
    """The program has a terminal, which mixes its two outputs."""
    rows: int = Field(default=24, ge=1, le=65_535)
    columns: int = Field(default=80, ge=1, le=65_535)


class ExecRequest(AttachRequest):
    command: tuple[Word, ...] = Field(min_length=1, max_length=4096)
    environment: dict[Annotated[str, Field(pattern=r"^[^\x00=]+$")], Word] = Field(default={}, max_length=1024)
    user: str = Field(default="", pattern=r"^[A-Za-z0-9_.:-]{0,128}$")
    """Empty: the task's."""
    working_dir: PathInside | None = None


class DebugRequest(ExecRequest):
    image: str = Field(pattern=r"^[!-~]{1,512}$")
    cap_add: tuple[Annotated[str, Field(pattern=r"^[A-Z_]{1,32}$")], ...] = Field(default=(), max_length=64)
    """Beside the task's own, as in `NET_RAW`."""


class DownloadRequest(Frozen):
    """The output is a tar archive of that file or directory."""

    path: PathInside


class UploadRequest(Frozen):
    """The input is a tar archive of one file or directory. It gets this path, or goes into a directory there."""

    path: PathInside
    contents_only: bool = False
    """The archive's directory is merged with the one at `path`."""
    size_bytes_max: int = Field(default=COPY_BYTES_USUAL_MAX, ge=0, lt=2**63)


class ForwardRequest(Frozen):
    """One TCP connection."""

    port: int = Field(ge=1, le=65_535)
    prefer: str = Field(default="", max_length=64)
    """Of a service's tasks, this one is taken as long as it is ready."""
