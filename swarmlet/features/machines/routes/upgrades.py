"""Routes for rolling upgrades."""

import secrets

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.machines import endpoints
from swarmlet.features.machines.bootstrap.releases import build_release_change, get_releases
from swarmlet.features.machines.schema.upgrades import UpgradeNodeView, UpgradePlanView, UpgradeRequest, UpgradeView
from swarmlet.features.machines.upgrade.core import begin_rollback, find_refusals
from swarmlet.features.machines.upgrade.driver import UpgradeDriver
from swarmlet.model.reboots import REBOOT_KEY
from swarmlet.model.releases.upgrades import Upgrade, UpgradeState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, build_write

routes = Routes()


@routes.handle(endpoints.GET_UPGRADE)
async def show_upgrade(call: Call) -> UpgradeView:
    """Return the state of the latest upgrade."""
    await call.agent.consensus.read_barrier()
    return _build_view(call)


@routes.handle(endpoints.PLAN_UPGRADE, by_voter=True)
async def plan_upgrade(call: Call) -> UpgradePlanView:
    """Query every node for its release and for obstacles to an upgrade."""
    await call.agent.consensus.read_barrier()
    survey = await call.agent.get(UpgradeDriver).survey()
    nodes = []
    for node in sorted(survey.members, key=survey.rank):
        member = survey.members[node]
        nodes.append(UpgradeNodeView.from_sources(member.report, name=member.name, is_voter=node in survey.voters))
    return UpgradePlanView(nodes=nodes)


@routes.handle(endpoints.START_UPGRADE)
async def start_upgrade(call: Call[UpgradeRequest]) -> UpgradeView:
    """Start a rolling upgrade to the release that was uploaded last."""
    agent = call.agent
    request = call.body
    await agent.consensus.read_barrier()
    survey = await agent.get(UpgradeDriver).survey()

    def build(state: ClusterState) -> Transaction:
        if state.upgrade and state.upgrade.value.is_active:
            raise web.HTTPConflict(text="an upgrade is in progress: see 'swarmlet cluster upgrade --status'")
        if state.reboot and state.reboot.value.is_active:
            raise web.HTTPConflict(text="a reboot is in progress: follow it with 'swarmlet machine reboot'")
        release = get_releases(state).uploaded
        if release is None or release.digest != request.digest:
            raise web.HTTPConflict(text=f"{request.digest[:12]} is not the latest upload: upload it first")
        current = get_releases(state).current
        # Node pools may later create servers for any platform that the current release supports.
        pool_targets = current.targets if current and state.node_pools else ()
        if refusals := find_refusals(release, state.active_feature_level, survey, pool_targets):
            raise web.HTTPConflict(text=f"nothing was changed: {'; '.join(refusals)}")

        limits = request.model_dump(exclude={"digest"})
        reason = f"upgrade to {release.id} (sha256:{release.digest})"
        upgrade = Upgrade(id=secrets.token_hex(8), release=release, step_started_at=survey.now, **limits)
        upgrade_write = build_write(upgrade, state.upgrade, reason)
        release_change = build_release_change(state, reason, survey.now, target=release)
        # The release was checked against the current feature level, so the commit must fail if that level changes.
        preconditions = [state.feature_level.unchanged_precondition] if state.feature_level else []
        preconditions.append(RevisionPrecondition(REBOOT_KEY, state.revision_of(REBOOT_KEY)))
        return upgrade_write.merge(release_change).with_preconditions(*preconditions)

    await call.commit(build)
    return _build_view(call)


@routes.handle(endpoints.ABORT_UPGRADE)
async def abort_upgrade(call: Call) -> UpgradeView:
    """Roll back the running upgrade, or dismiss one that was rolled back."""

    def build(state: ClusterState) -> Transaction:
        stored = state.upgrade
        if stored and stored.value.state is UpgradeState.RUNNING:
            return build_write(begin_rollback(stored.value, "it was aborted", call.now()), stored, "upgrade aborted")
        if stored and stored.value.state is UpgradeState.ROLLED_BACK:
            return stored.build_delete("failed upgrade dismissed")
        return Transaction((), ())

    await call.commit(build)
    return _build_view(call)


def _build_view(call: Call) -> UpgradeView:
    state = call.state
    return UpgradeView.from_sources(state.upgrade.value if state.upgrade else None)
