"""Routes that diagnose why an application fails. The diagnosis rules are imported on first use."""

import asyncio
from itertools import chain
from typing import TYPE_CHECKING

import swarmlet
from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.errors import quote_for_message
from swarmlet.features.diagnosis import endpoints
from swarmlet.features.diagnosis.endpoints import TargetQuery
from swarmlet.features.diagnosis.schema.diagnose import DiagnosisBundle, DiagnosisView, FailureCauseView
from swarmlet.features.logs.component import LogsComponent
from swarmlet.model.access import Permission, Principal
from swarmlet.model.ids import ServiceId, TaskId, stack_of
from swarmlet.model.objects import Task

if TYPE_CHECKING:
    from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, DiagnosisScope

DIAGNOSES_MAX = 4
"""The limit on concurrent diagnoses. Each diagnosis makes nodes read logs, and holds the logs in memory."""
routes = Routes()


def _create_limit(_agent: AgentContext) -> asyncio.Semaphore:
    return asyncio.Semaphore(DIAGNOSES_MAX)


@routes.handle(endpoints.DIAGNOSE, by_voter=True)
async def diagnose(call: Call[None, TargetQuery]) -> DiagnosisView:
    """Diagnose `target`: a stack, STACK.SERVICE, task or node. The default is everything the caller may read."""
    _, diagnosis = await _run_diagnosis(call)
    return DiagnosisView.from_sources(diagnosis)


@routes.handle(endpoints.GET_DIAGNOSIS_BUNDLE, by_voter=True)
async def diagnose_with_facts(call: Call[None, TargetQuery]) -> DiagnosisBundle:
    """Diagnose `target` and include all underlying facts, such as the tasks' last log lines."""
    facts, diagnosis = await _run_diagnosis(call)
    plain = await run_in_diagnostic_thread(facts.model_dump, mode="json", exclude_defaults=True)
    return DiagnosisBundle.from_sources(diagnosis, version=swarmlet.__version__, facts=plain)


async def _run_diagnosis(call: Call[None, TargetQuery]) -> "tuple[DiagnosisFacts, DiagnosisView]":
    """Gather the facts about the request's target, and return them with the resulting diagnosis."""
    from swarmlet.features.diagnosis.core.findings import find_root_causes
    from swarmlet.features.diagnosis.gathering.archived_lines import add_archived_lines
    from swarmlet.features.diagnosis.gathering.node_evidence import gather_diagnosis_facts

    concurrency_limit = call.agent.get_or_create(_create_limit)
    async with concurrency_limit:
        snapshot = await call.read_snapshot()
        principal = call.principal
        timeout_s = call.query.timeout
        scope = _scope(snapshot, principal, call.query.target)
        facts = await gather_diagnosis_facts(call.agent, snapshot, scope, principal, timeout_s)
        # A preliminary diagnosis chooses the services whose archived logs are fetched for the final diagnosis.
        preliminary_findings = await run_in_diagnostic_thread(find_root_causes, facts)
        subjects = [finding.subject for finding in preliminary_findings]
        facts = await add_archived_lines(call.agent.get(LogsComponent), snapshot.state, facts, subjects, timeout_s)
        return facts, await run_in_diagnostic_thread(_build_view, facts)


def _build_view(facts: "DiagnosisFacts") -> DiagnosisView:
    """Diagnose the facts, and return the findings together with observations and remarks."""
    from swarmlet.features.diagnosis.core import remarks
    from swarmlet.features.diagnosis.core.findings import find_root_causes

    findings = [FailureCauseView.from_sources(finding) for finding in find_root_causes(facts)]
    observed = [] if findings else remarks.describe_notable_output(facts)
    observed += remarks.describe_observations(facts)

    # Drop each remark that ends with any line of a finding's evidence, because it would repeat that line.
    evidence = tuple(chain.from_iterable(finding.evidence for finding in findings))
    notes = [remark for remark in remarks.find_performance_remarks(facts) if not remark.endswith(evidence)]
    summary = findings[0].verdict if findings else remarks.summarize_without_finding(facts)
    return DiagnosisView(
        summary=summary, findings=findings, observations=observed, remarks=notes, missing=list(facts.missing)
    )


def _scope(snapshot: ClusterSnapshot, principal: Principal, target: str) -> "DiagnosisScope":
    """Resolve a target to a scope; a stack wins over a node of the same name. Raises if unknown or forbidden."""
    from swarmlet.features.diagnosis.core.facts import DiagnosisScope

    state = snapshot.state
    # A caller who is limited to some stacks may not diagnose nodes.
    may_read_whole_cluster = principal.has_permission(Permission.READ)
    name_by_node = {node: snapshot.node_name(node) for node in state.nodes} if may_read_whole_cluster else {}
    # The clone of a rehearsal or a backup test is diagnosed only by name. Its failure is a result, and not a problem.
    if not target:
        node_names = sorted(set(name_by_node.values()))
        lasting_services = [id_ for id_ in state.services if not state.is_temporary_clone(stack_of(id_))]
        return DiagnosisScope(services=tuple(lasting_services), hosts=tuple(node_names))

    # A task's id does not name its stack, so a task that the caller may not read is treated like an unknown name.
    task = state.tasks.get(TaskId(target))
    if task is not None and principal.can_read(task.value.service):
        return DiagnosisScope(services=(task.value.service,), tasks=(target,))

    # The permission is checked before the lookups, so that the error does not reveal what exists.
    stack = target.partition(".")[0]
    check_permission(principal, Permission.READ, stack)
    if target in state.stacks:
        stack_services = [id_ for id_ in state.services if id_.startswith(f"{target}.")]
        return DiagnosisScope(services=tuple(stack_services))

    matching_nodes = [node for node, name in name_by_node.items() if target in (node, name)]
    if matching_nodes:
        tasks: list[Task] = []
        for node in matching_nodes:
            tasks += state.tasks_on(node)
        tasks = [node_task for node_task in tasks if not state.is_temporary_clone(stack_of(node_task.service))]
        services = tuple(sorted({node_task.service for node_task in tasks}))
        return DiagnosisScope(
            services=services,
            tasks=tuple(node_task.id for node_task in tasks),
            hosts=(name_by_node[matching_nodes[0]],),
        )
    if target in state.services:
        return DiagnosisScope(services=(target,))

    # The only remaining form is STACK.SERVICE.REPLICA.
    service, _, slot = target.rpartition(".")
    service_tasks = state.tasks_of(ServiceId(service))
    replica_task_ids = tuple(stored.value.id for stored in service_tasks if str(stored.value.slot) == slot)
    if replica_task_ids:
        return DiagnosisScope(services=(service,), tasks=replica_task_ids)
    raise NotFound(f"no stack, service, task or node is named {quote_for_message(target)}: see 'swarmlet service ls'")
