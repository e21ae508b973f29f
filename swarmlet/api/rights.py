"""RBAC for routes: each route declares its required permission. A route that declares none is denied to everyone.

@routes.delete("/v1/stacks/{stack}")
@needs(Right.DEPLOY, Scope.STACK)
async def remove_stack(request): ...
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import TypeVar

from aiohttp import web
from msgspec import Struct

from swarmlet.api.peer import Peer
from swarmlet.api.problems import NotFound
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.transport import RemoteError
from swarmlet.model.access import Principal
from swarmlet.model.access import Right as Right
from swarmlet.model.ids import TaskId
from swarmlet.model.service.job import RunId
from swarmlet.model.state import ClusterState

PRINCIPAL = web.RequestKey("principal", Principal)
"""Set once a request is authenticated, even if it is then denied."""
CATCH_UP_S = 1.0
ByVoter = bool | Callable[[web.Request], bool]
"""Whether a worker forwards a read to a voter, as it does every write."""
HandlerT = TypeVar("HandlerT", bound=Callable[..., object])


class Scope(StrEnum):
    """Where a principal must hold a route's permission."""

    CLUSTER = "cluster"
    STACK = "stack"
    """In the stack of the path's `{stack}`, `{service}`, `{job}`, `{task}` or `{run}`."""
    FILTERED = "filtered"
    """In any stack. The handler filters out the objects of other stacks."""


class Requirement(Struct, frozen=True):
    """The permission that a route requires, and its scope."""

    right: Right | None
    """None if the route needs no credential."""
    scope: Scope = Scope.CLUSTER
    by_voter: ByVoter = False


def needs(
    right: Right | None, scope: Scope = Scope.CLUSTER, *, by_voter: ByVoter = False
) -> Callable[[HandlerT], HandlerT]:
    """Return a decorator that declares a route's required permission."""

    def mark(handler: HandlerT) -> HandlerT:
        vars(handler)["requirement"] = Requirement(right, scope, by_voter)
        return handler

    return mark


def public(handler: HandlerT) -> HandlerT:
    """Mark a route as accessible without a credential."""
    return needs(None)(handler)


def requirement_of(handler: object) -> Requirement | None:
    """Return the permission requirement attached to a handler, if any."""
    return getattr(handler, "requirement", None)


def principal_of(request: web.Request) -> Principal:
    """Return the authenticated principal of a request."""
    return request[PRINCIPAL]


def check_right(principal: Principal, right: Right, stack: str | None = None) -> None:
    """Raise `HTTPForbidden` unless the principal has the permission in the stack, or else cluster-wide."""
    if not principal.may(right, stack):
        raise _lacks(principal, right, "the cluster" if stack is None else f"the stack {stack!r}")


async def authorize(peer: Peer, principal: Principal, right: Right, scope: Scope, path: Mapping[str, str]) -> None:
    """Check a principal against a route's permission and scope. `path` holds the path parameters.

    Raises `HTTPForbidden`, or `NotFound` for an unknown task or run.
    """
    if scope is Scope.CLUSTER or principal.may(right):
        check_right(principal, right)
    elif not principal.may_anywhere(right):
        raise _lacks(principal, right, "any stack")
    elif scope is Scope.STACK:
        if _stack_in(path, peer.consensus.replica.state) is None:
            await catch_up(peer)
        stack = _stack_in(path, peer.consensus.replica.state)
        if stack is None:
            raise NotFound("; ".join(f"no {kind} has the id {name!r}" for kind, name in path.items()))
        check_right(principal, right, stack)


async def catch_up(peer: Peer) -> None:
    """Try to bring the local replica up to date with the leader, ignoring failure.

    Call this before rejecting an unknown object, which may just have been created through another node.
    """
    with suppress(NoLeader, RemoteError):
        await peer.consensus.barrier(CATCH_UP_S)


def _stack_in(path: Mapping[str, str], state: ClusterState) -> str | None:
    if "stack" in path:
        return path["stack"]
    service = path.get("service") or path.get("job")
    if service is None:
        stored = state.tasks.get(TaskId(path.get("task", ""))) or state.job_runs.get(RunId(path.get("run", "")))
        if stored is None:
            return None
        service = stored.value.service
    return service.partition(".")[0]


def _lacks(principal: Principal, right: Right, where: str) -> web.HTTPForbidden:
    roles = "; ".join(map(str, principal.grants)) or "no role"
    return web.HTTPForbidden(
        text=f"{principal.name} ({roles}) lacks the right '{right}' in {where}: ask an admin for a role that has it"
    )
