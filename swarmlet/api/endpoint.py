"""Endpoint declarations: the one description of each API route.

    SCALE_SERVICE = Endpoint("PATCH /v1/services/{service}", in_stack(Permission.DEPLOY), body=ScaleRequest)

The server routes, authorizes and parses requests by it (`routes`), the OpenAPI document is generated from it, and the
client sends it: `client.call(SCALE_SERVICE, "shop.web", body=ScaleRequest(replicas=3))`. The CLI imports this module,
so it must not load the server's libraries.
"""

import re
from collections.abc import Callable
from enum import Enum, StrEnum, auto
from typing import Any, Generic

from msgspec import Struct
from typing_extensions import TypeVar

from swarmlet.api.schema import DRY_RUN_PREFIX, JSON, ROOT, SESSION, WriteReply
from swarmlet.model.access import Permission

TIMEOUT_S = 15.0
"""Longer than a node takes to report that there is no leader."""
PATH_PARAMETER = re.compile(r"{(\w+)}")

BodyT = TypeVar("BodyT", default=None)
QueryT = TypeVar("QueryT", default=None)
ReplyT = TypeVar("ReplyT", default=WriteReply)
ReplyT_co = TypeVar("ReplyT_co", covariant=True, default=WriteReply)
ItemT = TypeVar("ItemT")


class Scope(StrEnum):
    """Where a caller must hold an endpoint's permissions."""

    CLUSTER = "cluster"
    STACK = "stack"
    """In the stack of the path's `{stack}`, `{service}`, `{job}`, `{task}`, `{run}`, `{volume}` or `{operation}`."""
    FILTERED = "filtered"
    """In any stack. The response must then omit the objects of other stacks."""


class Access(Struct, frozen=True):
    """The permissions that a route requires, and their scope."""

    permissions: tuple[Permission, ...]
    """All are required. The first one characterizes the route. Empty if the route needs no credential."""
    scope: Scope = Scope.CLUSTER


ANONYMOUS = Access(())


def in_cluster(permission: Permission) -> Access:
    """Require a permission for the whole cluster."""
    return Access((permission,))


def in_stack(permission: Permission, *others: Permission) -> Access:
    """Require permissions in the stack that owns the object in the path."""
    return Access((permission, *others), Scope.STACK)


def in_any_stack(permission: Permission) -> Access:
    """Require a permission in at least one stack. The handler must check or filter what it touches.

    Prefer `in_stack` and `filtered_listing`, which leave nothing to the handler.
    """
    return Access((permission,), Scope.FILTERED)


class DryRun(Enum):
    """The response of a write under `/v1/dry-run/`.

    A dry run has its own path, so that an agent which does not know it fails instead of applying the change.
    """

    PLAN = auto()
    """A `PlanView`. The handler ends at its first `Call.commit`, or at `Call.end_dry_run`."""
    REPLY = auto()
    """The usual reply. The handler checks `Call.is_dry_run`, and commits nothing."""


class Endpoint(Struct, Generic[BodyT, QueryT, ReplyT_co], frozen=True):
    """One method and path of the API, with its types and its permission."""

    route: str
    """Such as `GET /v1/stacks/{stack}`."""
    access: Access
    body: type[BodyT] | None = None
    """The model of the JSON request body."""
    query: type[QueryT] | None = None
    """A subclass of `queries.Query`."""
    reply: type[ReplyT_co] = WriteReply  # type: ignore[assignment]
    """A model, a `list[Model]` that is sent as a `Listing`, the model of a stream's lines, or `bytes`."""
    dry_run: DryRun | None = None
    destroys: bool = False
    """The handler must call `Call.declare_losses` before it changes anything, and the reply is a `LossReport`.

    Such an endpoint has a dry run, and also takes the parameters of `queries.LossQuery`.
    """
    shown_by: str = ""
    """The command that shows the outcome, with path parameters. Set it if the request is unsafe to repeat."""
    timeout_s: float | None = TIMEOUT_S
    """How long the client accepts silence. None waits for as long as the agent's host is reachable."""
    consumes: tuple[str, ...] = ()
    """The media types of request bodies that the handler reads itself, from `Call.content`."""
    produces: tuple[str, ...] = (JSON,)
    """The media types of the response, or `SESSION` if the connection is upgraded instead."""
    owner_of: Callable[[Any], str] | None = None
    """Set by `filtered_listing`."""

    @property
    def method(self) -> str:
        """The HTTP method."""
        return self.route.partition(" ")[0]

    @property
    def path(self) -> str:
        """The path, with its parameters in braces."""
        return self.route.partition(" ")[2]

    @property
    def dry_run_path(self) -> str:
        """The path of the dry run, if the endpoint has one."""
        return DRY_RUN_PREFIX + self.path.removeprefix(ROOT)

    @property
    def is_session(self) -> bool:
        """True if the endpoint upgrades the connection instead of responding."""
        return SESSION in self.produces


def filtered_listing(
    path: str, item: type[ItemT], owner_of: Callable[[ItemT], str], query: type[QueryT] | None = None
) -> Endpoint[None, QueryT, list[ItemT]]:
    """Declare a listing from which the server removes the items that the caller may not read.

    Args:
        owner_of: Returns the name of the stack, or the id of the service, that an item belongs to.
    """
    reply: Any = list.__class_getitem__(item)  # `list[item]`, which mypy rejects for a variable
    return Endpoint(f"GET {path}", in_any_stack(Permission.READ), query=query, reply=reply, owner_of=owner_of)
