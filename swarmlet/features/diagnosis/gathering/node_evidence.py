"""Queries nodes for evidence about their tasks: one concurrent call per node, under one deadline.

A node that does not respond in time is listed in `missing`, and its tasks are judged by their gossiped status. Voters
also report their clocks; the median is taken as the correct time. Any node may have received a service's requests, so
all are queried if a service has an ingress route or a published port.
"""

import asyncio
import time
from collections.abc import Container, Mapping
from statistics import median_low

from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, DiagnosisScope, HostFacts, ServiceFacts, TaskFacts
from swarmlet.features.diagnosis.core.requests import find_first_ready_time, sum_outcomes, sum_ports
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.diagnosis.endpoints import TIMEOUT_S
from swarmlet.features.diagnosis.gathering.local_facts import (
    collect_local_facts,
    examination_priority,
    is_member,
    service_facts,
)
from swarmlet.model.access import Permission, Principal
from swarmlet.model.evidence import (
    ITEMS_MAX,
    RECENT_WORK_S,
    EvidenceQuery,
    NodeEvidence,
    PortOutcomes,
    TaskEvidence,
    TaskSnapshot,
    strip_terminal_escapes,
)
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.observed import Liveness

COLLECTION_SHARE = 0.75
"""The share of the timeout after which a node responds with partial results."""
EXAMINED_OF_A_SERVICE_MAX = 6
EXAMINED_MAX = 120
INGRESS_NODES_MAX = 100
ERROR_CHARS_MAX = 200


class _NodeResponse(Struct, frozen=True):
    """The evidence that one node returned, with the offset of its clock."""

    evidence: NodeEvidence
    clock_ahead_s: float
    """A lower bound on how far the node's clock is ahead of ours."""


async def gather_diagnosis_facts(
    agent: AgentContext,
    snapshot: ClusterSnapshot,
    scope: DiagnosisScope,
    principal: Principal,
    timeout_s: float = TIMEOUT_S,
) -> DiagnosisFacts:
    """Collect the facts for a diagnosis from local state and the nodes, limited to what `principal` may see."""
    snapshot = replace(snapshot, state=snapshot.state.copy())  # the live state keeps changing
    facts = await run_in_diagnostic_thread(collect_local_facts, snapshot, agent.vault, scope, principal)
    tasks_by_node, missing = _plan_queries(snapshot, facts)

    # A request to an ingress route or a published port may arrive at any node, so then query all live nodes.
    is_routed = any(service.has_routes or service.published_ports for service in facts.services.values())
    alive = []
    if is_routed:
        alive = [node for node in snapshot.state.nodes if snapshot.observed.liveness(node) is Liveness.ALIVE]
    # Add these nodes without any tasks to examine. The nodes that are planned already keep their tasks.
    tasks_by_node = {node: [] for node in alive[:INGRESS_NODES_MAX]} | tasks_by_node
    if skipped := len(set(alive) - tasks_by_node.keys()):
        missing.append(f"the requests through {skipped} nodes were not examined")

    # Query the nodes concurrently. For a node that fails, `_query_node` returns the reason as a string.
    # The requests to a service's earlier tasks say nothing about those that run now.
    ages_s = {}
    for id_, service in facts.services.items():
        ages_s[id_] = min(facts.at - find_first_ready_time(facts, service), RECENT_WORK_S)
    query = EvidenceQuery(requests_of=ages_s, timeout_s=COLLECTION_SHARE * timeout_s)
    queries = []
    for node, tasks in tasks_by_node.items():
        node_query = query.model_copy(update={"tasks": tuple(tasks)})
        queries.append(_query_node(agent, snapshot, node, node_query, timeout_s))

    responses = {}
    for node, response in zip(tasks_by_node, await asyncio.gather(*queries), strict=True):
        if isinstance(response, str):
            missing.append(f"{snapshot.node_name(node)} {response}")
            continue
        responses[node] = response
        if response.evidence.ports is None:
            missing.append(f"{snapshot.node_name(node)}: connections: the data plane did not respond")
        if response.evidence.omitted:
            missing.append(f"{snapshot.node_name(node)} omitted {response.evidence.omitted} tasks: specify a service")
    return await run_in_diagnostic_thread(_merge_evidence, snapshot, agent.vault, facts, responses, missing, principal)


