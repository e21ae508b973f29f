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

    command: tuple[Argument, ...] = Field(min_length=1, max_length=4096)
    """Replaces the service's `command`; its `entrypoint` stays."""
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
    """Null until the command has exited by itself."""
    task: TaskView | None = None
    """Null until it has a node. The command's output is this task's log."""
