"""Routes that show a stack's deployments, and roll it back."""

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.service_views import change_view
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.core.rollbacks import (
    build_restore_start,
    changes_services,
    list_kept_services,
    plan_requested_rollback,
)
from swarmlet.features.deployments.endpoints import (
    DeploymentView,
    DiffQuery,
    LogQuery,
    LogView,
    RollbackPreview,
    RollbackQuery,
    ServiceDiffView,
    SourceQuery,
    SourceView,
    StackDiffView,
    StackRollbackReply,
    StackRollbackRequest,
    UnsettledDeploymentView,
)
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.deployments.routes.requests import parse_number
from swarmlet.features.deployments.views import build_deployment_view
from swarmlet.model.access import Permission
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.stacks.deployments import describe_trouble, find_troubled_deployment, list_services
from swarmlet.workloads.controllers.stacks.diff import ChangeAction, diff_service_specs
from swarmlet.workloads.controllers.stacks.rollback import build_rollback, refuse, require_activated, require_deployment
from swarmlet.workloads.encryption.sources import decrypt_source, identify_source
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
        cause = "it has changed nothing, it was restored or cloned, or its files are too large"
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
        kept_builds=sorted(project.built),
    )


@routes.view(endpoints.DIFF_DEPLOYMENTS, in_thread=True)
def diff_deployments(snapshot: ClusterSnapshot, call: Call[None, DiffQuery]) -> StackDiffView:
    """Compare the services of two deployments. Most values need the permission `inspect`."""
    state = snapshot.state
    stack = StackName(call.path["stack"])
    new = require_activated(state, stack, call.query.new, snapshot.now)
    earlier = [other for other in state.list_activated_deployments(stack) if other.position < new.position]
    predecessor = earlier[-1] if earlier else new
    old = require_activated(state, stack, call.query.old or predecessor.number, snapshot.now)

    def decrypt(spec: ServiceSpec) -> ServiceSpec:
        return decrypt_spec(state, call.agent.vault, service_id(stack, spec.name), spec)

    may_inspect = call.principal.has_permission(Permission.INSPECT, stack)
    services = []
    for name in sorted({*old.services, *new.services}):
        before = old.services.get(name)
        after = new.services.get(name)
        if before is None or after is None:
            action = ChangeAction.ADD if before is None else ChangeAction.REMOVE
            services.append(ServiceDiffView(name=name, action=action, fields=[]))
        elif changes := diff_service_specs(decrypt(before), decrypt(after)):
            fields = [change_view(change, may_inspect) for change in changes]
            services.append(ServiceDiffView(name=name, action=ChangeAction.CHANGE, fields=fields))
    return StackDiffView(old=old.number, new=new.number, services=services)


@routes.view(endpoints.PREVIEW_ROLLBACK, in_thread=True)
def preview_rollback(snapshot: ClusterSnapshot, call: Call[None, RollbackQuery]) -> RollbackPreview:
    """Return the deployment and the data that a rollback would return to, and what it would not undo."""
    stack = StackName(call.path["stack"])
    query = call.query
    plan = plan_requested_rollback(snapshot.reconcile_input, stack, "", query.to, query.with_data, query.at)
    return RollbackPreview(
        to=plan.deployment.rollback_to,
        changes_services=changes_services(snapshot.state, plan.deployment),
        kept_services=list_kept_services(snapshot.state, plan.deployment),
        volumes={part.volume.name: part.taken_at for part in plan.data},
        notes=list(plan.deployment.notes),
    )


@routes.handle(endpoints.ROLL_BACK_STACK)
async def roll_back_stack(call: Call[StackRollbackRequest]) -> StackRollbackReply:
    """Return all services of a stack to an earlier deployment, and on request its volumes too."""
    stack = StackName(call.path["stack"])
    request = call.body
    # `build` runs again after a conflict, and leaves the new deployment's number here.
    number = 0

    def build(snapshot: ClusterSnapshot) -> Transaction:
        nonlocal number
        state = snapshot.state
        inputs = snapshot.reconcile_input
        # A rollback releases all holds, which in a clone may be keeping unsanitized data from its clients.
        is_held = any(service.hold for service in list_services(state, stack))
        if state.find_unsanitized_clone(stack) or (stack in state.clones and is_held):
            raise web.HTTPConflict(text=f"the clone {stack} is not complete: see 'swarmlet stack clones'")

        plan = plan_requested_rollback(inputs, stack, call.principal.name, request.to, request.with_data, request.at)
        deployment = plan.deployment
        number = deployment.number
        if not plan.data and not changes_services(state, deployment):
            causes = [f"has nothing to change for deployment {deployment.rollback_to}", *deployment.notes]
            raise refuse(stack, "; ".join(causes))

        # The earlier deployment may use a network or a volume that the stack has lost since.
        services = check_tenant_isolation(state, call.principal, build_rollback(state, deployment, inputs.now))
        if not plan.data:
            return services
        # With data, the services change only when the restore has ended. A plan shows both steps.
        restore = build_restore_start(inputs, plan)
        return restore.merge(services) if call.is_dry_run else restore

    await call.commit_in_thread(build)
    return StackRollbackReply(revision=call.revision, number=number)
