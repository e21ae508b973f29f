"""Routes that clone a stack."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.clones import endpoints
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneLifetime, CloneRequest, CloneView
from swarmlet.features.clones.lifecycle import describe_clone_progress
from swarmlet.features.clones.requests import compute_expiry, refuse
from swarmlet.model.access import Permission
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.clones import CLONES, Clone
from swarmlet.model.frozen import decode
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import RefusalKind
from swarmlet.workloads.encryption.templates import ensure_state_key

routes = Routes()


@routes.view(endpoints.LIST_CLONES)
def list_clones(snapshot: ClusterSnapshot, _call: Call) -> list[CloneView]:
    """List the clones, including those of running rehearsals. Test restores are shown with their backups."""
    clones = [stored.value for _, stored in sorted(snapshot.state.clones.items())]
    return [_build_view(snapshot, clone) for clone in clones if clone.purpose is not ClonePurpose.BACKUP_TEST]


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
        is_listed = name in state.clones and state.purpose_of(name) is not ClonePurpose.BACKUP_TEST
        if not is_listed or name not in state.stacks:
            raise refuse(name, "there is no such clone: see 'swarmlet preview ls'", RefusalKind.UNKNOWN)
        expires_at = compute_expiry(name, call.body.ttl_s, call.agent.take_snapshot().now)
        return state.clones[name].build_update(f"clone {name}: new lifetime", expires_at=expires_at)

    return await call.commit(build)


def _build_view(snapshot: ClusterSnapshot, clone: Clone) -> CloneView:
    step = clone.step if clone.name in snapshot.state.stacks else "removing"
    progress = describe_clone_progress(snapshot.reconcile_input, clone)
    return CloneView.from_sources(clone, purpose=clone.purpose, step=step, progress=progress)
