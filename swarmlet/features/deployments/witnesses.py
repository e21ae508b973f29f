"""The RPCs by which the leader has nodes record a stack's traffic, and examine its database servers."""

import asyncio
from contextlib import suppress

from msgspec import Struct

from swarmlet._util.channel import run_all
from swarmlet._util.waiting import wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.databases import scripts as database_scripts
from swarmlet.features.deployments.undo.traffic import Answers, Examination, Inquiry
from swarmlet.model.deployments import Deployment, DeploymentStatus, WatchStep
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.traffic import TrafficReport
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.traffic import TrafficWatches

ANSWER_TIMEOUT_S = 15.0
FINDINGS_MAX = 20
FINDING_CHARS_MAX = 150


class _WatchRequest(Struct, frozen=True):
    stack: StackName
    name: str
    revision: int
    """A store revision in which the deployment has its watch."""
    begins: bool
    servers: list[ServiceId]


class _ExaminationRequest(Struct, frozen=True):
    task: TaskId


WATCH = Rpc("deployments.watch", _WatchRequest, TrafficReport, TrustLevel.VOTER, timeout_s=ANSWER_TIMEOUT_S)
EXAMINE = Rpc("deployments.examine", _ExaminationRequest, Examination, TrustLevel.VOTER, timeout_s=ANSWER_TIMEOUT_S)


async def ask_nodes(network: PeerNetwork, deployment: Deployment, revision: int, inquiry: Inquiry) -> Answers:
    """Put the questions of a deployment's watch to the nodes, all at once."""
    assert deployment.watch is not None
    begins = deployment.watch.step is WatchStep.STARTING
    servers = [task.service for task in inquiry.servers]
    request = _WatchRequest(deployment.stack, _name_watch(deployment), revision, begins, servers)
    reports = {}
    examinations = {}

    async def fetch_report(node: NodeId) -> None:
        with suppress(SwarmletError):  # the missing report counts against the restore
            reports[node] = await network.call(node, WATCH, request)

    async def fetch_examination(task: Task) -> None:
        examinations[task.id] = await examine_server(network, task)

    await run_all(*map(fetch_report, inquiry.nodes), *map(fetch_examination, inquiry.servers))
    return Answers(reports, examinations)


async def examine_server(network: PeerNetwork, task: Task) -> Examination:
    """Have a task's node examine the database server that runs in it."""
    try:
        return await network.call(task.node, EXAMINE, _ExaminationRequest(task.id))
    except SwarmletError:
        return Examination(error="its node has not answered")


class Witness:
    """This node's side of the RPCs."""

    def __init__(
        self,
        consensus: Consensus,
        network: PeerNetwork,
        watches: TrafficWatches,
        tasks: LocalTaskTable,
        runtime: Runtime,
    ) -> None:
        self._replica = consensus.replica
        self._watches = watches
        self._tasks = tasks
        self._runtime = runtime
        network.serve(WATCH, self._on_watch)
        network.serve(EXAMINE, self._on_examine)

    async def end_unneeded_watches(self) -> None:
        """End each watch once its deployment has no more use for it. Runs until cancelled."""
        while True:
            await wait_until(self._find_unneeded_watch, self._replica.changed)
            if stack := self._find_unneeded_watch():
                await self._watches.end(stack)

    def _find_unneeded_watch(self) -> StackName | None:
        watches = self._watches.list_names()
        return next((stack for stack, name in watches.items() if not self._is_needed(stack, name)), None)

    def _is_needed(self, stack: StackName, name: str) -> bool:
        stored = self._replica.state.current_deployment(stack)
        if stored is None or _name_watch(stored.value) != name or stored.value.watch is None:
            return False
        return stored.value.is_quiescent or stored.value.status is DeploymentStatus.SNAPSHOTTING

    async def _on_watch(self, _sender: NodeId, request: _WatchRequest) -> TrafficReport:
        if request.begins:
            # In an older state, the new watch would look unneeded.
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                await wait_until(lambda: self._replica.state.revision >= request.revision, self._replica.changed)
            # A request that comes late must not begin a record with a hole.
            stored = self._replica.state.current_deployment(request.stack)
            watch = stored.value.watch if stored and _name_watch(stored.value) == request.name else None
            if watch is not None and watch.step is WatchStep.STARTING:
                await self._watches.begin(request.stack, request.name, request.servers)
        return await self._watches.report(request.stack, request.name)

    async def _on_examine(self, _sender: NodeId, request: _ExaminationRequest) -> Examination:
        runner = self._tasks.runners.get(request.task)
        task = runner.task_state.task if runner else None
        container = runner.task_state.container if runner else None
        if runner is None or task is None or container is None:
            return Examination(error="it is not running")
        try:
            argv = database_scripts.build_argv(database_scripts.EXAMINE, await runner.hooks.provide_template(task))
            result = await self._runtime.execute(container, argv, ANSWER_TIMEOUT_S)
        except SwarmletError:
            return Examination(error="no shell could be run in it")
        return parse_examination(runner.hooks.redact(result.output, task))


def parse_examination(output: str) -> Examination:
    """Return the findings in the output of `database_scripts.EXAMINE`."""
    findings: dict[str, list[str]] = {"volatile": [], "writer": [], "error": [], "examined": []}
    for line in output.splitlines():
        kind, _, text = line.partition(" ")
        if kind in findings and len(findings[kind]) < FINDINGS_MAX:
            findings[kind].append(escape_unprintable(text[:FINDING_CHARS_MAX]))
    if not findings["examined"]:
        return Examination(error=next(iter(findings["error"]), "it has not answered"))
    return Examination(volatile=findings["volatile"], writers=sorted(set(findings["writer"])))


def _name_watch(deployment: Deployment) -> str:
    # Numbers start again when a stack is removed and redeployed.
    return f"{deployment.number} {deployment.created_at!r}"
