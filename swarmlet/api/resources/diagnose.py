"""Routes that diagnose why an application fails. The diagnosis rules are imported on first use."""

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
"""The limit on concurrent diagnoses. Each makes nodes read logs, and holds those in memory."""
routes = ApiRoutes()


class TargetQuery(Query):
    """The query parameter that names the object to diagnose."""

    target: str = ""


@routes.get("/v1/diagnose", query=(ReadQuery, TargetQuery), returns=DiagnosisView)
@needs(Right.READ, Scope.FILTERED, by_voter=True)
async def diagnose(request: web.Request) -> web.Response:
    """Diagnose `target`: a stack, STACK.SERVICE, task or node. The default is everything the caller may read."""
    revision, _, diagnosis = await _diagnosed(request)
    return answer(DiagnosisView.of(diagnosis), revision)


@routes.get("/v1/diagnose/bundle", query=(ReadQuery, TargetQuery), returns=DiagnosisBundle)
@needs(Right.READ, Scope.FILTERED, by_voter=True)
async def diagnose_with_facts(request: web.Request) -> web.Response:
    """Diagnose `target` and include all underlying facts, such as the tasks' last log lines."""
    revision, facts, diagnosis = await _diagnosed(request)
    plain = await to_side_thread(facts.model_dump, mode="json", exclude_defaults=True)
    bundle = DiagnosisBundle.of(diagnosis, version=swarmlet.__version__, facts=plain)
    return answer(bundle, revision)


async def verdict_of(peer: Peer, service: ServiceId) -> str:
    """Return a one-line diagnosis of a service, or an empty string if no cause is found.

    It quotes no logs and examines no other stack.
    """
    from swarmlet.api.diagnosing.asking import gather_facts
    from swarmlet.monitoring.diagnosis.facts import DiagnosisScope
    from swarmlet.monitoring.diagnosis.findings import findings_of

    viewer = Principal("diagnosis", (AccessGrant(role=AccessRole.VIEWER, stacks=(service.partition(".")[0],)),))
    facts = await gather_facts(peer, peer.moment(), DiagnosisScope(services=(service,)), viewer)
    return next(
        (finding.summary for finding in await to_side_thread(findings_of, facts) if finding.cause != "unknown"), ""
    )


async def _diagnosed(request: web.Request) -> "tuple[int, DiagnosisFacts, DiagnosisView]":
    from swarmlet.api.diagnosing.asking import gather_facts
    from swarmlet.monitoring.diagnosis.findings import findings_of
    from swarmlet.monitoring.diagnosis.remarks import remarks_of

    async with request.app[DIAGNOSES]:
        snapshot, principal = await read(request), principal_of(request)
        revision, scope = snapshot.state.revision, _scope(snapshot, principal, query(request, TargetQuery).target)
        facts = await gather_facts(request.app[PEER], snapshot, scope, principal)
        findings = [CauseView.of(finding) for finding in await to_side_thread(findings_of, facts)]
    return revision, facts, DiagnosisView(findings=findings, remarks=remarks_of(facts), missing=list(facts.missing))


def _scope(snapshot: Moment, principal: Principal, target: str) -> "DiagnosisScope":
    """Resolve a target to a scope; a stack wins over a node of the same name. Raises if unknown or forbidden."""
    from swarmlet.monitoring.diagnosis.facts import DiagnosisScope

    state = snapshot.state
    nodes = {node: snapshot.node_name(node) for node in state.nodes if principal.may(Right.READ)}
    if not target:
        return DiagnosisScope(services=tuple(state.services), hosts=tuple(sorted(set(nodes.values()))))
    if (task := state.tasks.get(TaskId(target))) is not None and principal.sees(task.value.service):
        return DiagnosisScope(services=(task.value.service,), tasks=(target,))
    check_right(principal, Right.READ, target.partition(".")[0])
    if target in state.stacks:
        return DiagnosisScope(services=tuple(id_ for id_ in state.services if id_.startswith(f"{target}.")))
    if matching := [node for node, name in nodes.items() if target in (node, name)]:
        tasks = [placed for node in matching for placed in state.tasks_on(node)]
        services = tuple(sorted({placed.service for placed in tasks}))
        return DiagnosisScope(
            services=services, tasks=tuple(placed.id for placed in tasks), hosts=(nodes[matching[0]],)
        )
    if target in state.services:
        return DiagnosisScope(services=(target,))
    service, _, slot = target.rpartition(".")
    if in_slot := tuple(
        placed.value.id for placed in state.tasks_of(ServiceId(service)) if str(placed.value.slot) == slot
    ):
        return DiagnosisScope(services=(service,), tasks=in_slot)
    raise NotFound(f"no stack, service, task or node is called {shown(target)}: see 'swarmlet service ls'")
