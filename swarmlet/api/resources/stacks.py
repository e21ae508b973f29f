"""Routes that deploy, inspect, stop, start, remove and export stacks. Exports omit secret values."""

import asyncio
import time
from functools import partial

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, principal_of, requires_permission
from swarmlet.api.deploy.workflow import Deployment
from swarmlet.api.queries import Flag, Query, ReadQuery
from swarmlet.api.requests import (
    PEER,
    PLAN_PATH,
    ApiRoutes,
    commit_or_plan,
    is_dry_run,
    json_response,
    note_for_audit,
    parse_body,
    parse_query,
    read_cluster_snapshot,
    respond_with_plan,
)
from swarmlet.api.resources.secrets import parse_secret_value
from swarmlet.api.schema.kubernetes import ExportView
from swarmlet.api.schema.services import ServiceState
from swarmlet.api.schema.stacks import (
    DeliveryView,
    DeployReply,
    DeployRequest,
    PlanView,
    SelectionReply,
    ServiceSelection,
    StackRemovalReply,
    StackView,
)
from swarmlet.api.service_views import service_view
from swarmlet.model.ids import StackName
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks import stopping

YAML_TYPES = ("application/yaml", "application/x-yaml", "text/yaml")
DEPLOY_BODY = (DeployRequest, *YAML_TYPES)
routes = ApiRoutes()


@routes.get_view("/v1/stacks")
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def list_stacks(snapshot: ClusterSnapshot, request: web.Request) -> list[StackView]:
    """List the stacks and their services."""
    return await snapshot.build_views(stack_view, filter(principal_of(request).can_read, sorted(snapshot.state.stacks)))


@routes.get_view("/v1/stacks/{stack}")
@requires_permission(Permission.READ, PermissionScope.STACK)
def get_stack(snapshot: ClusterSnapshot, request: web.Request) -> StackView:
    """Return a stack and the status of its services."""
    return stack_view(snapshot, StackName(request.match_info["stack"]))


@routes.post(PLAN_PATH, body=DEPLOY_BODY, query=ReadQuery, returns=PlanView)
@routes.put("/v1/stacks/{stack}", body=DEPLOY_BODY, returns=DeployReply)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def deploy_stack(request: web.Request) -> web.Response:
    """Deploy a stack from Compose files. The `plan` path returns the changes without applying them."""
    deployment = await _load_deployment(request)
    if is_dry_run(request):
        transaction = await deployment.preview()
        warnings = [*deployment.protection_warnings, *deployment.bundles.warnings, *deployment.images.warnings]
        await respond_with_plan(request, transaction, deployment.parsed, warnings, deployment.bundles.sent)
    reply = await deployment.apply(partial(note_for_audit, request))
    return json_response(reply, reply.revision)


@routes.delete("/v1/stacks/{stack}", returns=StackRemovalReply)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def remove_stack(request: web.Request) -> web.Response:
    """Remove a stack and its services. Its volumes are kept."""
    stack = StackName(request.match_info["stack"])
    revision, _ = await commit_or_plan(request, lambda state: stacks.build_stack_removal(state, stack))
    volumes = request.app[PEER].consensus.replica.state.volumes
    kept = sorted(name for name, stored in volumes.items() if stored.value.stack == stack)
    return json_response(StackRemovalReply(revision=revision, kept_volumes=kept), revision)


@routes.post("/v1/stacks/{stack}/stop", body=ServiceSelection, returns=SelectionReply)
@routes.post("/v1/stacks/{stack}/start", body=ServiceSelection, returns=SelectionReply)
@routes.post("/v1/stacks/{stack}/restart", body=ServiceSelection, returns=SelectionReply)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def control_stack(request: web.Request) -> web.Response:
    """Stop, start or restart a stack or some of its services, in the order of `depends_on`."""
    stack, action = StackName(request.match_info["stack"]), stopping.StackAction(request.path.rpartition("/")[2])
    names, peer = (await parse_body(request, ServiceSelection)).services, request.app[PEER]

    def build(state: ClusterState) -> Transaction:
        return stopping.build_action(state, peer.membership.observed(), stack, action, names, time.time())

    revision, _ = await commit_or_plan(request, build)
    affected = stopping.select_affected(peer.consensus.replica.state, stack, action, names)
    return json_response(SelectionReply(revision=revision, services=[service.id for service in affected]), revision)


async def _load_deployment(request: web.Request) -> Deployment:
    """Read a `DeployRequest`, or a bare Compose file that needs no variables and no other files."""
    if request.content_type in YAML_TYPES:
        wanted = DeployRequest(compose=_text(await request.read()))
    else:
        wanted = await parse_body(request, DeployRequest)
    stack, peer = StackName(request.match_info["stack"]), request.app[PEER]
    secrets = await asyncio.to_thread(
        lambda: {id_: parse_secret_value(peer.vault, id_, value) for id_, value in wanted.encrypted.items()}
    )
    return await Deployment.load(peer, principal_of(request), stack, wanted, secrets)


def _text(content: bytes) -> str:
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise web.HTTPBadRequest(text=f"not UTF-8 text: {error.reason} at byte {error.start}") from error


def stack_view(snapshot: ClusterSnapshot, name: StackName) -> StackView:
    """Build the API representation of a stack. Raises `Refused` if it does not exist."""
    stored = require_stack(snapshot.state, name)
    own = sorted(id_ for id_, service in snapshot.state.services.items() if service.value.stack == name)
    services = [service_view(snapshot, snapshot.state.services[id_].value) for id_ in own]
    states = {view.state for view in services}
    by_severity = ServiceState.FAILING, ServiceState.PROGRESSING, ServiceState.STOPPED
    state = next((worst for worst in by_severity if worst in states), ServiceState.HEALTHY)
    if state is ServiceState.STOPPED and len(states) > 1:
        state = ServiceState.PARTLY_STOPPED
    deliveries = [
        DeliveryView(volume=volume.value.name, revision=volume.revision, result=volume.value.delivery)
        for volume in snapshot.state.volumes.values()
        if volume.value.stack == name and volume.value.delivery
    ]
    return StackView.from_sources(
        stored.value, revision=stored.revision, state=state, services=services, deliveries=deliveries
    )


class ExportQuery(Query, ExportOptions):
    """The properties of the target cluster."""

    allow_unprotected: Flag = False


@routes.get("/v1/stacks/{stack}/export/kubernetes", query=(ReadQuery, ExportQuery), returns=ExportView)
@requires_permission(Permission.INSPECT, PermissionScope.STACK, by_voter=True)
async def export_kubernetes(request: web.Request) -> web.Response:
    """Export a stack as Kubernetes manifests, without secret values."""
    from swarmlet.api.kubernetes_export import export_stack  # imported lazily to save memory: exports are rare

    snapshot = await read_cluster_snapshot(request)
    name = StackName(request.match_info["stack"])
    require_stack(snapshot.state, name)
    view = await export_stack(request.app[PEER], snapshot, name, parse_query(request, ExportQuery))
    return json_response(view, snapshot.state.revision)
