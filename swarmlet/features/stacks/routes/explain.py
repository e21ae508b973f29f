"""Routes that explain scheduling and autoscaling decisions, as this node would make them now."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema.services import NodeVerdictView, PlacementExplanation, ScalingRecommendationView, ScalingView
from swarmlet.api.service_views import unplaceable_views
from swarmlet.api.task_lookup import task_from_path
from swarmlet.features.stacks import endpoints
from swarmlet.features.stacks.routes.services import service_from_path
from swarmlet.features.stacks.routes.tasks import task_view
from swarmlet.model.objects import DesiredTaskState
from swarmlet.model.spec import get_autoscale_settings
from swarmlet.workloads.controllers.placement.allocations import PlacementVerdicts, explain_task_placement
from swarmlet.workloads.controllers.scaling.autoscale import assess_autoscaling

routes = Routes()


@routes.view(endpoints.EXPLAIN_TASK, in_thread=True)
def explain_one_task(snapshot: ClusterSnapshot, call: Call) -> PlacementExplanation:
    """Explain a task's placement, with each scheduling rule's verdict on each node."""
    task = task_from_path(call, snapshot.state)
    verdicts = explain_task_placement(snapshot.reconcile_input, task.service, task.template, task.id)
    view = task_view(snapshot, task)
    service = snapshot.state.services.get(task.service)
    desired = "should be running" if task.desired is DesiredTaskState.RUN else f"should be stopped ({task.stop_reason})"
    message = f": {view.message}" if view.message else ""
    return PlacementExplanation.from_sources(
        view,
        task=task.id,
        state=f"{desired}; {view.phase}, {view.health}{message}",
        eviction_reason=verdicts.eviction_reason,
        priority=service.value.spec.priority if service else 0,
        nodes=_node_verdict_views(verdicts),
        unplaceable=[],
    )


@routes.view(endpoints.EXPLAIN_SERVICE, in_thread=True)
def explain_one_service(snapshot: ClusterSnapshot, call: Call) -> PlacementExplanation:
    """Explain where the scheduler would place one more task of a service."""
    service = service_from_path(call, snapshot.state)
    nodes = _node_verdict_views(explain_task_placement(snapshot.reconcile_input, service.id, service.spec.template))
    problem = snapshot.service_problem(service.id)
    return PlacementExplanation(
        service=service.id,
        state=problem.message,
        priority=service.spec.priority,
        nodes=nodes,
        unplaceable=unplaceable_views(problem),
    )


def _node_verdict_views(verdicts: PlacementVerdicts) -> list[NodeVerdictView]:
    views = []
    for verdict in verdicts.nodes:
        views.append(NodeVerdictView.from_sources(verdict, node=verdict.name, node_id=verdict.node))
    return views


@routes.view(endpoints.EXPLAIN_SCALING)
def explain_scaling(snapshot: ClusterSnapshot, call: Call) -> ScalingView:
    """Explain a service's replica count and the autoscaler's recommendations."""
    service = service_from_path(call, snapshot.state)
    scaling = get_autoscale_settings(service.spec)
    if scaling is None:
        return ScalingView(service=service.id, replicas=service.spec.replicas, autoscaled=False)
    stored = snapshot.state.autoscaling.get(service.id)
    tasks = [task.value for task in snapshot.state.tasks_of(service.id)]
    assessment = assess_autoscaling(service, tasks, stored.value if stored else None, snapshot.observed, snapshot.now)
    return ScalingView.from_sources(
        assessment,
        service=service.id,
        replicas=assessment.current,
        autoscaled=True,
        replicas_min=scaling.replicas_min,
        replicas_max=scaling.replicas_max,
        changes_at=assessment.wake_at,
        # A level may merge several recommendations, of which the highest is shown.
        recommendations=[
            ScalingRecommendationView(since=level.since, replicas=level.replicas) for level in assessment.history.levels
        ],
        changes=assessment.history.changes[::-1],  # newest first
    )
