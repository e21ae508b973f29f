"""Routes that show a stack's deployments."""

import asyncio

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission, withhold_unsanitized_clones
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.service_views import change_view
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.endpoints import (
    DeploymentView,
    DiffQuery,
    LogQuery,
    LogView,
    ServiceDiffView,
    SourceQuery,
    SourceView,
    StackDiffView,
    UnsettledDeploymentView,
)
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.deployments.plan.inputs import load_inputs
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.routes.requests import parse_number
from swarmlet.features.deployments.views import build_deployment_view
from swarmlet.model.access import Permission
from swarmlet.model.deployments import Deployment
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.images import NO_BUILD_DIGEST
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import (
    describe_trouble,
    find_troubled_deployment,
    index_specs_by_name,
    require_deployment,
)
from swarmlet.workloads.controllers.stacks.diff import ChangeAction, diff_service_specs
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment, require_activated
from swarmlet.workloads.encryption.sources import decrypt_source, identify_source, load_written_values
from swarmlet.workloads.encryption.templates import decrypt_spec

routes = Routes()


@routes.view(endpoints.LIST_DEPLOYMENTS, in_thread=True)
def list_deployments(snapshot: ClusterSnapshot, call: Call) -> list[DeploymentView]:
    """List every attempt to deploy a stack or to roll it back, newest first."""
    stack = StackName(call.path["stack"])
    history = snapshot.state.deployments.get(stack, {})
    # A stack without a history may still await its first commit from Git. For any other unknown name, this raises.
    if not history and stack not in snapshot.state.tables[GIT_SOURCES].objects:
        require_stack(snapshot.state, stack)
    newest_first = [stored.value for _, stored in sorted(history.items(), reverse=True)]
    return [build_deployment_view(snapshot, deployment, call.principal) for deployment in newest_first]


@routes.view(endpoints.LIST_UNSETTLED)
def list_unsettled_deployments(snapshot: ClusterSnapshot, _call: Call) -> list[UnsettledDeploymentView]:
    """List the deployments of all stacks that have not ended, or that have failed without a later success."""
    views = []
    for stack, history in sorted(snapshot.state.deployments.items()):
        if snapshot.state.is_temporary_clone(stack):
            continue
        troubled = find_troubled_deployment(snapshot.state, stack)
        for number, stored in sorted(history.items(), reverse=True):
            status = stored.value.status
            is_troubled = troubled is not None and troubled.number == number
            if is_troubled or not status.is_outcome:
                problem = describe_trouble(stored.value) if is_troubled else ""
                views.append(UnsettledDeploymentView(stack=stack, number=number, status=status, problem=problem))
    return views


@routes.view(endpoints.GET_DEPLOYMENT)
def get_deployment(snapshot: ClusterSnapshot, call: Call) -> DeploymentView:
    """Return a deployment. It has its outcome once `ended_at` is set."""
    stored = require_deployment(snapshot.state, StackName(call.path["stack"]), parse_number(call))
    return build_deployment_view(snapshot, stored.value, call.principal)


@routes.handle(endpoints.READ_LOG, by_voter=True)
async def read_log(call: Call[None, LogQuery]) -> LogView:
    """Return a deployment's log. To follow it, ask again for the lines after the last one."""
    snapshot = await call.read_snapshot()
    stored = require_deployment(snapshot.state, StackName(call.path["stack"]), parse_number(call))
    lines = await call.agent.get(DeploymentLogs).read(stored.value, call.query.after)
    return LogView(lines=list(lines))


@routes.view(endpoints.GET_SOURCE, in_thread=True)
def get_source(snapshot: ClusterSnapshot, call: Call[None, SourceQuery]) -> SourceView:
    """Return the Compose files and variables that a deployment was deployed from. Credentials are masked."""
    stack = StackName(call.path["stack"])
    if call.query.reveal:
        check_permission(call.principal, Permission.READ_SECRETS, stack)
        call.audit_read()
    number = call.query.deployment or require_stack(snapshot.state, stack).value.deployment
    deployment = require_deployment(snapshot.state, stack, number).value
    if not deployment.source:
        cause = "it has sent no files, it was restored or cloned, or its files are too large"
        raise NotFound(f"deployment {deployment.number} of {stack} has no source: {cause}")
    source = decrypt_source(snapshot.state, call.agent.vault, stack, deployment.source)
    visible_source = source if call.query.reveal else source.mask()
    project = source.project
    return SourceView.from_sources(
        visible_source,
        number=deployment.number,
        version=identify_source(deployment),
        compose_files=list(project.compose_files),
        is_masked=visible_source.files != source.files,
        kept_paths=sorted({*project.secret_files.values(), *project.paths}),
        kept_builds=sorted(service for service, digest in project.built.items() if digest != NO_BUILD_DIGEST),
    )


@routes.handle(endpoints.DIFF_DEPLOYMENTS, by_voter=True)
async def diff_deployments(call: Call[None, DiffQuery]) -> StackDiffView:
    """Compare the services of two deployments. Most values need the permission `inspect`."""
    snapshot = await call.read_snapshot()
    state = snapshot.state.copy()
    stack = StackName(call.path["stack"])
    requested = require_deployment(state, stack, call.query.new).value if call.query.new else None
    if requested is not None and requested.status.is_waiting and requested.is_planned:
        check_permission(call.principal, Permission.INSPECT, stack)
        old = require_activated(state, stack, call.query.old, snapshot.now)
        state, new = await _plan_waiting(call, state, requested)
    else:
        new = require_activated(state, stack, call.query.new, snapshot.now)
        earlier = [other for other in state.list_activated_deployments(stack) if other.position < new.position]
        predecessor = earlier[-1] if earlier else new
        old = require_activated(state, stack, call.query.old or predecessor.number, snapshot.now)
    return await asyncio.to_thread(_compare, call, state, old, new)


async def _plan_waiting(
    call: Call[None, DiffQuery], state: ClusterState, waiting: Deployment
) -> tuple[ClusterState, Deployment]:
    """Return the cluster as a waiting deployment would leave it, and that deployment with its services."""
    inputs = await asyncio.to_thread(load_inputs, state, call.agent.vault, waiting, call.now())
    principal = withhold_unsanitized_clones(call.agent, inputs.principal)
    planner = await Planner.load(call.agent, waiting.stack, inputs._replace(principal=principal))
    plan, _ = await planner.preview(create_deployment(state, waiting.stack, waiting.author, call.now()))
    after = plan.request.after
    return after, waiting.model_copy(update={"services": index_specs_by_name(list_services(after, waiting.stack))})


def _compare(call: Call[None, DiffQuery], state: ClusterState, old: Deployment, new: Deployment) -> StackDiffView:
    stack = new.stack

    def decrypt(spec: ServiceSpec) -> ServiceSpec:
        return decrypt_spec(state, call.agent.vault, service_id(stack, spec.name), spec)

    may_inspect = call.principal.has_permission(Permission.INSPECT, stack)
    written = load_written_values(state, call.agent.vault, [old, new])
    services = []
    for name in sorted({*old.services, *new.services}):
        before = old.services.get(name)
        after = new.services.get(name)
        if before is None or after is None:
            action = ChangeAction.ADD if before is None else ChangeAction.REMOVE
            services.append(ServiceDiffView(name=name, action=action, fields=[]))
        elif changes := diff_service_specs(decrypt(before), decrypt(after), written):
            fields = [change_view(change, may_inspect) for change in changes]
            services.append(ServiceDiffView(name=name, action=ChangeAction.CHANGE, fields=fields))
    return StackDiffView(old=old.number, new=new.number, services=services)
