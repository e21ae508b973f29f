"""Routes for node pools. Only admins may change them: a pool spends money, and can run commands on the voters."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.machines.endpoints import LIST_NODE_POOLS, SET_NODE_POOL
from swarmlet.features.machines.schema.pools import MachineView, NodePoolRequest, NodePoolView, PoolDecisionView
from swarmlet.features.pools import changes, endpoints
from swarmlet.features.pools.endpoints import PoolRemovalQuery
from swarmlet.model.access import Permission
from swarmlet.model.machines import NodePool
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

routes = Routes()


@routes.view(LIST_NODE_POOLS)
def list_node_pools(snapshot: ClusterSnapshot, call: Call) -> list[NodePoolView]:
    """List the node pools with their machines."""
    pools = [stored.value for _, stored in sorted(snapshot.state.node_pools.items())]
    return [_build_view(snapshot, call, pool) for pool in pools]


@routes.view(endpoints.GET_NODE_POOL)
def get_node_pool(snapshot: ClusterSnapshot, call: Call) -> NodePoolView:
    """Return a node pool with its machines and the autoscaler's decisions."""
    stored = changes.find_pool(snapshot.state, call.path["pool"])
    return _build_view(snapshot, call, stored.value)


@routes.handle(SET_NODE_POOL)
async def set_node_pool(call: Call[NodePoolRequest]) -> WriteReply:
    """Create or replace a node pool, if its provider accepts the settings and credentials."""
    agent = call.agent
    request = call.body
    fields = request.model_dump(exclude={"credentials", "explain_only"})
    # `check_pool` fills in the offers. A pool's `is_dry_run` is a stored setting, unrelated to `call.is_dry_run`.
    pool = NodePool(name=call.path["pool"], offers=(), is_dry_run=request.explain_only, **fields)
    # The pool is checked with its provider before the commit, so the check needs an up-to-date state.
    await call.catch_up()
    inputs = agent.take_snapshot().reconcile_input
    pool, credentials = await changes.check_pool(inputs, agent.vault, pool, request.credentials)

    if call.is_dry_run:
        _, lines = await call.compute_in_thread(lambda snapshot: changes.preview_pool(snapshot.reconcile_input, pool))
        # This call raises, so a dry run never reaches the commit.
        call.end_dry_run("; ".join([f"save node pool {pool.name}", *lines]))
    return await call.commit(lambda state: changes.build_pool_update(state, agent.vault, pool, credentials))


@routes.handle(endpoints.REMOVE_NODE_POOL)
async def remove_node_pool(call: Call[None, PoolRemovalQuery]) -> WriteReply:
    """Drain and delete a pool's machines, and then remove it. With `keep_servers`, only forget it and its machines."""
    name = call.path["pool"]
    keeps_servers = call.query.keep_servers

    def build(state: ClusterState) -> Transaction:
        removal = changes.build_pool_removal(state, name, keeps_servers)
        call.declare_losses(changes.list_pool_losses(state, name, keeps_servers))
        return removal

    return await call.commit(build)


def _build_view(snapshot: ClusterSnapshot, call: Call, pool: NodePool) -> NodePoolView:
    machines = [stored.value for stored in changes.list_machines(snapshot.state, pool.name)]
    hourly_cost = sum(machine.offer.hourly_cost or 0.0 for machine in machines)
    decisions = [decision for decision in snapshot.pool_decisions if decision.pool == pool.name]
    is_admin = call.principal.has_permission(Permission.ADMINISTER)
    return NodePoolView.from_sources(
        pool,
        settings=pool.settings if is_admin else {},
        explain_only=pool.is_dry_run,
        hourly_cost=round(hourly_cost, 6),  # hides the rounding errors of the sum
        machines=[MachineView.from_sources(machine) for machine in machines],
        decisions=[PoolDecisionView.from_sources(decision) for decision in decisions],
    )
