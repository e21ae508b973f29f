"""Requests and responses for one-off commands (`swarmlet run`)."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.api.schema.services import TaskView

TIMEOUT_S = 3_600.0
TIMEOUT_S_MAX = 7 * 86_400.0
Argument = Annotated[str, Field(pattern=r"^[^\x00]*$", max_length=65_536)]


class OneOffRequest(RequestModel):
    """A request to run a command once in a new task of a service."""

    command: tuple[Argument, ...] = Field(default=(), max_length=4096)
    """Replaces the service's `command`. If it is empty, that applies, unless `entrypoint` is set."""
    entrypoint: tuple[Argument, ...] | None = Field(default=None, max_length=4096)
    """Replaces the entry point of the service or its image; an empty list clears it."""
    environment: dict[Annotated[str, Field(pattern=r"^[^\x00=]+$")], Argument] = Field(
        default={}, max_length=1024, repr=False
    )
    """Added to the service's variables."""
    user: str = Field(default="", pattern=r"^[A-Za-z0-9_.:-]{0,128}$")
    working_dir: str = Field(default="", pattern=r"^(/[^\x00]*)?$", max_length=4096)
    tty: bool = False
    stdin: bool = False
    """Keep standard input open for a client that attaches to the task."""
    needs_dependencies: bool = True
    """Start the stopped services in `depends_on`, and wait for them."""
    timeout_s: float = Field(default=TIMEOUT_S, gt=0, le=TIMEOUT_S_MAX)
    """The command is stopped after this long, including any time that it waited for a node."""


class OneOffView(ApiModel):
    """The status of a one-off command."""

    id: str
    service: str
    state: str
    """`pending` or `running`; then `succeeded`, `failed` or `cancelled`."""
    reason: str = ""
    """What it waits for, or why it did not succeed."""
    ended_at: float | None = None
    exit_code: int | None = None
    """Null until the command has exited by itself. A missing program gives 127, and one that cannot run 126."""
    task: TaskView | None = None
    """Null until it has a node. The command's output is this task's log."""
