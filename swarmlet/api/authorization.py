"""RBAC for routes. A route that declares no `Access` is denied to everyone.

An endpoint's declaration has its `Access`. The routes of other protocols, such as the registry's, use `requires`.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TypeVar

from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.endpoint import Access, Scope
from swarmlet.api.problems import NotFound
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.transport import RemoteError
from swarmlet.model.access import Permission, Principal, WithheldStack
from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.ids import ServiceId, TaskId, stack_of
from swarmlet.model.state import ClusterState

PRINCIPAL = web.RequestKey("principal", Principal)
"""Set once a request is authenticated, even if it is then denied."""
CATCH_UP_TIMEOUT_S = 1.0
ByVoter = bool | Callable[[web.Request], bool]
"""Whether a worker forwards a read to a voter, as it does every write."""
HandlerT = TypeVar("HandlerT", bound=Callable[..., object])


class Requirement(Struct, frozen=True):
    """What a route requires of its caller, and of the node that serves it."""

    access: Access
    by_voter: ByVoter

    @property
    def permission(self) -> Permission | None:
        """The route's first and main permission, or None if the route needs no credential."""
        return next(iter(self.access.permissions), None)


def requires(access: Access, *, by_voter: ByVoter = False) -> Callable[[HandlerT], HandlerT]:
    """Return a decorator that attaches a requirement to an aiohttp handler."""

    def mark(handler: HandlerT) -> HandlerT:
        vars(handler)["requirement"] = Requirement(access, by_voter)
        return handler

    return mark


def get_requirement(handler: object) -> Requirement | None:
    """Return the requirement attached to an aiohttp handler, if any."""
    return getattr(handler, "requirement", None)


def principal_of(request: web.Request) -> Principal:
    """Return the authenticated principal of a request."""
    return request[PRINCIPAL]


def withhold_unsanitized_clones(agent: AgentContext, principal: Principal) -> Principal:
    """Return the principal with access to the stacks of its grants, except to unsanitized clones.

    A clone is a copy of a stack with its data, from which a sanitizer job removes sensitive records. Until that job has
    succeeded, a role that was granted only for the clone has no effect.
    """

    def find_withheld(stack: str) -> WithheldStack | None:
        state = agent.consensus.replica.state
        clone = state.find_unsanitized_clone(stack)
        return None if clone is None else WithheldStack(state.find_parent(clone))

    return replace(principal, find_withheld=find_withheld)


def check_permission(principal: Principal, permission: Permission, stack: str | None = None) -> None:
    """Raise `HTTPForbidden` unless the principal has the permission in the stack. No stack means cluster-wide."""
    if stack is not None and principal.is_withheld(permission, stack):
        raise _withheld_error(stack)
    if not principal.has_permission(permission, stack):
        raise _forbidden_error(principal, permission, "the cluster" if stack is None else f"the stack {stack!r}")


async def authorize(agent: AgentContext, principal: Principal, access: Access, path: Mapping[str, str]) -> None:
    """Check a principal against a route's access. `path` holds the path parameters.

    Raises `HTTPForbidden`, or `NotFound` if the path names an object whose stack is unknown.
    """
    for permission in access.permissions:
        if access.scope is Scope.CLUSTER:
            check_permission(principal, permission)
        elif not principal.has_permission_in_any_scope(permission):
            raise _forbidden_error(principal, permission, "any stack")
    # Check the stack that owns the path's object, unless the route or the caller's permissions make that unnecessary.
    if access.scope is not Scope.STACK:
        return
    has_cluster_wide_access = all(map(principal.has_permission, access.permissions))
    if has_cluster_wide_access:
        return

    # An unknown object may just have been created through another node.
    if _find_owner(path, agent.consensus.replica.state) is None:
        await catch_up_with_leader(agent)
    if _find_owner(path, agent.consensus.replica.state) is None:
        raise NotFound("; ".join(f"no {kind} has the id {name!r}" for kind, name in path.items()))
    check_path_owner(principal, access, path, agent.consensus.replica.state)


def check_path_owner(principal: Principal, access: Access, path: Mapping[str, str], state: ClusterState) -> None:
    """Raise `HTTPForbidden` if the path's object exists in a stack where the principal lacks the access."""
    if access.scope is not Scope.STACK or (stack := _find_owner(path, state)) is None:
        return
    # The id of a volume, operation, task or run may not show its stack, so the error must not reveal the stack either.
    kind = next((kind for kind in ("volume", "operation", "task", "run") if kind in path), None)
    where = f"the stack of {kind} {path[kind]!r}" if kind else f"the stack {stack!r}"
    for permission in access.permissions:
        if principal.is_withheld(permission, stack):
            raise _withheld_error(stack)
        if not principal.has_permission(permission, stack):
            raise _forbidden_error(principal, permission, where)


async def catch_up_with_leader(agent: AgentContext) -> None:
    """Try to bring the local replica up to date with the leader, ignoring failure.

    Call this before rejecting an unknown object, which may just have been created through another node.
    """
    with suppress(NoLeader, RemoteError):
        await agent.consensus.read_barrier(CATCH_UP_TIMEOUT_S)


def _find_owner(path: Mapping[str, str], state: ClusterState) -> str | None:
    """Return the stack that owns the object in a path, or None if there is no such object."""
    if "stack" in path:
        return path["stack"]
    if "volume" in path:
        # The backups of a removed volume still belong to its stack.
        volume = state.volumes.get(path["volume"]) or state.tables[VOLUME_BACKUPS].objects.get(path["volume"])
        return volume.value.stack if volume else None
    if "operation" in path:
        operation = state.volume_operations.get(path["operation"])
        return operation.value.stack if operation else None
    if service := path.get("service") or path.get("job"):
        return stack_of(ServiceId(service))
    # The path names either a task or a job run, and both belong to a service.
    stored = state.tasks.get(TaskId(path["task"])) if "task" in path else state.find_run(path.get("run", ""))
    return stack_of(stored.value.service) if stored else None


def _withheld_error(stack: str) -> web.HTTPForbidden:
    """Build the error for a copy of a stack (a clone) whose sensitive data has not been removed yet."""
    return web.HTTPForbidden(
        text=f"The clone {stack} is not available yet. Its sanitizer has not succeeded. Try again later."
    )


def _forbidden_error(principal: Principal, permission: Permission, where: str) -> web.HTTPForbidden:
    roles = "; ".join(map(str, principal.grants)) or "no role"
    remedy = principal.missing_roles_reason or "ask an admin for a role with it"
    if permission is Permission.BUILD and principal.grants:
        remedy = "a build can become root on a voter, so an admin of the cluster must grant it with '--allow build'"
    return web.HTTPForbidden(
        text=f"{principal.name} ({roles}) lacks the permission '{permission}' in {where}: {remedy}"
    )
