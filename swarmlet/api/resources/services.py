"""Routes for services: inspecting, scaling and restarting them, and steering their rollouts."""

import time
from collections.abc import Callable

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, principal_of, requires_permission
from swarmlet.api.queries import StackQuery
from swarmlet.api.requests import PEER, ApiRoutes, commit_and_respond, parse_body, parse_stack_filter
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.services import RevisionView, ServiceView
from swarmlet.api.service_views import VIEWER_VISIBLE_KEYS, revision_views, service_view, service_views
from swarmlet.api.transactions import new_salt
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.revisions import PAUSED_MANUALLY
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_service, require_stack
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.diff import HIDDEN, declared_fields
from swarmlet.workloads.secrets.templates import decrypt_spec

routes = ApiRoutes()


@routes.get_view("/v1/services", query=StackQuery)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def list_services(snapshot: ClusterSnapshot, request: web.Request) -> list[ServiceView]:
    """List the services, optionally of one stack."""
    stack = parse_stack_filter(request, snapshot.state)
    sees = principal_of(request).can_read
    return await service_views(snapshot, lambda name: stack in (None, name) and sees(name))


@routes.get_view("/v1/services/{service}")
@requires_permission(Permission.READ, PermissionScope.STACK)
def get_service(snapshot: ClusterSnapshot, request: web.Request) -> ServiceView:
    """Return a service and its status."""
    service = service_from_path(request, snapshot.state)
    return service_view(snapshot, service)


def service_from_path(request: web.Request, state: ClusterState) -> Service:
    """Return the service named in the request's path. Raises `Refused`."""
    return require_service(state, ServiceId(request.match_info["service"])).value


@routes.get_view("/v1/services/{service}/config")
@requires_permission(Permission.READ, PermissionScope.STACK)
def get_declared(snapshot: ClusterSnapshot, request: web.Request) -> schema.ServiceConfigView:
    """Return a service's deployed configuration. Sensitive values require the `inspect` permission."""
    service = service_from_path(request, snapshot.state)
    fields = declared_fields(decrypt_spec(snapshot.state, request.app[PEER].vault, service.id, service.spec))
    if not principal_of(request).has_permission(Permission.INSPECT, service.stack):
        fields = {key: value if key.startswith(VIEWER_VISIBLE_KEYS) else HIDDEN for key, value in fields.items()}
    return schema.ServiceConfigView(id=service.id, fields=fields)


@routes.patch("/v1/services/{service}", body=schema.ScaleRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def scale_service(request: web.Request) -> web.Response:
    """Set a service's replica count."""
    service = ServiceId(request.match_info["service"])
    wanted = await parse_body(request, schema.ScaleRequest)
    return await commit_and_respond(
        request, lambda state: stacks.build_scale(state, service, wanted.replicas, time.time())
    )


@routes.post("/v1/services/{service}/restart", body=schema.RestartRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def restart_service(request: web.Request) -> web.Response:
    """Restart a service's tasks."""
    service, salt = ServiceId(request.match_info["service"]), new_salt()
    if (await parse_body(request, schema.RestartRequest)).rolling:
        return await commit_and_respond(
            request, lambda state: stacks.build_rolling_restart(state, service, salt, time.time())
        )
    return await commit_and_respond(request, lambda state: stacks.build_restart(state, service, salt))


@routes.get_view("/v1/services/{service}/history")
@requires_permission(Permission.READ, PermissionScope.STACK)
def service_history(snapshot: ClusterSnapshot, request: web.Request) -> list[RevisionView]:
    """List a service's revisions."""
    service = service_from_path(request, snapshot.state)
    return revision_views(snapshot.state, request.app[PEER].vault, service.id, principal_of(request))


@routes.get_view("/v1/stacks/{stack}/history", takes_long=True)
@requires_permission(Permission.READ, PermissionScope.STACK)
def stack_history(snapshot: ClusterSnapshot, request: web.Request) -> list[RevisionView]:
    """List the revisions of all services in a stack."""
    stack = require_stack(snapshot.state, StackName(request.match_info["stack"])).value.name
    services = sorted(stacks.services_of_stack(snapshot.state, stack))
    vault, principal = request.app[PEER].vault, principal_of(request)
    return [view for service in services for view in revision_views(snapshot.state, vault, service, principal)]


@routes.post("/v1/services/{service}/rollback", body=schema.RollbackRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def roll_back(request: web.Request) -> web.Response:
    """Roll a service back to an earlier revision."""
    wanted = await parse_body(request, schema.RollbackRequest)
    service = ServiceId(request.match_info["service"])
    return await _commit_rollback(
        request, lambda state: revision_history.roll_back_service(state, service, wanted.to, time.time())
    )


@routes.post("/v1/services/{service}/rollout", body=schema.RolloutRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def control_rollout(request: web.Request) -> web.Response:
    """Pause, resume or abort a service's rollout."""
    wanted = await parse_body(request, schema.RolloutRequest)
    service = ServiceId(request.match_info["service"])
    match wanted.action:
        case schema.RolloutAction.PAUSE:
            return await commit_and_respond(
                request, lambda state: revision_history.pause_rollout(state, service, PAUSED_MANUALLY)
            )
        case schema.RolloutAction.RESUME:
            return await commit_and_respond(
                request, lambda state: revision_history.resume_rollout(state, service, time.time())
            )
        case schema.RolloutAction.ABORT:
            return await _commit_rollback(
                request, lambda state: revision_history.abort_rollout(state, service, time.time())
            )


async def _commit_rollback(request: web.Request, make: Callable[[ClusterState], Transaction]) -> web.Response:
    """Commit a rollback after a tenancy check: the old revision may use a network or volume that the stack has lost."""
    return await commit_and_respond(
        request, lambda state: check_tenant_isolation(state, principal_of(request), make(state))
    )
