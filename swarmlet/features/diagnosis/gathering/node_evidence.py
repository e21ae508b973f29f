"""Queries nodes for evidence about their tasks: one concurrent call per node, under one deadline.

A node that does not respond in time is listed in `missing`, and its tasks are judged by their gossiped status. Voters
also report their clocks; the median is taken as the correct time. Any node may have received a service's requests, so
all are queried if a service has an ingress route or a published port.
"""

import asyncio
import time
from collections.abc import Mapping
from statistics import median_low

from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, DiagnosisScope, HostFacts, ServiceFacts, TaskFacts
from swarmlet.features.diagnosis.core.requests import sum_outcomes, sum_ports
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.diagnosis.endpoints import TIMEOUT_S
from swarmlet.features.diagnosis.gathering.local_facts import collect_local_facts, examination_priority, service_facts
from swarmlet.model.access import Permission, Principal
from swarmlet.model.evidence import (
    ITEMS_MAX,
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
    evidence: NodeEvidence
    ahead_s: float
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
    questions, missing = _plan_queries(snapshot, facts)

    # Any node may have received a service's requests.
    is_routed = any(service.has_routes or service.published_ports for service in facts.services.values())
    alive = []
    if is_routed:
        alive = [node for node in snapshot.state.nodes if snapshot.observed.liveness(node) is Liveness.ALIVE]
    questions = {node: [] for node in alive[:INGRESS_NODES_MAX]} | questions
    if skipped := len(set(alive) - questions.keys()):
        missing.append(f"the requests through {skipped} nodes were not examined")

    query = EvidenceQuery(requests_of=tuple(facts.services), timeout_s=COLLECTION_SHARE * timeout_s)
    queries = []
    for node, tasks in questions.items():
        node_query = query.model_copy(update={"tasks": tuple(tasks)})
        queries.append(_query_node(agent, snapshot, node, node_query, timeout_s))

    answers = {}
    for node, answer in zip(questions, await asyncio.gather(*queries), strict=True):
        if isinstance(answer, str):
            missing.append(f"{snapshot.node_name(node)} {answer}")
            continue
        answers[node] = answer
        if answer.evidence.ports is None:
            missing.append(f"{snapshot.node_name(node)}: connections: the data plane did not respond")
        if answer.evidence.omitted:
            missing.append(f"{snapshot.node_name(node)} omitted {answer.evidence.omitted} tasks: specify a service")
    return await run_in_diagnostic_thread(_merge_evidence, snapshot, agent.vault, facts, answers, missing, principal)


def _plan_queries(snapshot: ClusterSnapshot, facts: DiagnosisFacts) -> tuple[dict[NodeId, list[TaskId]], list[str]]:
    """Return the tasks to query on each node, and notes about omitted tasks."""
    # Voters are queried even without tasks, for their clocks.
    named_nodes = [node for node in snapshot.state.nodes if snapshot.node_name(node) in facts.scope.hosts]
    questions: dict[NodeId, list[TaskId]] = {}
    for node in (*snapshot.voters, *named_nodes):
        if snapshot.observed.liveness(node) is Liveness.ALIVE:
            questions[node] = []

    # Every service gets its first task examined before any gets its second.
    candidates = []
    for service in facts.services.values():
        for place, task in enumerate(service.tasks[:EXAMINED_OF_A_SERVICE_MAX]):
            candidates.append((place, examination_priority(task), TaskId(task.id)))
    examined = set()
    for _, _, task_id in sorted(candidates)[:EXAMINED_MAX]:
        node = snapshot.state.tasks[task_id].value.node
        questions.setdefault(node, []).append(task_id)
        examined.add(task_id)

    if facts.scope.tasks is None:
        for service_id in facts.scope.services:
            if any(task.is_desired and task.id not in examined for task in facts.services[service_id].tasks):
                note = f"{len(examined)} tasks were examined, the others judged by their status: specify a task"
                return questions, [note]
    return questions, []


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
    # Host clock: this measures how far the other node's clock is from it.
    return _NodeResponse(evidence, evidence.at - min(max(evidence.at, sent_at), time.time()))


def _merge_evidence(
    snapshot: ClusterSnapshot,
    vault: Vault,
    facts: DiagnosisFacts,
    answers: Mapping[NodeId, _NodeResponse],
    missing: list[str],
    principal: Principal,
) -> DiagnosisFacts:
    clocks = [answer.ahead_s for node, answer in answers.items() if node in snapshot.voters]
    reference_s = median_low(clocks) if len(clocks) > 2 else 0.0
    hosts = dict(facts.hosts)
    by_task = dict[tuple[str, str], TaskEvidence]()
    for node, answer in answers.items():
        name = snapshot.node_name(node)
        evidence = answer.evidence
        by_task |= {(name, task_evidence.task): task_evidence for task_evidence in evidence.tasks}
        if name in hosts:
            measured = {
                "clock_ahead_s": answer.ahead_s - reference_s,
                "pressure": evidence.pressure,
                "disk": evidence.disk,
            }
            hosts[name] = hosts[name].model_copy(update=measured)

    services = {}
    for service_id, service in facts.services.items():
        tasks = tuple(_attach_evidence(task, by_task.get((task.node, task.id)), principal) for task in service.tasks)
        services[service_id] = _attach_traffic(service, answers).model_copy(update={"tasks": tasks})

    # Each task's current run and last crash show what it called, and what its node could not read.
    called_ids = set()
    gaps = set()
    for (node_name, _), task_evidence in by_task.items():
        for run in (task_evidence.now, *task_evidence.crashes[:1]):
            if run:
                called_ids.update(_list_looked_up_services(run))
            if run and run.started_at and not run.end:
                gaps.update([f"{node_name}: {' '.join(gap.split())}" for gap in run.missing])

    # A called service is not among the local facts if it shares no network.
    for called_id in called_ids:
        if called_id not in services and called_id in snapshot.state.services and principal.can_read(called_id):
            called_service = snapshot.state.services[called_id].value
            services[called_id] = service_facts(snapshot, vault, called_service, facts.scope)

    # A viewer of one stack may not see other nodes' health.
    shown_hosts = set(facts.scope.hosts)
    for service in services.values():
        shown_hosts.update(task.node for task in service.tasks)
    for name in hosts.keys() - shown_hosts:
        hosts[name] = HostFacts(**hosts[name].model_dump(include={"name", "address", "is_alive", "changed_at"}))

    update = {
        "at": facts.at + reference_s,
        "services": services,
        "hosts": hosts,
        "missing": (*facts.missing, *sorted(missing), *sorted(gaps)[:ITEMS_MAX]),
    }
    return facts.model_copy(update=update)


def _attach_traffic(service: ServiceFacts, answers: Mapping[NodeId, _NodeResponse]) -> ServiceFacts:
    """Return the service with the sum of the requests and connections that the nodes counted."""
    requests = []
    ports: list[PortOutcomes] = []
    for answer in answers.values():
        evidence = answer.evidence
        if service.id in evidence.requests:
            requests.append(evidence.requests[service.id])
        if evidence.ports:
            ports += evidence.ports.get(service.id, ())
    return service.model_copy(update={"requests": sum_outcomes(requests), "ports": sum_ports(ports)})


def _list_looked_up_services(run: TaskSnapshot) -> list[ServiceId]:
    """Return the id STACK.SERVICE for each name that the run looked up, read as SERVICE.STACK."""
    service_ids = []
    for lookup in run.lookups:
        labels = lookup.name.split(".")
        if len(labels) > 1:
            service_ids.append(ServiceId(f"{labels[1]}.{labels[0]}"))
    return service_ids


def _attach_evidence(task: TaskFacts, evidence: TaskEvidence | None, principal: Principal) -> TaskFacts:
    if evidence is None:
        return task
    may_inspect = principal.has_permission(Permission.INSPECT, evidence.service.partition(".")[0])

    def shown(run: TaskSnapshot) -> TaskSnapshot:
        """Remove the command and probe output, which may contain passwords."""
        probes = (probe if may_inspect else probe.model_copy(update={"output": ""}) for probe in run.probes)
        return run.model_copy(update={"command": (), "probes": tuple(probes)})

    now = evidence.now and shown(evidence.now)
    return task.model_copy(update={"now": now, "crashes": tuple(map(shown, evidence.crashes))})
