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
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, DiagnosisScope, HostFacts, TaskFacts
from swarmlet.features.diagnosis.core.requests import sum_outcomes, sum_ports
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.diagnosis.endpoints import TIMEOUT_S
from swarmlet.features.diagnosis.gathering.local_facts import collect_local_facts, examination_priority, service_facts
from swarmlet.model.access import Permission, Principal
from swarmlet.model.evidence import (
    ITEMS_MAX,
    EvidenceQuery,
    NodeEvidence,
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
    routed = any(service.has_routes or service.published_ports for service in facts.services.values())
    alive = [node for node in snapshot.state.nodes if routed and snapshot.observed.liveness(node) is Liveness.ALIVE]
    questions = {node: [] for node in alive[:INGRESS_NODES_MAX]} | questions
    if skipped := len(set(alive) - questions.keys()):
        missing.append(f"the requests through {skipped} nodes were not examined")
    query = EvidenceQuery(requests_of=tuple(facts.services), timeout_s=COLLECTION_SHARE * timeout_s)
    queries = (
        _query_node(agent, snapshot, node, query.model_copy(update={"tasks": tuple(tasks)}), timeout_s)
        for node, tasks in questions.items()
    )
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
    named = (node for node in snapshot.state.nodes if snapshot.node_name(node) in facts.scope.hosts)
    alive = (node for node in (*snapshot.voters, *named) if snapshot.observed.liveness(node) is Liveness.ALIVE)
    questions: dict[NodeId, list[TaskId]] = {node: [] for node in alive}
    candidates = sorted(
        (place, examination_priority(task), TaskId(task.id))
        for service in facts.services.values()
        for place, task in enumerate(service.tasks[:EXAMINED_OF_A_SERVICE_MAX])
    )
    for *_, id_ in candidates[:EXAMINED_MAX]:
        questions.setdefault(snapshot.state.tasks[id_].value.node, []).append(id_)
    examined = {id_ for *_, id_ in candidates[:EXAMINED_MAX]}
    tasks = (task for id_ in facts.scope.services for task in facts.services[id_].tasks)
    if facts.scope.tasks is None and any(task.is_desired and task.id not in examined for task in tasks):
        return questions, [f"{len(examined)} tasks were examined, the others judged by their status: specify a task"]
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
    hosts, by_task = dict(facts.hosts), dict[tuple[str, str], TaskEvidence]()
    for node, answer in answers.items():
        name, evidence = snapshot.node_name(node), answer.evidence
        by_task |= {(name, task_evidence.task): task_evidence for task_evidence in evidence.tasks}
        if name in hosts:
            measured = {
                "clock_ahead_s": answer.ahead_s - reference_s,
                "pressure": evidence.pressure,
                "disk": evidence.disk,
            }
            hosts[name] = hosts[name].model_copy(update=measured)
    counted = [answer.evidence.requests for answer in answers.values()]
    ports = [answer.evidence.ports or {} for answer in answers.values()]
    services = {
        id_: service.model_copy(
            update={
                "requests": sum_outcomes([requests[id_] for requests in counted if id_ in requests]),
                "ports": sum_ports([port for of_node in ports for port in of_node.get(id_, ())]),
                "tasks": tuple(
                    _attach_evidence(task, by_task.get((task.node, task.id)), principal) for task in service.tasks
                ),
            }
        )
        for id_, service in facts.services.items()
    }
    runs = [
        (node, run)
        for (node, _), task_evidence in by_task.items()
        for run in (task_evidence.now, *task_evidence.crashes[:1])
        if run
    ]
    names = (lookup.name.split(".") for _, run in runs for lookup in run.lookups)
    for id_ in {ServiceId(f"{labels[1]}.{labels[0]}") for labels in names if len(labels) > 1}:
        if (
            id_ not in services and id_ in snapshot.state.services and principal.can_read(id_)
        ):  # called, but shares no network
            services[id_] = service_facts(snapshot, vault, snapshot.state.services[id_].value, facts.scope)
    gaps = sorted(
        {
            f"{node}: {' '.join(gap.split())}"
            for node, run in runs
            if run.started_at and not run.end
            for gap in run.missing
        }
    )
    shown = {*facts.scope.hosts, *(task.node for service in services.values() for task in service.tasks)}
    for name in hosts.keys() - shown:  # a viewer of one stack may not see other nodes' health
        hosts[name] = HostFacts(**hosts[name].model_dump(include={"name", "address", "is_alive", "changed_at"}))
    update = {
        "at": facts.at + reference_s,
        "services": services,
        "hosts": hosts,
        "missing": (*facts.missing, *sorted(missing), *gaps[:ITEMS_MAX]),
    }
    return facts.model_copy(update=update)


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
