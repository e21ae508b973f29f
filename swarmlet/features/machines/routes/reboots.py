"""Routes for rolling reboots."""

import secrets
from collections import defaultdict
from collections.abc import Collection
from itertools import chain

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.container_losses import measure_container_losses
from swarmlet.api.routes import Routes
from swarmlet.features.machines import endpoints
from swarmlet.features.machines.reboot.core import abort, build_reboot_write, plan_node
from swarmlet.features.machines.schema.reboots import RebootNodeView, RebootPlanView, RebootRequest, RebootView
from swarmlet.features.machines.upgrade.core import NO_REPORT
from swarmlet.features.machines.upgrade.driver import UpgradeDriver
from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.features.server_loss.views import build_loss_views
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.losses import Loss, check_losses
from swarmlet.model.objects import Task
from swarmlet.model.reboots import Reboot
from swarmlet.model.releases.upgrades import UPGRADE_KEY
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction
from swarmlet.workloads.controllers.nodes.commands import find_stored_node

routes = Routes()


@routes.handle(endpoints.GET_REBOOT)
async def show_reboot(call: Call) -> RebootView:
    """Return the state of the latest rolling reboot."""
    await call.agent.consensus.read_barrier()
    return _build_view(call)


@routes.handle(endpoints.PLAN_REBOOT, by_voter=True)
async def plan_reboot(call: Call) -> RebootPlanView:
    """Query every node for its need of a reboot, and return the consequences of rebooting it."""
    await call.agent.consensus.read_barrier()
    survey = await call.agent.get(UpgradeDriver).survey()

    def build(snapshot: ClusterSnapshot) -> RebootPlanView:
        impact = ServerImpact(snapshot.reconcile_input)
        fragile_stacks = defaultdict[str, list[str]](list)
        for stack_view in build_loss_views(snapshot.reconcile_input):
            for server in stack_view.servers:
                if not server.is_survived:
                    fragile_stacks[server.node].append(stack_view.stack)

        nodes = []
        for node in sorted(survey.members, key=survey.rank):
            member = survey.members[node]
            plan = plan_node(node, survey, impact)
            view = RebootNodeView.from_sources(
                plan,
                id=node,
                name=member.name,
                is_responding=member.report is not NO_REPORT,
                reboot_reason=member.report.reboot_reason,
                stacks_at_risk=sorted(fragile_stacks[snapshot.node_name(node)]),
            )
            nodes.append(view)
        return RebootPlanView(nodes=nodes)

    view = await call.run_in_thread(build)
    for node_view in view.nodes:
        node_view.lost = await _measure_losses(call, {NodeId(node_view.id)})
    return view


async def _measure_losses(call: Call, nodes: Collection[NodeId]) -> list[Loss]:
    """Return the files outside volumes that are lost when tasks move off these nodes before their reboots."""

    def list_moving_tasks(snapshot: ClusterSnapshot) -> list[Task]:
        impact = ServerImpact(snapshot.reconcile_input)
        active_tasks = chain.from_iterable(map(impact.list_active_tasks, nodes))
        return [task for task in active_tasks if impact.can_move(task)]

    return await measure_container_losses(call.agent, await call.run_in_thread(list_moving_tasks))


@routes.handle(endpoints.START_REBOOT)
async def start_reboot(call: Call[RebootRequest]) -> RebootView:
    """Start to reboot hosts, one at a time."""
    request = call.body
    await call.agent.consensus.read_barrier()
    survey = await call.agent.get(UpgradeDriver).survey()
    requested_nodes = {find_stored_node(call.state, name).value.id for name in request.nodes}
    check_losses(await _measure_losses(call, requested_nodes), is_forced=request.force)

    def build(snapshot: ClusterSnapshot) -> Transaction:
        state = snapshot.state
        if state.reboot and state.reboot.value.is_active:
            raise web.HTTPConflict(text="a reboot is in progress: follow it with 'swarmlet machine reboot'")
        if state.upgrade and state.upgrade.value.is_active:
            raise web.HTTPConflict(text="an upgrade is in progress: see 'swarmlet cluster upgrade --status'")
        if not requested_nodes <= survey.members.keys():
            raise web.HTTPConflict(text="a node has only just joined: try again")

        nodes = sorted(requested_nodes, key=survey.rank)
        # Only names of services are stored, whatever else the request lists.
        downtime = state.services.keys() & map(ServiceId, request.accepted_downtime)
        reboot = Reboot(
            id=secrets.token_hex(8),
            nodes=tuple(nodes),
            accepted_downtime=tuple(sorted(downtime)),
            accepts_quorum_loss=request.accepts_quorum_loss,
            health_timeout_s=request.health_timeout_s,
            node=nodes[0],
            step_started_at=snapshot.now,
        )
        impact = ServerImpact(snapshot.reconcile_input)
        for node in nodes:
            if refusal := plan_node(node, survey, impact).find_refusal(reboot):
                raise web.HTTPConflict(text=f"{snapshot.node_name(node)} cannot be rebooted: {refusal}")

        names = ", ".join(map(snapshot.node_name, nodes))
        no_new_upgrade = RevisionPrecondition(UPGRADE_KEY, state.revision_of(UPGRADE_KEY))
        return build_reboot_write(state, reboot, f"reboot of {names}").with_preconditions(no_new_upgrade)

    await call.commit_in_thread(build)
    return _build_view(call)


@routes.handle(endpoints.ABORT_REBOOT)
async def abort_reboot(call: Call) -> RebootView:
    """Reboot no further host, or dismiss a reboot that has failed."""

    def build(state: ClusterState) -> Transaction:
        stored = state.reboot
        if stored and stored.value.is_active:
            return build_reboot_write(state, abort(stored.value), "reboot aborted")
        if stored and stored.value.problem:
            return stored.build_delete("failed reboot dismissed")
        return Transaction((), ())

    await call.commit(build)
    return _build_view(call)


def _build_view(call: Call) -> RebootView:
    snapshot = call.agent.take_snapshot()
    if snapshot.state.reboot is None:
        return RebootView()
    reboot = snapshot.state.reboot.value
    rebooted = [snapshot.node_name(node) for node in reboot.rebooted]
    remaining = [snapshot.node_name(node) for node in reboot.nodes if node not in reboot.rebooted]
    return RebootView.from_sources(reboot, rebooted=rebooted, remaining=remaining)
