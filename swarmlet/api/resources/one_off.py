"""Routes for one-off commands. The client names each command, so that every request can safely be repeated."""

import time

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.problems import NotFound
from swarmlet.api.requests import PEER, ApiRoutes, body, is_dry_run, write
from swarmlet.api.resources.tasks import task_view
from swarmlet.api.rights import Right, Scope, check_right, needs, principal_of
from swarmlet.api.schema.one_off import OneOffRequest, OneOffView
from swarmlet.errors import shown
from swarmlet.model.ids import ServiceId
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.jobs import one_off
from swarmlet.workloads.secrets.templates import key_to_write_with, sealed_fields

PATH = "/v1/services/{service}/one-offs/{name}"
routes = ApiRoutes()


@routes.put(PATH, body=OneOffRequest)
@needs(Right.EXEC, Scope.STACK)
async def start_one_off(request: web.Request) -> web.Response:
    """Run a command once in a new task of the service. Needs the right `deploy` as well as `exec`."""
    service, name = _named(request)
    check_right(principal_of(request), Right.DEPLOY, service.partition(".")[0])
    peer, wanted = request.app[PEER], await body(request, OneOffRequest)
    key = None if is_dry_run(request) else await key_to_write_with(peer.consensus, peer.vault)

    def make(state: ClusterState) -> Transaction:
        # Commands often contain passwords, so they are encrypted in the log like the service's own.
        holder = TaskTemplate(image="-", command=wanted.command)
        holder = holder.model_copy(update=sealed_fields(state, peer.vault, key, service, holder) if key else {})
        command = holder.command or ()
        return one_off.start(state, service, name, command, wanted.timeout_s, time.time(), holder.sealed_command)

    return await write(request, make)


@routes.shows(PATH)
@needs(Right.READ, Scope.STACK)
def get_one_off(snapshot: Moment, request: web.Request) -> OneOffView:
    """Show a one-off command's state, task and exit code."""
    service, name = _named(request)
    stored = snapshot.state.one_off_runs.get(one_off.one_off_id(service, name))
    if stored is None:
        raise NotFound(f"{shown(service)} has no one-off command {shown(name)}: it or its service has been removed")
    run = stored.value
    tasks = (
        task_view(snapshot, task.value) for task in snapshot.state.all_tasks_of(service) if task.value.run == run.id
    )
    return OneOffView.of(run, ended_at=run.ended_at or None, task=next(tasks, None))


@routes.delete(PATH)
@needs(Right.EXEC, Scope.STACK)
async def remove_one_off(request: web.Request) -> web.Response:
    """Stop a one-off command if it still runs, and delete its task and output."""
    return await write(request, lambda state: one_off.remove(state, *_named(request)))


def _named(request: web.Request) -> tuple[ServiceId, str]:
    return ServiceId(request.match_info["service"]), request.match_info["name"]
