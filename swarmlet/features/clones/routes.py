"""Routes that clone a stack, and deploy its next release on a clone."""

from contextlib import aclosing
from functools import partial

from aiohttp import web
from msgspec.structs import replace

from swarmlet.api.access.authentication import AUTHENTICATOR
from swarmlet.api.access.callers import CALLER
from swarmlet.api.agent_context import AGENT, ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import JSON_LINES, WriteReply
from swarmlet.api.schema.stacks import DeployReply, DeployRequest
from swarmlet.features.backups.stack_copies import CopyRequest, SourceCluster, StackCopier
from swarmlet.features.clones import endpoints
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneLifetime, CloneRequest, CloneView, RehearsalRequest
from swarmlet.features.clones.lifecycle import describe_clone_progress
from swarmlet.features.clones.rehearsal_runs import RehearsalRuns
from swarmlet.features.clones.requests import compute_expiry, refuse
from swarmlet.features.stacks.deploy.loading import load_deployment
from swarmlet.model.access import Permission
from swarmlet.model.clones import CLONES, Clone, CloneStep
from swarmlet.model.frozen import decode
from swarmlet.model.ids import StackName, is_rehearsal
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import RefusalKind
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.stacks.commands import Release, revisions_after_deploy
from swarmlet.workloads.encryption.templates import ensure_state_key

REHEARSAL_RUNS = web.AppKey("rehearsal runs", RehearsalRuns)
routes = Routes()


@routes.setup
def _accept_tokens_of_runs(app: web.Application) -> None:
    app[REHEARSAL_RUNS] = runs = RehearsalRuns(app[AGENT])
    app[AUTHENTICATOR].token_authenticators.insert(0, runs.authenticate)


@routes.view(endpoints.LIST_CLONES)
def list_clones(snapshot: ClusterSnapshot, _call: Call) -> list[CloneView]:
    """List the clones, including those of running rehearsals."""
    return [_build_view(snapshot, stored.value) for _, stored in sorted(snapshot.state.clones.items())]


@routes.handle(endpoints.CLONE_STACK)
async def clone_stack(call: Call[CloneRequest]) -> CloneView:
    """Deploy an isolated copy of a stack with a copy of its data. Poll the clones until its step is `created`."""
    agent = call.agent
    parent = StackName(call.path["stack"])
    request = call.body
    check_permission(call.principal, Permission.DEPLOY, request.name)
    key = None if call.is_dry_run else await ensure_state_key(agent.consensus, agent.vault)
    await call.commit_in_thread(CloneBuilder(agent, key, call.principal, parent, request).build)
    written = call.committed.final_values()[CLONES + request.name]
    assert written is not None, "the transaction writes the clone"
    return _build_view(agent.take_snapshot(), decode(Clone, written))


@routes.handle(endpoints.SET_CLONE_LIFETIME)
async def set_clone_lifetime(call: Call[CloneLifetime]) -> WriteReply:
    """Change when a clone expires."""
    name = call.path["stack"]

    def build(state: ClusterState) -> Transaction:
        if name not in state.clones or name not in state.stacks:
            raise refuse(name, "there is no such clone: see 'swarmlet stack clones'", RefusalKind.UNKNOWN)
        expires_at = compute_expiry(name, call.body.ttl_s, call.agent.take_snapshot().now)
        return state.clones[name].build_update(f"clone {name}: new lifetime", expires_at=expires_at)

    return await call.commit(build)


@routes.handle(endpoints.REHEARSE_RELEASE)
async def rehearse_release(call: Call[DeployRequest]) -> DeployReply:
    """Deploy a stack's next release on its rehearsal's clone. The stack itself does not change."""
    agent = call.agent
    parent = StackName(call.path["stack"])
    name = StackName(call.path["name"])
    await call.catch_up()
    _require_rehearsal(call.state, parent, name)
    deployment = await load_deployment(call, call.body)
    reply = DeployReply(revision=0, changed=[])  # filled in by `build_copy`, and after the commit
    # The key encrypts the specs. A dry run goes without it, since it may have to be created first.
    key = None if call.is_dry_run else await ensure_state_key(agent.consensus, agent.vault)
    context = replace(agent.admission_context(), is_copy=True)

    def build_copy(deploy: Transaction, snapshot: ClusterSnapshot) -> Transaction:
        """Return the transaction that updates the clone to what the parent would be after `deploy`."""
        state = snapshot.state
        release = Release(call.principal.name)
        clone = _require_rehearsal(state, parent, name)
        request = CopyRequest(parent, name, backups={}, clone=clone, release=release)
        source = SourceCluster(state.after(deploy), agent.vault)
        copy = StackCopier(snapshot.reconcile_input, agent.vault, key, context).build_update(source, request)
        specs = source.decrypt_services(parent)
        reply.images = {service: spec.template.image for service, spec in specs.items()}
        reply.revisions = dict(revisions_after_deploy(state, name, copy).items())
        reply.stack_revision = state.stacks[parent].value.revision_number
        # Keep the release's images and bundles from being garbage-collected while the transaction commits.
        return deployment.images.protect(state, StackSpec(name=name, services=specs), copy, deployment.bundles.uploads)

    async def build(state: ClusterState) -> Transaction:
        deploy = await deployment.build_transaction(state, is_dry_run=call.is_dry_run)
        if deployment.bundles.missing and not call.is_dry_run:
            return Transaction((), ())  # change nothing: the reply tells the client which files to upload first
        return await call.run_in_thread(partial(build_copy, deploy))

    await call.commit(build)
    reply.revision = call.revision
    reply.missing_bundles = deployment.bundles.missing
    return reply


@routes.handle(endpoints.RUN_REHEARSAL)
async def run_rehearsal(call: Call[RehearsalRequest]) -> web.StreamResponse:
    """Try a release, and a rollback of it, on a temporary clone. Stream the progress and then the report."""
    request = call.request
    stack = StackName(call.path["stack"])
    runs = call.request.app[REHEARSAL_RUNS]
    await call.catch_up()
    require_stack(call.state, stack)
    # An invalid file needs no clone, and gets the usual error with its lines.
    deployment = await load_deployment(call, call.body.deploy)
    # The run gets a temporary token that acts as the caller. Each use of it checks the caller's credentials again.
    authenticate_caller = partial(request.app[AUTHENTICATOR].authenticate, request[CALLER], request.headers)
    with runs.issue_token(authenticate_caller) as token:
        headers = {"Content-Type": JSON_LINES, "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        events = runs.run(token, stack, call.body, deployment.parsed.services)
        async with stream_response(request, headers) as response, aclosing(events):
            async for event in events:
                await response.write(event.model_dump_json().encode() + b"\n")
    return response


def _require_rehearsal(state: ClusterState, parent: StackName, name: StackName) -> Clone:
    """Return the clone `name` if it is a fully created rehearsal of `parent`, or raise `AdmissionError`."""
    stored = state.clones.get(name) if is_rehearsal(name) and name in state.stacks else None
    if stored is None or state.find_parent(stored.value) != parent or stored.value.step is not CloneStep.CREATED:
        raise refuse(name, f"{parent} has no such rehearsal: use 'swarmlet deploy --rehearse'", RefusalKind.UNKNOWN)
    return stored.value


def _build_view(snapshot: ClusterSnapshot, clone: Clone) -> CloneView:
    step = clone.step if clone.name in snapshot.state.stacks else "removing"
    return CloneView.from_sources(clone, step=step, progress=describe_clone_progress(snapshot.reconcile_input, clone))