def _plan_queries(snapshot: ClusterSnapshot, facts: DiagnosisFacts) -> tuple[dict[NodeId, list[TaskId]], list[str]]:
    """Return the tasks to query on each node, and notes about omitted tasks."""
    # Raft voters are queried even if they run no examined task, because their median clock is the reference time.
    named_nodes = [node for node in snapshot.state.nodes if snapshot.node_name(node) in facts.scope.hosts]
    tasks_by_node: dict[NodeId, list[TaskId]] = {}
    for node in (*snapshot.voters, *named_nodes):
        if snapshot.observed.liveness(node) is Liveness.ALIVE:
            tasks_by_node[node] = []

    # The number of examined tasks is limited, so take the first task of every service before any second task.
    candidates = []
    for service in facts.services.values():
        for rank_in_service, task in enumerate(service.tasks[:EXAMINED_OF_A_SERVICE_MAX]):
            candidates.append((rank_in_service, examination_priority(task), TaskId(task.id)))
    examined = set()
    for _, _, task_id in sorted(candidates)[:EXAMINED_MAX]:
        node = snapshot.state.tasks[task_id].value.node
        if is_member(snapshot, node):  # a removed node has taken its records with it
            tasks_by_node.setdefault(node, []).append(task_id)
        examined.add(task_id)

    # Tell the user if a task was left out. This applies only if the scope is whole services, not named tasks.
    if facts.scope.tasks is None:
        for service_id in facts.scope.services:
            if not _is_sampled(facts.services[service_id], examined):
                note = f"{len(examined)} tasks were examined, the others judged by their status: specify a task"
                return tasks_by_node, [note]
    return tasks_by_node, []


def _is_sampled(service: ServiceFacts, examined: Container[str]) -> bool:
    """Return whether the examined tasks stand for a service. A ready one stands for its revision's ready ones."""
    desired_tasks = [task for task in service.tasks if task.is_desired]
    ready_revisions = {task.revision for task in desired_tasks if task.is_ready and task.id in examined}
    for task in desired_tasks:
        has_stand_in = task.is_ready and task.revision in ready_revisions
        if task.id not in examined and not has_stand_in:
            return False
    return True


async def _query_node(
    agent: AgentContext, snapshot: ClusterSnapshot, node: NodeId, query: EvidenceQuery, timeout_s: float
) -> _NodeResponse | str:
    """Query one node for evidence. On failure, return the reason instead."""
    if snapshot.observed.liveness(node) not in (Liveness.ALIVE, Liveness.SUSPECT):
        return "is down: its records can't be read"
    # Host clock: this measures how far the other node's clock is from it.
    sent_at = time.time()
    try:
        async with asyncio.timeout(timeout_s):
            evidence = await agent.get(CrashReportService).query_node(node, query)
    except TimeoutError:
        return f"did not respond within {timeout_s:g} s"
    except SwarmletError as error:
        return f"did not respond: {' '.join(strip_terminal_escapes(str(error)[:ERROR_CHARS_MAX]).split())}"
    # The node read its clock at some moment during the call. Only the distance by which its timestamp lies outside
    # that interval is certain to be clock skew.
    # Host clock: this measures how far the other node's clock is from it.
    nearest_time_during_call = min(max(evidence.at, sent_at), time.time())
    return _NodeResponse(evidence, clock_ahead_s=evidence.at - nearest_time_during_call)


