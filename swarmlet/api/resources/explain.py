"""Routes that explain scheduling and autoscaling decisions, as this node would make them now."""

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.requests import ApiRoutes
from swarmlet.api.resources.services import named_service
from swarmlet.api.resources.tasks import named_task, task_view
from swarmlet.api.rights import Right, Scope, needs
from swarmlet.api.schema.services import NodeVerdictView, PlacementExplanation, RecommendationView, ScalingView
from swarmlet.api.service_views import unplaceable_views
from swarmlet.model.objects import Desired
from swarmlet.model.spec import autoscaled
from swarmlet.workloads.controllers.placement.allocations import PlacementVerdicts, explain_place
from swarmlet.workloads.controllers.scaling.autoscale import assess

routes = ApiRoutes()


@routes.shows("/v1/explain/tasks/{task}", takes_long=True)
@needs(Right.READ, Scope.STACK)
def explain_one_task(snapshot: Moment, request: web.Request) -> PlacementExplanation:
    """Explain a task's placement, with each scheduling rule's verdict on each node."""
    task = named_task(request, snapshot.state)
    verdicts = explain_place(snapshot.situation, task.service, task.template, task.id)
    shown = task_view(snapshot, task)
    service = snapshot.state.services.get(task.service)
    desired = "is to run" if task.desired is Desired.RUN else f"was told to stop ({task.stop_reason})"
    return PlacementExplanation.of(
        shown,
        task=task.id,
        state=f"{desired}; {shown.phase}, {shown.health}{f': {shown.message}' if shown.message else ''}",
        leaves=verdicts.eviction_reason,
        priority=service.value.spec.priority if service else 0,
        nodes=_nodes(verdicts),
    )


@routes.shows("/v1/explain/services/{service}", takes_long=True)
@needs(Right.READ, Scope.STACK)
def explain_one_service(snapshot: Moment, request: web.Request) -> PlacementExplanation:
    """Explain where the scheduler would place one more task of a service."""
    service = named_service(request, snapshot.state)
    nodes = _nodes(explain_place(snapshot.situation, service.id, service.spec.template))
    problem = snapshot.problem(service.id)
    return PlacementExplanation(
        service=service.id,
        state=problem.message,
        priority=service.spec.priority,
        nodes=nodes,
        unplaceable=unplaceable_views(problem),
    )


def _nodes(verdicts: PlacementVerdicts) -> list[NodeVerdictView]:
    return [NodeVerdictView.of(verdict, node=verdict.name, node_id=verdict.node) for verdict in verdicts.nodes]


@routes.shows("/v1/services/{service}/scaling")
@needs(Right.READ, Scope.STACK)
def explain_scaling(snapshot: Moment, request: web.Request) -> ScalingView:
    """Explain a service's replica count and the autoscaler's recommendations."""
    service = named_service(request, snapshot.state)
    scaling = autoscaled(service.spec)
    if scaling is None:
        return ScalingView(service=service.id, replicas=service.spec.replicas, autoscaled=False)
    stored = snapshot.state.autoscaling.get(service.id)
    tasks = [task.value for task in snapshot.state.tasks_of(service.id)]
    assessment = assess(service, tasks, stored.value if stored else None, snapshot.observed, snapshot.now)
    return ScalingView.of(
        assessment,
        service=service.id,
        replicas=assessment.current,
        autoscaled=True,
        replicas_min=scaling.replicas_min,
        replicas_max=scaling.replicas_max,
        changes_at=assessment.wake_at,
        recommendations=[
            RecommendationView(since=level.since, replicas=level.high) for level in assessment.record.levels
        ],
        changes=assessment.record.changes[::-1],
    )
