"""Judge what the nodes have measured for a `TrafficWatch`, and take the watch to its next step.

`quiescence` says when the answers are needed, and `witnesses` asks for them. A missing answer counts as traffic.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.features.deployments.undo import quiescence
from swarmlet.model.deployments import Deployment, TrafficWatch, WatchStep
from swarmlet.model.ids import NodeId, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_name_list
from swarmlet.model.traffic import TrafficReport
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, node_name

NODES_MAX = 32
"""A new task on any further node ends the watch."""
_NEXT_STEPS = {
    WatchStep.STARTING: WatchStep.RUNNING,
    WatchStep.CHECKING: WatchStep.CHECKED,
    WatchStep.CONFIRMING: WatchStep.CONFIRMED,
}


class Examination(Struct, frozen=True):
    """What a running database server has said about itself."""

    error: str = ""
    """Why it could not be examined, as when it is no database server at all."""
    volatile: list[str] = field(default_factory=list)
    """The data that it holds and that a start from a snapshot would lack, such as `the unlogged table shop.carts`."""
    writers: list[str] = field(default_factory=list)
    """The things in its container that may write without a client, such as `the program cron`."""


class Inquiry(NamedTuple):
    """The questions that a step of a watch waits for."""

    nodes: tuple[NodeId, ...]
    servers: list[Task]
    """The tasks to examine."""


class Answers(NamedTuple):
    """The replies to an `Inquiry`. A node that has not replied is missing."""

    reports: Mapping[NodeId, TrafficReport]
    examinations: Mapping[TaskId, Examination]


def find_inquiry(inputs: ReconcileInput, deployment: Deployment) -> Inquiry | None:
    """Return what the leader must ask for a stack's current deployment, or None if it waits for no answer."""
    watch = deployment.watch
    if watch is None or watch.step not in _NEXT_STEPS:
        return None
    servers = quiescence.list_running_servers(inputs, deployment)
    if watch.step is not WatchStep.STARTING:
        return Inquiry(watch.nodes, servers)

    # New tasks may be placed anywhere, but are most likely to be where the stack is now.
    state = inputs.state
    own_nodes = {volume.node for volume in state.volumes_of_stack(deployment.stack)}
    own_nodes.update(
        task.value.node for task in state.tasks.values() if stack_of(task.value.service) == deployment.stack
    )
    available_nodes = [node for node in sorted(state.nodes) if is_available(inputs, node)]
    available_nodes.sort(key=lambda node: node not in own_nodes)
    return Inquiry(tuple(available_nodes[:NODES_MAX]), servers)


def build_answer(
    inputs: ReconcileInput, stored: Versioned[Deployment], inquiry: Inquiry, answers: Answers
) -> Transaction:
    """Return the transaction that records the outcome of the step that an inquiry was made for."""
    deployment = stored.value
    assert deployment.watch is not None
    step = deployment.watch.step
    nodes = inquiry.nodes
    if step is WatchStep.STARTING:
        nodes = tuple(node for node in nodes if node in answers.reports)

    findings = [*_judge_reports(inputs, deployment, nodes, answers.reports), *_judge_servers(inquiry, answers)]
    if findings:
        return quiescence.build_watch_end(stored, findings[0], inputs.now)
    watch = TrafficWatch(step=_NEXT_STEPS[step], since=inputs.now, nodes=nodes)
    return stored.build_update(f"deployment {deployment.number} of {deployment.stack}: {watch.step}", watch=watch)


def _judge_reports(
    inputs: ReconcileInput, deployment: Deployment, nodes: tuple[NodeId, ...], reports: Mapping[NodeId, TrafficReport]
) -> Iterator[str]:
    """Yield each sign that the stack has been in contact with anything outside it."""
    state = inputs.state
    own_addresses = {state.service_ip_of(service.id) for service in list_services(state, deployment.stack)}
    for present_report in reports.values():
        own_addresses.update(present_report.own_addresses)

    for node in nodes:
        report = reports.get(node)
        if report is None:
            yield f"{node_name(state, node)} has not said what traffic it has seen"
        elif report.gap:
            yield f"the traffic on {node_name(state, node)} is not known, as {report.gap}"
        elif report.has_had_session:
            yield "someone has used exec, cp or a port forward meanwhile"
    for report in reports.values():
        for service, peers in sorted(report.peers.items()):
            if foreign_peers := [peer for peer in peers if peer not in own_addresses]:
                yield f"{service} has exchanged data with {format_name_list(foreign_peers)}, outside the stack"


def _judge_servers(inquiry: Inquiry, answers: Answers) -> Iterator[str]:
    """Yield each sign that a task which has kept running is more than a durable store for its clients' writes."""
    for task in inquiry.servers:
        examination = answers.examinations.get(task.id, Examination(error="its node has not answered"))
        if examination.error:
            yield f"{task.service} has kept running, and could not be examined ({examination.error})"
        if examination.volatile:
            yield f"{task.service} would lose {format_name_list(examination.volatile)}"
        if examination.writers:
            yield f"{task.service} may have written by itself, through {format_name_list(examination.writers)}"
