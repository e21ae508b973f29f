"""Why an application fails: the findings, and the facts behind them. The rules are loaded at the first question."""

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

import swarmlet
from swarmlet._util.side_threads import to_side_thread
from swarmlet.api.peer import Moment, Peer
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import Query, ReadQuery
from swarmlet.api.requests import PEER, ApiRoutes, answer, query, read
from swarmlet.api.rights import Right, Scope, check_right, needs, principal_of
from swarmlet.api.schema.diagnose import CauseView, DiagnosisBundle, DiagnosisView
from swarmlet.errors import shown
from swarmlet.model.access import AccessGrant, AccessRole, Principal
from swarmlet.model.ids import ServiceId, TaskId

if TYPE_CHECKING:
    from swarmlet.monitoring.diagnosis.facts import DiagnosisFacts, DiagnosisScope

DIAGNOSES = web.AppKey("diagnoses at a time", asyncio.Semaphore)
DIAGNOSES_MAX = 4
"""Each makes nodes read logs, and holds those in memory."""
routes = ApiRoutes()


class TargetQuery(Query):
    target: str = ""


@routes.get("/v1/diagnose", query=(ReadQuery, TargetQuery), returns=DiagnosisView)
@needs(Right.READ, Scope.FILTERED, by_voter=True)
async def diagnose(request: web.Request) -> web.Response:
    """`target`: a stack, STACK.SERVICE, a task or a node. Without it: all that the caller may read."""
    revision, _, found = await _diagnosed(request)
    return answer(DiagnosisView.of(found), revision)


@routes.get("/v1/diagnose/bundle", query=(ReadQuery, TargetQuery), returns=DiagnosisBundle)
@needs(Right.READ, Scope.FILTERED, by_voter=True)
async def diagnose_with_facts(request: web.Request) -> web.Response:
    """The diagnosis of `target` with all its facts, among them the tasks' last lines."""
    revision, facts, found = await _diagnosed(request)
    plain = await to_side_thread(facts.model_dump, mode="json", exclude_defaults=True)
    bundle = DiagnosisBundle.of(found, version=swarmlet.__version__, facts=plain)
    return answer(bundle, revision)


async def verdict_of(peer: Peer, service: ServiceId) -> str:
    """One line that quotes no log and examines no other stack; empty where nothing is wrong, or no cause is known."""
    from swarmlet.api.diagnosing.asking import gather_facts
    from swarmlet.monitoring.diagnosis.facts import DiagnosisScope
    from swarmlet.monitoring.diagnosis.findings import findings_of

    viewer = Principal("diagnosis", (AccessGrant(role=AccessRole.VIEWER, stacks=(service.partition(".")[0],)),))
    facts = await gather_facts(peer, peer.moment(), DiagnosisScope(services=(service,)), viewer)
    return next((each.summary for each in await to_side_thread(findings_of, facts) if each.cause != "unknown"), "")


async def _diagnosed(request: web.Request) -> "tuple[int, DiagnosisFacts, DiagnosisView]":
    from swarmlet.api.diagnosing.asking import gather_facts
    from swarmlet.monitoring.diagnosis.findings import findings_of
    from swarmlet.monitoring.diagnosis.remarks import remarks_of

    async with request.app[DIAGNOSES]:
        moment, principal = await read(request), principal_of(request)
        revision, scope = moment.state.revision, _scope(moment, principal, query(request, TargetQuery).target)
        facts = await gather_facts(request.app[PEER], moment, scope, principal)
        findings = [CauseView.of(each) for each in await to_side_thread(findings_of, facts)]
    return revision, facts, DiagnosisView(findings=findings, remarks=remarks_of(facts), missing=list(facts.missing))


def _scope(moment: Moment, principal: Principal, target: str) -> "DiagnosisScope":
    """A stack goes before a node of the same name. Raises where the target is unknown or forbidden."""
    from swarmlet.monitoring.diagnosis.facts import DiagnosisScope

    state = moment.state
    nodes = {node: moment.node_name(node) for node in state.nodes if principal.may(Right.READ)}
    if not target:
        return DiagnosisScope(services=tuple(state.services), hosts=tuple(sorted(set(nodes.values()))))
    if (task := state.tasks.get(TaskId(target))) is not None and principal.sees(task.value.service):
        return DiagnosisScope(services=(task.value.service,), tasks=(target,))
    check_right(principal, Right.READ, target.partition(".")[0])
    if target in state.stacks:
        return DiagnosisScope(services=tuple(id_ for id_ in state.services if id_.startswith(f"{target}.")))
    if meant := [node for node, name in nodes.items() if target in (node, name)]:
        tasks = [each for node in meant for each in state.tasks_on(node)]
        services = tuple(sorted({each.service for each in tasks}))
        return DiagnosisScope(services=services, tasks=tuple(each.id for each in tasks), hosts=(nodes[meant[0]],))
    if target in state.services:
        return DiagnosisScope(services=(target,))
    service, _, slot = target.rpartition(".")
    if in_slot := tuple(each.value.id for each in state.tasks_of(ServiceId(service)) if str(each.value.slot) == slot):
        return DiagnosisScope(services=(service,), tasks=in_slot)
    raise NotFound(f"no stack, service, task or node is called {shown(target)}: see 'swarmlet service ls'")
