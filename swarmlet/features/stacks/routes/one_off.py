"""Routes for one-off commands. The client names each command, so that every request can safely be repeated."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.errors import quote_for_message
from swarmlet.features.stacks import endpoints
from swarmlet.features.stacks.overrides import build_overrides
from swarmlet.features.stacks.routes.tasks import task_view
from swarmlet.features.stacks.schema.one_off import OneOffRequest, OneOffView
from swarmlet.model.ids import ServiceId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.jobs import one_off
from swarmlet.workloads.controllers.stacks.stopping import build_dependency_start
from swarmlet.workloads.encryption.templates import ensure_state_key

routes = Routes()


@routes.handle(endpoints.START_ONE_OFF)
async def start_one_off(call: Call[OneOffRequest]) -> WriteReply:
    """Run a command once in a new task of the service. Needs the right `deploy` as well as `exec`."""
    service, name = _parse_path(call)
    agent = call.agent
    request = call.body
    encryption_key = None if call.is_dry_run else await ensure_state_key(agent.consensus, agent.vault)

    def build_transaction(state: ClusterState) -> Transaction:
        overrides = build_overrides(state, agent.vault, encryption_key, service, request)
        now = call.now()
        run = one_off.start_one_off_run(
            state, service, name, overrides, request.timeout_s, now, request.needs_dependencies
        )
        return run.merge(build_dependency_start(state, service, now)) if request.needs_dependencies else run

    return await call.commit(build_transaction)


@routes.view(endpoints.GET_ONE_OFF)
def get_one_off(snapshot: ClusterSnapshot, call: Call) -> OneOffView:
    """Show a one-off command's state, task and exit code."""
    service, name = _parse_path(call)
    stored = snapshot.state.one_off_runs.get(one_off.one_off_id(service, name))
    if stored is None:
        raise NotFound(
            f"{quote_for_message(service)} has no one-off command {quote_for_message(name)}: "
            "it or its service has been removed"
        )
    run = stored.value
    task = None
    for stored_task in snapshot.state.all_tasks_of(service):
        if stored_task.value.run == run.id:
            task = task_view(snapshot, stored_task.value)
            break
    return OneOffView.from_sources(run, ended_at=run.ended_at or None, task=task)


@routes.handle(endpoints.REMOVE_ONE_OFF)
async def remove_one_off(call: Call) -> WriteReply:
    """Stop a one-off command if it still runs, and delete its task and output."""
    return await call.commit(lambda state: one_off.remove_one_off_run(state, *_parse_path(call)))


def _parse_path(call: Call) -> tuple[ServiceId, str]:
    return ServiceId(call.path["service"]), call.path["name"]
