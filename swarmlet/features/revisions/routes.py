"""Routes that show a stack's revisions, and roll it back."""

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.service_views import change_view
from swarmlet.features.revisions import endpoints
from swarmlet.features.revisions.core.progress import describe_pending_step
from swarmlet.features.revisions.core.requests import build_restore_start, plan_requested_rollback
from swarmlet.features.revisions.endpoints import (
    DiffQuery,
    RollbackPreview,
    RollbackQuery,
    ServiceDiffView,
    SourceQuery,
    SourceView,
    StackDiffView,
    StackRevisionView,
    StackRollbackReply,
    StackRollbackRequest,
)
from swarmlet.model.access import Permission
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stack_revisions import StackRevision
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.stacks.diff import ChangeAction, diff_service_specs
from swarmlet.workloads.controllers.stacks.revisions import judge_revision, list_services
from swarmlet.workloads.controllers.stacks.rollback import build_rollback, refuse, require_revision
from swarmlet.workloads.encryption.sources import decrypt_source, identify_source
from swarmlet.workloads.encryption.templates import decrypt_spec

routes = Routes()


@routes.view(endpoints.LIST_REVISIONS, in_thread=True)
def list_revisions(snapshot: ClusterSnapshot, call: Call) -> list[StackRevisionView]:
    """List a stack's revisions, newest first."""
    stack = require_stack(snapshot.state, StackName(call.path["stack"])).value
    history = sorted(snapshot.state.stack_revisions.get(stack.name, {}).items(), reverse=True)
    return [_build_view(snapshot, stored.value, number == stack.revision_number) for number, stored in history]


@routes.view(endpoints.GET_SOURCE, in_thread=True)
def get_source(snapshot: ClusterSnapshot, call: Call[None, SourceQuery]) -> SourceView:
    """Return the Compose files and variables that a revision was deployed from. Credentials are masked."""
    stack = StackName(call.path["stack"])
    if call.query.reveal:
        check_permission(call.principal, Permission.READ_SECRETS, stack)
        call.audit_read()
    revision = require_revision(snapshot.state, stack, call.query.revision)
    if not revision.source:
        cause = "it was restored or cloned, or its files are too large"
        raise NotFound(f"revision {revision.number} of {stack} has no source: {cause}")
    source = decrypt_source(snapshot.state, call.agent.vault, stack, revision.source)
    shown, project = source if call.query.reveal else source.mask(), source.project
    return SourceView.from_sources(
        shown,
        number=revision.number,
        version=identify_source(revision),
        compose_files=list(project.compose_files),
        is_masked=shown.files != source.files,
        kept_paths=sorted({*project.secret_files.values(), *project.paths}),
        kept_builds=sorted(project.built),
    )


@routes.view(endpoints.DIFF_REVISIONS, in_thread=True)
def diff_revisions(snapshot: ClusterSnapshot, call: Call[None, DiffQuery]) -> StackDiffView:
    """Compare the services of two revisions. Most values need the permission `inspect`."""
    state, stack = snapshot.state, StackName(call.path["stack"])
    new = require_revision(state, stack, call.query.new)
    earlier = (number for number in state.stack_revisions[stack] if number < new.number)
    old = require_revision(state, stack, call.query.old or max(earlier, default=new.number))

    def decrypt(spec: ServiceSpec) -> ServiceSpec:
        return decrypt_spec(state, call.agent.vault, service_id(stack, spec.name), spec)

    may_inspect, services = call.principal.has_permission(Permission.INSPECT, stack), []
    for name in sorted({*old.services, *new.services}):
        before, after = old.services.get(name), new.services.get(name)
        if before is None or after is None:
            action = ChangeAction.ADD if before is None else ChangeAction.REMOVE
            services.append(ServiceDiffView(name=name, action=action, fields=[]))
        elif changes := diff_service_specs(decrypt(before), decrypt(after)):
            fields = [change_view(change, may_inspect) for change in changes]
            services.append(ServiceDiffView(name=name, action=ChangeAction.CHANGE, fields=fields))
    return StackDiffView(old=old.number, new=new.number, services=services)


@routes.view(endpoints.PREVIEW_ROLLBACK, in_thread=True)
def preview_rollback(snapshot: ClusterSnapshot, call: Call[None, RollbackQuery]) -> RollbackPreview:
    """Return the revision and the data that a rollback would return to, and what it would not undo."""
    state, stack, query = snapshot.state, StackName(call.path["stack"]), call.query
    revision, data = plan_requested_rollback(snapshot.reconcile_input, stack, "", query.to, query.with_data, query.at)
    target = require_revision(state, stack, revision.rollback_to).services
    return RollbackPreview(
        to=revision.rollback_to,
        changes_services=_changes_services(state, revision),
        kept_services=[
            name for name, spec in revision.services.items() if spec.template.image != target[name].template.image
        ],
        volumes={part.volume.name: part.taken_at for part in data},
        notes=list(revision.notes),
    )


@routes.handle(endpoints.ROLL_BACK_STACK)
async def roll_back_stack(call: Call[StackRollbackRequest]) -> StackRollbackReply:
    """Return all services of a stack to an earlier revision, and on request its volumes too."""
    stack, request, numbers = StackName(call.path["stack"]), call.body, list[int]()

    def build(snapshot: ClusterSnapshot) -> Transaction:
        state, inputs, author = snapshot.state, snapshot.reconcile_input, call.principal.name
        is_held = any(service.hold for service in list_services(state, stack))
        if state.find_unsanitized_clone(stack) or (stack in state.clones and is_held):
            raise web.HTTPConflict(text=f"the clone {stack} is not complete: see 'swarmlet stack clones'")
        plan = plan_requested_rollback(inputs, stack, author, request.to, request.with_data, request.at)
        revision, numbers[:] = plan.revision, [plan.revision.number]
        if not plan.data and not _changes_services(state, revision):
            raise refuse(
                stack, "; ".join([f"has nothing to change for revision {revision.rollback_to}", *revision.notes])
            )
        # The earlier revision may use a network or a volume that the stack has lost since.
        services = check_tenant_isolation(state, call.principal, build_rollback(state, revision, inputs.now))
        if not plan.data:
            return services
        restore = build_restore_start(inputs, plan)
        return restore.merge(services) if call.is_dry_run else restore

    await call.commit_in_thread(build)
    return StackRollbackReply(revision=call.revision, number=numbers[0])


def _changes_services(state: ClusterState, revision: StackRevision) -> bool:
    services = list_services(state, revision.stack)
    is_held = any(service.hold for service in services)
    return is_held or revision.services != {service.spec.name: service.spec for service in services}


def _build_view(snapshot: ClusterSnapshot, revision: StackRevision, is_current: bool) -> StackRevisionView:
    # The leader may not have recorded yet what a deploy has just reported.
    is_healthy = is_current and judge_revision(snapshot.state, revision).outcome is RevisionOutcome.HEALTHY
    specs = revision.services.items()
    return StackRevisionView.from_sources(
        revision,
        is_current=is_current,
        outcome=RevisionOutcome.HEALTHY if is_healthy else revision.outcome,
        changed=list(revision.changed),
        images={name: spec.template.image for name, spec in specs},
        service_revisions={service_id(revision.stack, name): spec.template.revision() for name, spec in specs},
        snapshots=list(revision.snapshots),
        progress=describe_pending_step(snapshot.reconcile_input, revision),
    )
