"""Routes for services: inspecting, scaling and restarting them, and steering their rollouts."""

import time
from collections.abc import Callable

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.queries import StackQuery
from swarmlet.api.requests import PEER, ApiRoutes, body, stack_asked_for, write
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.services import RevisionView, ServiceView
from swarmlet.api.service_views import SHOWN_TO_VIEWERS, revision_views, service_view, service_views
from swarmlet.api.transactions import new_salt
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.revisions import PAUSED_BY_HAND
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import known_service, known_stack
from swarmlet.workloads.admission.tenancy import within_own_stacks
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.differences import HIDDEN, declared
from swarmlet.workloads.secrets.templates import opened_spec

routes = ApiRoutes()


@routes.shows("/v1/services", query=StackQuery)
@needs(Right.READ, Scope.FILTERED)
def list_services(snapshot: Moment, request: web.Request) -> list[ServiceView]:
    """List the services, optionally of one stack."""
    stack = stack_asked_for(request, snapshot.state)
    sees = principal_of(request).sees
    return [view for view in service_views(snapshot) if stack in (None, view.stack) and sees(view.stack)]


@routes.shows("/v1/services/{service}")
@needs(Right.READ, Scope.STACK)
def get_service(snapshot: Moment, request: web.Request) -> ServiceView:
    """Return a service and its status."""
    service = named_service(request, snapshot.state)
    return service_view(snapshot, service, [task.value for task in snapshot.state.tasks_of(service.id)])


def named_service(request: web.Request, state: ClusterState) -> Service:
    """Return the service named in the request's path. Raises `Refused`."""
    return known_service(state, ServiceId(request.match_info["service"])).value


@routes.shows("/v1/services/{service}/declared")
@needs(Right.READ, Scope.STACK)
def get_declared(snapshot: Moment, request: web.Request) -> schema.DeclaredService:
    """Return a service's deployed configuration. Sensitive values require the `inspect` permission."""
    service = named_service(request, snapshot.state)
    fields = declared(opened_spec(snapshot.state, request.app[PEER].vault, service.id, service.spec))
    if not principal_of(request).may(Right.INSPECT, service.stack):
        fields = {key: value if key.startswith(SHOWN_TO_VIEWERS) else HIDDEN for key, value in fields.items()}
    return schema.DeclaredService(id=service.id, fields=fields)


@routes.patch("/v1/services/{service}", body=schema.ScaleRequest)
@needs(Right.DEPLOY, Scope.STACK)
async def scale_service(request: web.Request) -> web.Response:
    """Set a service's replica count."""
    service = ServiceId(request.match_info["service"])
    wanted = await body(request, schema.ScaleRequest)
    return await write(request, lambda state: stacks.scale(state, service, wanted.replicas, time.time()))


@routes.post("/v1/services/{service}/restart", body=schema.RestartRequest)
@needs(Right.DEPLOY, Scope.STACK)
async def restart_service(request: web.Request) -> web.Response:
    """Restart a service's tasks."""
    service, salt = ServiceId(request.match_info["service"]), new_salt()
    if (await body(request, schema.RestartRequest)).rolling:
        return await write(request, lambda state: stacks.rolling_restart(state, service, salt, time.time()))
    return await write(request, lambda state: stacks.restart(state, service, salt))


@routes.shows("/v1/services/{service}/history")
@needs(Right.READ, Scope.STACK)
def service_history(snapshot: Moment, request: web.Request) -> list[RevisionView]:
    """List a service's revisions."""
    return revision_views(snapshot.state, request.app[PEER].vault, named_service(request, snapshot.state).id)


@routes.shows("/v1/stacks/{stack}/history", takes_long=True)
@needs(Right.READ, Scope.STACK)
def stack_history(snapshot: Moment, request: web.Request) -> list[RevisionView]:
    """List the revisions of all services in a stack."""
    stack = known_stack(snapshot.state, StackName(request.match_info["stack"])).value.name
    services = sorted(stacks.services_of(snapshot.state, stack))
    return [view for service in services for view in revision_views(snapshot.state, request.app[PEER].vault, service)]


@routes.post("/v1/services/{service}/rollback", body=schema.RollbackRequest)
@needs(Right.DEPLOY, Scope.STACK)
async def roll_back(request: web.Request) -> web.Response:
    """Roll a service back to an earlier revision."""
    wanted = await body(request, schema.RollbackRequest)
    service = ServiceId(request.match_info["service"])
    return await _go_back(request, lambda state: revision_history.rollback(state, service, wanted.to, time.time()))


@routes.post("/v1/services/{service}/rollout", body=schema.RolloutRequest)
@needs(Right.DEPLOY, Scope.STACK)
async def steer_rollout(request: web.Request) -> web.Response:
    """Pause, resume or abort a service's rollout."""
    wanted = await body(request, schema.RolloutRequest)
    service = ServiceId(request.match_info["service"])
    match wanted.action:
        case schema.RolloutAction.PAUSE:
            return await write(request, lambda state: revision_history.pause(state, service, PAUSED_BY_HAND))
        case schema.RolloutAction.RESUME:
            return await write(request, lambda state: revision_history.resume(state, service, time.time()))
        case schema.RolloutAction.ABORT:
            return await _go_back(request, lambda state: revision_history.abort(state, service, time.time()))


async def _go_back(request: web.Request, make: Callable[[ClusterState], Transaction]) -> web.Response:
    """Commit a rollback after a tenancy check: the old revision may use a network or volume that the stack has lost."""
    return await write(request, lambda state: within_own_stacks(state, principal_of(request), make(state)))
