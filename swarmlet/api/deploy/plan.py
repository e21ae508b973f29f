"""What would come of a change, without making it: the dry run of every write."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from swarmlet.api.peer import Moment
from swarmlet.api.schema.stacks import ImagePlanView, PlanView, ServicePlanView, TaskPlanView
from swarmlet.api.service_views import job_progress, mode_text, port_views
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import SERVICES, Desired, Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import Mode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.stacks.commands import services_of
from swarmlet.workloads.controllers.stacks.differences import ServiceChange, service_changes
from swarmlet.workloads.controllers.stacks.dry_run import DryRun, simulate
from swarmlet.workloads.controllers.view.task import SlotKey, slot_key
from swarmlet.workloads.secrets.templates import opened_spec

if TYPE_CHECKING:
    from swarmlet.workloads.compose import ParsedStack

HAS_ITS_IMAGE = frozenset(Phase) - {Phase.PENDING, Phase.PULLING}


def plan_change(moment: Moment, vault: Vault, transaction: Transaction, parsed: "ParsedStack | None") -> PlanView:
    """Simulate a transaction and describe its effects. This can take seconds, so call it in a thread.

    `parsed` is the stack, if the change is a deploy.
    """
    state, keys = moment.state, [each.key for each in transaction.operations]
    written = {ServiceId(key.removeprefix(SERVICES)) for key in keys if key.startswith(SERVICES)}
    stacks = {parsed.spec.name} if parsed else {each.partition(".")[0] for each in written}
    stack = StackName(min(stacks) if len(stacks) == 1 else "")  # several may mount a secret that is rotated
    own = written | services_of(state, stack).keys()
    played = simulate(state, moment.observed, transaction, own, moment.now, moment.voters)
    is_wider = bool(played.problems) or any(each.service not in own for each in played.moved.values())
    anyway = simulate(state, moment.observed, None, (), moment.now, moment.voters) if is_wider else None
    settled = played.settled
    if not stack:
        own = written | _concerned(played, anyway)
        settled = settled and not own & played.problems.keys()
    before, after = (
        {id_: _opened(each, vault, id_) for id_ in own & each.services.keys()} for each in (state, played.after)
    )
    return PlanView(
        stack=stack,
        revision=state.revision,
        changes=bool(keys),
        summary=transaction.reason,
        settled=settled,
        cut_short=played.cut_short,
        services=[_service(played, each) for each in service_changes(before, after)],
        tasks=_tasks(moment, played, own),
        elsewhere=_elsewhere(moment, played, anyway, own),
        images=_images(
            moment,
            [each for each in played.staying.values() if each.service in own],
            parsed.unbuilt.values() if parsed else (),
        ),
        warnings=[str(warning) for warning in parsed.warnings] if parsed else [],
    )


def _opened(state: ClusterState, vault: Vault, id_: ServiceId) -> Versioned[Service]:
    stored = state.services[id_]
    spec = opened_spec(state, vault, id_, stored.value.spec)
    return Versioned(stored.value.model_copy(update={"spec": spec}), stored.revision, stored.created)


def _concerned(played: DryRun, anyway: DryRun | None) -> set[ServiceId]:
    """The services of which tasks start or stop, or that get a problem, by the change alone."""
    usual, known = (anyway.moved, anyway.problems) if anyway else ({}, {})
    moved = {task.service for id_, task in played.moved.items() if id_ not in usual}
    return moved | (played.problems.keys() - known.keys())


def _service(played: DryRun, change: ServiceChange) -> ServicePlanView:
    shown = change.after or change.before
    assert shown is not None, "a change is about a service that was or will be"
    problem = played.problems.get(change.service)
    before, _ = _standing(played.before, change.before)
    after, wanted = _standing(played.after, change.after)
    return ServicePlanView.of(
        change,
        shown.spec,
        problem,
        id=change.service,
        image=shown.spec.template.image,
        mode=mode_text(shown.spec),
        tasks_before=before,
        tasks_after=after,
        wanted=wanted,
        ports=port_views(change.after.spec.template) if change.after else [],
        problem=problem.message if problem else "",
    )


def _standing(state: ClusterState, service: Service | None) -> tuple[int, int]:
    """How many tasks it has, or completions that its latest run has reached, and how many are wanted."""
    if service is None:
        return 0, 0
    if service.spec.job is not None:
        progress = job_progress(state, service)
        return progress.ready, progress.wanted
    running = sum(each.value.desired is Desired.RUN for each in state.tasks_of(service.id))
    return running, running if service.spec.mode is Mode.GLOBAL else state.replicas_of(service)


def _tasks(moment: Moment, played: DryRun, own: Collection[ServiceId]) -> list[TaskPlanView]:
    """Every task that stops, and every one that starts and stays; a new one beside the one that it replaces."""
    stopped = [each for each in played.stopped.values() if each.service in own]
    leaving = {(each.service, _slot(played, each)): each for each in stopped}
    views: list[TaskPlanView] = []
    paired: set[TaskId] = set()
    for task in played.staying.values():
        if task.service in own:
            outdated = leaving.get((task.service, _slot(played, task)))
            paired |= {outdated.id} if outdated else set()
            views.append(_starting(moment, task, outdated))
    views += [_stopping(moment, task) for task in stopped if task.id not in paired]
    return sorted(views, key=lambda view: (view.service, view.slot, view.node, view.action))


def _slot(played: DryRun, task: Task) -> SlotKey:
    service: Service | None = next(
        (
            state.services[task.service].value
            for state in (played.after, played.before)
            if task.service in state.services
        ),
        None,
    )
    return slot_key(task, service.spec.mode if service else Mode.REPLICATED)


def _starting(moment: Moment, task: Task, outdated: Task | None) -> TaskPlanView:
    if outdated is None:
        return _move(moment, task, action="create")
    return _move(moment, task, action="replace", replaces=outdated.id, reason=outdated.stop_reason)


def _stopping(moment: Moment, task: Task) -> TaskPlanView:
    return _move(moment, task, action="stop", task=task.id, reason=task.stop_reason)


def _move(moment: Moment, moved: Task, **told: str) -> TaskPlanView:
    return TaskPlanView.of(moved, node=moment.node_name(moved.node), image=moved.template.image, **told)


def _elsewhere(moment: Moment, played: DryRun, anyway: DryRun | None, own: Collection[ServiceId]) -> list[TaskPlanView]:
    """What moves of other stacks, less what would have moved without the deploy, too."""
    usual = anyway.moved if anyway else {}
    stopping = [task for id_, task in played.stopped.items() if task.service not in own and id_ not in usual]
    starting = [task for id_, task in played.staying.items() if task.service not in own and id_ not in usual]
    return [_stopping(moment, task) for task in stopping] + [_starting(moment, task, None) for task in starting]


def _images(moment: Moment, tasks: Iterable[Task], unbuilt: Collection[str]) -> list[ImagePlanView]:
    known = _known_images(moment)
    wanted: dict[tuple[str, PullPolicy], set[NodeId]] = defaultdict(set)
    for task in tasks:
        image, policy = task.template.image, task.template.pull_policy
        if policy is PullPolicy.ALWAYS or image not in known.get(task.node, ()):
            wanted[image, policy].add(task.node)
    return [
        ImagePlanView(
            image=image,
            nodes=sorted(moment.node_name(node) for node in nodes),
            pull_policy=policy,
            unbuilt=image in unbuilt,
        )
        for (image, policy), nodes in sorted(wanted.items())
    ]


def _known_images(moment: Moment) -> Mapping[NodeId, set[str]]:
    """A node that runs, or ran, a task of an image had it then."""
    known: dict[NodeId, set[str]] = defaultdict(set)
    for versioned in moment.state.tasks.values():
        status = moment.status(versioned.value)
        if status is not None and status.phase in HAS_ITS_IMAGE:
            known[versioned.value.node].add(versioned.value.template.image)
    return known
