"""Give the dry run of every route its plan, which is a simulation of the route's transaction."""

from typing import TYPE_CHECKING

from aiohttp import web

from swarmlet._util.loading import load_module
from swarmlet.api.call import PLANNER, Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema.stacks import PlanView
from swarmlet.model.transaction import Transaction

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack

routes = Routes()


async def _plan(call: Call, transaction: Transaction, parsed: "ParsedStack | None", reveals: bool) -> PlanView:
    await load_module("swarmlet.features.deployments.plan.dry_run")
    from swarmlet.features.deployments.plan.dry_run import plan_change
    from swarmlet.features.deployments.plan.volume_changes import refresh_sizes

    vault = call.agent.vault
    _, plan = await call.compute_in_thread(lambda view: plan_change(view, vault, transaction, parsed, reveals))
    await refresh_sizes(call.agent, plan.volumes)
    return plan


@routes.setup
def _set_planner(app: web.Application) -> None:
    app[PLANNER] = _plan