def _merge_evidence(
    snapshot: ClusterSnapshot,
    vault: Vault,
    facts: DiagnosisFacts,
    responses: Mapping[NodeId, _NodeResponse],
    missing: list[str],
    principal: Principal,
) -> DiagnosisFacts:
    """Return the locally collected `facts` with the nodes' responses added: clocks, traffic, snapshots and crashes."""
    # The median of the voters' clocks is taken as the correct time. With fewer than three, this node's clock is.
    voter_clock_offsets_s = [response.clock_ahead_s for node, response in responses.items() if node in snapshot.voters]
    reference_offset_s = median_low(voter_clock_offsets_s) if len(voter_clock_offsets_s) >= 3 else 0.0

    # Add each node's measurements, and index its evidence by task.
    hosts = dict(facts.hosts)
    evidence_by_node_and_task = dict[tuple[str, str], TaskEvidence]()
    for node, response in responses.items():
        name = snapshot.node_name(node)
        evidence = response.evidence
        evidence_by_node_and_task |= {(name, task_evidence.task): task_evidence for task_evidence in evidence.tasks}
        if name in hosts:
            measured = {
                "clock_ahead_s": response.clock_ahead_s - reference_offset_s,
                "pressure": evidence.pressure,
                "disk": evidence.disk,
            }
            hosts[name] = hosts[name].model_copy(update=measured)

    services = {}
    for service_id, service in facts.services.items():
        tasks = tuple(
            _attach_evidence(task, evidence_by_node_and_task.get((task.node, task.id)), principal)
            for task in service.tasks
        )
        services[service_id] = _attach_traffic(service, responses).model_copy(update={"tasks": tasks})

    # From each task's current run and last crash, collect the services that it looked up in DNS. For a running
    # container, also collect the data that its node could not read.
    called_ids = set()
    gaps = set()
    for (node_name, _), task_evidence in evidence_by_node_and_task.items():
        live_snapshot = task_evidence.now
        for run in (live_snapshot, *task_evidence.crashes[:1]):
            if run:
                called_ids.update(_list_looked_up_services(run))
            if run and run.started_at and not run.end:  # the container is running
                gaps.update([f"{node_name}: {' '.join(gap.split())}" for gap in run.missing])

    # Add the called services that the facts lack, which happens if they share no network with their caller.
    for called_id in called_ids:
        if called_id not in services and called_id in snapshot.state.services and principal.can_read(called_id):
            called_service = snapshot.state.services[called_id].value
            services[called_id] = service_facts(snapshot, vault, called_service, facts.scope)

    # The user may be limited to one stack, so hide the health of the nodes that are not in scope and run no task of
    # these services.
    shown_hosts = set(facts.scope.hosts)
    for service in services.values():
        shown_hosts.update(task.node for task in service.tasks)
    for name in hosts.keys() - shown_hosts:
        hosts[name] = HostFacts(**hosts[name].model_dump(include={"name", "address", "is_alive", "changed_at"}))

    update = {
        "at": facts.at + reference_offset_s,
        "services": services,
        "hosts": hosts,
        "missing": (*facts.missing, *sorted(missing), *sorted(gaps)[:ITEMS_MAX]),
    }
    return facts.model_copy(update=update)


def _attach_traffic(service: ServiceFacts, responses: Mapping[NodeId, _NodeResponse]) -> ServiceFacts:
    """Return the service with the sum of the requests and connections that the nodes counted."""
    requests = []
    ports: list[PortOutcomes] = []
    for response in responses.values():
        evidence = response.evidence
        if service.id in evidence.requests:
            requests.append(evidence.requests[service.id])
        if evidence.ports:
            ports += evidence.ports.get(service.id, ())
    return service.model_copy(update={"requests": sum_outcomes(requests), "ports": sum_ports(ports)})


def _list_looked_up_services(run: TaskSnapshot) -> list[ServiceId]:
    """Return a possible service id for each DNS lookup of a run: the name SERVICE.STACK has the id STACK.SERVICE."""
    service_ids = []
    for lookup in run.lookups:
        labels = lookup.name.split(".")
        if len(labels) > 1:
            service_ids.append(ServiceId(f"{labels[1]}.{labels[0]}"))
    return service_ids


def _attach_evidence(task: TaskFacts, evidence: TaskEvidence | None, principal: Principal) -> TaskFacts:
    """Return a task's facts with its live snapshot and crash records, reduced to what `principal` may see."""
    if evidence is None:
        return task
    may_inspect = principal.has_permission(Permission.INSPECT, evidence.service.partition(".")[0])

    def hide_private_fields(run: TaskSnapshot) -> TaskSnapshot:
        """Remove the command and, without the inspect permission, the probe output. Both may contain passwords."""
        probes = (probe if may_inspect else probe.model_copy(update={"output": ""}) for probe in run.probes)
        return run.model_copy(update={"command": (), "probes": tuple(probes)})

    live_snapshot = evidence.now and hide_private_fields(evidence.now)
    return task.model_copy(update={"now": live_snapshot, "crashes": tuple(map(hide_private_fields, evidence.crashes))})
