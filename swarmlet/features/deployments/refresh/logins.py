"""The RPCs by which the leader gives the databases of a refresh's clone the logins of the refreshed stack."""

from msgspec import Struct

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.databases.interface import Absent
from swarmlet.features.databases.logins import LoginsRefused, LoginTransfer, build_transfer, parse_logins
from swarmlet.features.databases.scripts import build_argv
from swarmlet.features.databases.table import ENGINES
from swarmlet.model.databases import DatabaseKind, identify_server
from swarmlet.model.ids import ServiceId, StackName, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.state import ClusterState
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import ExecResult, Runtime
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.memory.passwords import list_logins

LIST_TIMEOUT_S = 30.0
REPLACE_TIMEOUT_S = 6 * 3600.0
"""PostgreSQL rewrites all its tables."""


class _Request(Struct, frozen=True):
    task: TaskId
    kind: DatabaseKind
    wanted: str = ""
    """The other server's listing."""


class _Reply(Struct, frozen=True):
    listing: str = ""
    error: str = ""


LIST_LOGINS = Rpc("deployments.list_logins", _Request, _Reply, TrustLevel.VOTER, timeout_s=2 * LIST_TIMEOUT_S)
REPLACE_LOGINS = Rpc("deployments.replace_logins", _Request, _Reply, TrustLevel.VOTER, timeout_s=REPLACE_TIMEOUT_S)


def index_servers(state: ClusterState, vault: Vault, stack: StackName) -> dict[ServiceId, DatabaseKind]:
    """Return a stack's database servers, whether their images or only their variables show them."""
    kinds_by_name = {login.service: login.role.kind for login in list_logins(state, vault, stack)}
    servers = {}
    for service in list_services(state, stack):
        template = decrypt_spec(state, vault, service.id, service.spec).template
        if kind := identify_server(template) or kinds_by_name.get(service.spec.name):
            servers[service.id] = kind
    return servers


def require_ready_task(snapshot: ClusterSnapshot, service: ServiceId) -> Task:
    """Return a task of a server that can be asked. Raises `LoginsRefused`."""
    for stored in snapshot.state.tasks_of(service):
        if snapshot.is_ready(stored.value):
            return stored.value
    raise LoginsRefused("it is not running. Start it, and try again")


async def transfer_logins(network: PeerNetwork, kind: DatabaseKind, own: Task, copy: Task) -> None:
    """Give the server in `copy` the passwords of that in `own`. Raises `SwarmletError`."""
    reply = await network.call(own.node, LIST_LOGINS, _Request(own.id, kind))
    if not reply.error:
        reply = await network.call(copy.node, REPLACE_LOGINS, _Request(copy.id, kind, reply.listing))
    if reply.error:
        raise LoginsRefused(reply.error)


class LoginServer:
    """This node's side of the RPCs."""

    def __init__(self, network: PeerNetwork, tasks: LocalTaskTable, runtime: Runtime) -> None:
        self._tasks = tasks
        self._runtime = runtime
        network.serve(LIST_LOGINS, self._on_list)
        network.serve(REPLACE_LOGINS, self._on_replace)

    async def _on_list(self, _sender: str, request: _Request) -> _Reply:
        try:
            result = await self._run(request, _get_transfer(request).list_script, LIST_TIMEOUT_S)
            parse_logins(result.output)
        except SwarmletError as error:
            return _Reply(error=str(error))
        return _Reply(listing=result.output)

    async def _on_replace(self, _sender: str, request: _Request) -> _Reply:
        try:
            transfer = _get_transfer(request)
            present = await self._run(request, transfer.list_script, LIST_TIMEOUT_S)
            script = build_transfer(transfer, parse_logins(request.wanted), parse_logins(present.output))
            result = await self._run(request, script, REPLACE_TIMEOUT_S)
        except SwarmletError as error:
            return _Reply(error=str(error))
        # The output may quote the source's data, and the refreshed stack's readers see the error.
        return _Reply(error=f"the change has ended with exit status {result.exit_code}" if result.exit_code else "")

    async def _run(self, request: _Request, script: str, timeout_s: float) -> ExecResult:
        runner = self._tasks.runners.get(request.task)
        task = runner.task_state.task if runner else None
        container = runner.task_state.container if runner else None
        if runner is None or task is None or container is None:
            raise LoginsRefused("it has stopped")
        argv = build_argv(script, await runner.hooks.provide_template(task))
        return await self._runtime.execute(container, argv, timeout_s)


def _get_transfer(request: _Request) -> LoginTransfer:
    transfer = ENGINES[request.kind].logins
    if isinstance(transfer, Absent):
        raise LoginsRefused(transfer.reason)
    return transfer
