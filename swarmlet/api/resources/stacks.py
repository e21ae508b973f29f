"""Routes that deploy, inspect, remove and export stacks. Exports omit secret values."""

import asyncio
from functools import partial

from aiohttp import web

from swarmlet.api.deploy.workflow import Deployment
from swarmlet.api.peer import Moment
from swarmlet.api.queries import ReadQuery
from swarmlet.api.requests import (
    PEER,
    PLAN,
    ApiRoutes,
    answer,
    body,
    is_dry_run,
    note_for_audit,
    read,
    respond_with_plan,
    write,
)
from swarmlet.api.resources.secrets import received
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema.services import ServiceState
from swarmlet.api.schema.stacks import DeployReply, DeployRequest, ExportView, PlanView, StackView
from swarmlet.api.service_views import service_views
from swarmlet.model.ids import StackName
from swarmlet.model.spec import StackSpec
from swarmlet.workloads.admission.refusals import known_stack
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.commands import services_of
from swarmlet.workloads.secrets.templates import opened_spec

YAML_TYPES = ("application/yaml", "application/x-yaml", "text/yaml")
DEPLOY_BODY = (DeployRequest, *YAML_TYPES)
routes = ApiRoutes()


@routes.shows("/v1/stacks")
@needs(Right.READ, Scope.FILTERED)
def list_stacks(snapshot: Moment, request: web.Request) -> list[StackView]:
    """List the stacks and their services."""
    return [stack_view(snapshot, name) for name in sorted(snapshot.state.stacks) if principal_of(request).sees(name)]


@routes.shows("/v1/stacks/{stack}")
@needs(Right.READ, Scope.STACK)
def get_stack(snapshot: Moment, request: web.Request) -> StackView:
    """Return a stack and the status of its services."""
    return stack_view(snapshot, StackName(request.match_info["stack"]))


@routes.post(PLAN, body=DEPLOY_BODY, query=ReadQuery, returns=PlanView)
@routes.put("/v1/stacks/{stack}", body=DEPLOY_BODY, returns=DeployReply)
@needs(Right.DEPLOY, Scope.STACK)
async def deploy_stack(request: web.Request) -> web.Response:
    """Deploy a stack from Compose files. The `plan` path returns the changes without applying them."""
    deployment = await _load_deployment(request)
    if is_dry_run(request):
        await respond_with_plan(request, await deployment.preview(), deployment.parsed)
    reply = await deployment.apply(partial(note_for_audit, request))
    return answer(reply, reply.revision)


@routes.delete("/v1/stacks/{stack}")
@needs(Right.DEPLOY, Scope.STACK)
async def remove_stack(request: web.Request) -> web.Response:
    """Remove a stack and its services."""
    stack = StackName(request.match_info["stack"])
    return await write(request, lambda state: stacks.remove(state, stack))


async def _load_deployment(request: web.Request) -> Deployment:
    """Read a `DeployRequest`, or a bare Compose file that needs no variables and no other files."""
    if request.content_type in YAML_TYPES:
        wanted = DeployRequest(compose=_text(await request.read()))
    else:
        wanted = await body(request, DeployRequest)
    stack, peer = StackName(request.match_info["stack"]), request.app[PEER]
    secrets = await asyncio.to_thread(
        lambda: {id_: received(peer.vault, id_, value) for id_, value in wanted.sealed.items()}
    )
    return await Deployment.load(peer, principal_of(request), stack, wanted, secrets)


def _text(content: bytes) -> str:
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise web.HTTPBadRequest(text=f"not UTF-8 text: {error.reason} at byte {error.start}") from error


def stack_view(snapshot: Moment, name: StackName) -> StackView:
    """Build the API representation of a stack. Raises `Refused` if it does not exist."""
    stored = known_stack(snapshot.state, name)
    services = [view for view in service_views(snapshot) if view.stack == name]
    states = {view.state for view in services}
    state = next(
        (worst for worst in (ServiceState.STUCK, ServiceState.PROGRESSING) if worst in states), ServiceState.CONVERGED
    )
    return StackView.of(stored.value, revision=stored.revision, state=state, services=services)


@routes.get("/v1/stacks/{stack}/export/kubernetes", query=ReadQuery, returns=ExportView)
@needs(Right.INSPECT, Scope.STACK, by_voter=True)
async def export_kubernetes(request: web.Request) -> web.Response:
    """Export a stack as Kubernetes manifests, without secret values."""
    snapshot = await read(request)
    name = StackName(request.match_info["stack"])
    known_stack(snapshot.state, name)
    state, vault = snapshot.state, request.app[PEER].vault
    services = (opened_spec(state, vault, id_, service.value.spec) for id_, service in services_of(state, name).items())
    spec = StackSpec(name=name, services={service.name: service for service in services})
    return answer(await asyncio.to_thread(_exported, spec), snapshot.state.revision)


def _exported(spec: StackSpec) -> ExportView:
    # Imported lazily to save memory: exports are rare.
    from swarmlet.workloads.kubernetes import as_yaml, to_kubernetes

    exported = to_kubernetes(spec, reveal=False)
    return ExportView.of(exported, stack=spec.name, text=as_yaml(exported))
