"""Describes services for API responses: their progress, problems, rollouts and revisions.

A revision's changed values need the `inspect` permission, because they may hold secrets.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from math import inf

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import (
    Convergence,
    ConvergenceView,
    FieldChangeView,
    PortView,
    RevisionView,
    RolloutView,
    ServiceState,
    ServiceView,
    UnplaceableTasksView,
)
from swarmlet.api.service_progress import ServiceProgress, describe_progress
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.access import Permission, Principal
from swarmlet.model.ids import ServiceId, service_id, stack_of
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Liveness, ObservedNode, ObservedState, Phase, ServiceProblem
from swarmlet.model.redaction import HIDDEN
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import HTTP_PORTS
from swarmlet.workloads.controllers.absences import Effect, Impact
from swarmlet.workloads.controllers.census import Census, list_coming_machines
from swarmlet.workloads.controllers.convergence import (
    Failed,
    Ready,
    Verdict,
    Waiting,
    awaits_resume,
    is_stuck,
)
from swarmlet.workloads.controllers.jobs.troubles import find_trouble
from swarmlet.workloads.controllers.services import outage, revision_history
from swarmlet.workloads.controllers.stacks.diff import FieldChange, diff_service_specs
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.encryption.sources import load_written_values
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.seeds import find_desired_seed

VIEWER_VISIBLE_KEYS = ("image", "deploy.", "ports", "networks")
"""The Compose keys whose values viewers may see. Any other value may contain a password."""
SLOW_CRASH_S_MIN = 10.0
"""The shortest run whose crash causes a warning. Faster crashes soon become a crash loop."""
CRASH_WARNING_S_MAX = 600.0
"""The longest time for which a service shows a warning after such a crash."""


async def service_views(
    snapshot: ClusterSnapshot, includes_stack: Callable[[str], bool] = lambda _stack: True
) -> list[ServiceView]:
    """Build the API representations of the services of the included stacks (by default all), sorted by id."""
    services = (stored.value for _, stored in sorted(snapshot.state.services.items()))
    return await snapshot.build_views(service_view, (service for service in services if includes_stack(service.stack)))


def service_view(snapshot: ClusterSnapshot, service: Service) -> ServiceView:
    """Build the API representation of a service, deriving its state from its tasks."""
    census = snapshot.judge.take_census(service)
    state, problem = _derive_state(snapshot, census)
    effect = snapshot.absences.find_effect(service)
    if effect is not None:
        state, problem = _apply_effect(snapshot, effect, state, problem)
    job_trouble = find_trouble(snapshot.state, service) if state is ServiceState.HEALTHY else None

    # A service is down if it should serve but has no ready task, unless it is merely starting normally.
    lacks_ready_task = census.desired > 0 and not census.ready and outage.is_meant_to_serve(service)
    is_between_tasks = bool(census.stopping) or not problem
    is_down = lacks_ready_task and (
        state is ServiceState.FAILING or not _is_starting(snapshot, service, census.wanted, is_between_tasks)
    )
    if effect is not None and effect.impact is Impact.DOWN:
        is_down = True

    # Collect the warnings that do not change the state.
    template = service.spec.template
    warnings = [
        job_trouble.problem if job_trouble else "",
        describe_node_inconsistencies(snapshot.observed, service, census.current, snapshot.http_ports),
        describe_nodes_pinned_by_volumes(snapshot, service),
        _describe_rolled_back_files(snapshot.state, service),
    ]
    if not census.crash_looping and not census.job:
        warnings.append(_describe_recent_crashes(snapshot, census.current))
    has_finished_task = len(census.unfinished) < len(census.current)
    if has_finished_task and not census.job and _has_ports(template):
        warnings.append("has exited with status 0, so nothing serves its ports")

    view = ServiceView.from_sources(
        service,
        ServiceProgress() if state is ServiceState.HEALTHY else describe_progress(snapshot, service, census.wanted),
        purpose=snapshot.state.purpose_of(service.stack),
        name=service.spec.name,
        image=template.image,
        mode=format_service_mode(service.spec),
        desired=census.desired,
        ready=census.ready,
        updated=census.updated,
        outdated=census.outdated,
        asleep=snapshot.state.is_scaled_to_zero(service.id),
        crash_looping=census.crash_looping,
        stopping=census.stopping,
        ports=port_views(template),
        urls=list(dict.fromkeys(format_urls(snapshot, service.spec))),
        status="",  # chosen below, from the other fields
        state=state,
        is_down=is_down,
        is_affected_by_outage=effect is not None,
        problem=problem if service.is_stopped else "; ".join(filter(None, (problem, *warnings))),
        verdict=_most_common_verdict(snapshot, census.wanted),
        per_node=census.placement.per_node if problem else {},
        unplaceable=unplaceable_views(census.placement),
        rollout=None if census.job else rollout_view(snapshot.state, service),
        convergence=convergence_view(snapshot.judge.decide_census(census)),
    )
    have_all_tasks_completed = bool(census.current) and not census.unfinished
    view.status = _choose_status_word(view, has_finished=have_all_tasks_completed)
    # A skipped service runs only once and has already run on this data, so it has no tasks.
    if service.is_skipped and view.state is ServiceState.HEALTHY:
        view.status = "succeeded"
    if job_trouble is not None:
        view.status = job_trouble.status
    if effect is not None and not view.crash_looping and state is not ServiceState.FAILING:
        view.status = effect.impact.value
    return view


def convergence_view(verdict: Verdict) -> ConvergenceView:
    """Build the API representation of the judge's verdict."""
    match verdict:
        case Ready():
            return ConvergenceView(verdict=Convergence.READY)
        case Waiting(reason=reason, until=until):
            return ConvergenceView(verdict=Convergence.WAITING, reason=reason, until=None if until == inf else until)
        case Failed(reason=reason):
            return ConvergenceView(verdict=Convergence.FAILED, reason=reason)


def _derive_state(snapshot: ClusterSnapshot, census: Census) -> tuple[ServiceState, str]:
    """Return how a service is at this instant, and its problem. Only the judge says whether to wait for it."""
    service = census.service
    job = census.job
    if service.is_stopped:
        unconfirmed_stops = _describe_unconfirmed_stops(snapshot, census.tasks)
        may_still_run = census.has_superseded_tasks or census.stopping or unconfirmed_stops
        return ServiceState.PROGRESSING if may_still_run else ServiceState.STOPPED, unconfirmed_stops
    if service.hold:  # the reason why no new task may start yet, such as a restore of its data
        return ServiceState.PROGRESSING, service.hold
    if job and not job.is_active:
        return ServiceState.FAILING if job.failure else ServiceState.HEALTHY, job.failure or census.placement.message
    if not census.is_settled:
        is_failing = bool(census.problem) and _is_failing(snapshot, census.current, census.placement)
        return ServiceState.FAILING if is_failing else ServiceState.PROGRESSING, census.problem
    # A task in a crash loop can be ready between crashes, which must not make the service look healthy.
    if census.crash_looping:
        return ServiceState.PROGRESSING, f"ready now, but in a crash loop: see 'swarmlet diagnose {service.id}'"
    # The only problem left to show is the scheduler's reason why a task cannot leave a draining node.
    return ServiceState.HEALTHY, census.placement.message if _on_draining_node(snapshot, census.wanted) else ""


def _apply_effect(
    snapshot: ClusterSnapshot, effect: Effect, state: ServiceState, problem: str
) -> tuple[ServiceState, str]:
    """Return a service's state and problem while an absent node or a lost quorum affects it."""
    # The leader's report also says what it does about the absence, and a task's message names its own fault.
    if not snapshot.absences.lacks_quorum or effect.has_own_fault:
        return state, problem or effect.reason
    # Nothing progresses without a leader.
    return ServiceState.DOWN if effect.impact is Impact.DOWN else ServiceState.DEGRADED, effect.reason


def _is_starting(snapshot: ClusterSnapshot, service: Service, wanted: list[Task], is_between_tasks: bool) -> bool:
    """Return whether a normal start explains why a service has no ready task.

    `wanted` are the tasks that should run. `is_between_tasks` says that nothing delays a new task, except perhaps an
    old one that is stopping.
    """
    if not outage.has_served(snapshot.state, service):
        return True  # no rollout has succeeded yet, and a slow first start is no outage
    if not wanted:
        return is_between_tasks
    first_created_at = min(task.created_at for task in wanted)
    return snapshot.now < first_created_at + outage.tolerated_start_s(service)


def _choose_status_word(view: ServiceView, *, has_finished: bool) -> str:
    """Return the word by which every interface shows a service's state."""
    rollout = view.rollout
    is_job = view.mode.endswith("-job")
    if view.is_stopped:
        return "stopped" if view.state is ServiceState.STOPPED else "stopping"
    if view.crash_looping:
        return "crash loop"
    if view.is_down or view.state is ServiceState.FAILING:
        return "down" if view.is_down else "failing"
    if rollout is not None and rollout.awaits_resume:
        return "paused" if rollout.state == RolloutState.PAUSED else "awaiting promotion"
    if rollout is not None and rollout.state == RolloutState.RUNNING:
        if rollout.rollback:
            return "rolling back"
        is_first_deploy = rollout.number <= 1
        return "starting" if is_first_deploy else "updating"
    if view.state is ServiceState.PROGRESSING:
        if is_job:
            return "running"
        # No rollout is running here. Without a rollout record, the leader has not seen the new revision yet.
        return "degraded" if rollout is not None and view.ready < view.desired else "updating"

    # From here on the service is healthy, so a problem is only a warning.
    if view.problem:
        return "warning"
    if is_job or has_finished:
        return "succeeded" if view.desired else "scheduled"  # a job on a schedule has a desired count of 0
    if view.asleep:
        return "asleep"
    return "healthy" if view.desired else "scaled to 0"


def unplaceable_views(problem: ServiceProblem) -> list[UnplaceableTasksView]:
    """Build the API representation of a service's unschedulable tasks."""
    views = []
    for group in problem.unplaceable:
        constraints = list(map(str, group.constraints))
        views.append(UnplaceableTasksView.from_sources(group, group.reservations, constraints=constraints))
    return views


def format_service_mode(spec: ServiceSpec) -> str:
    """Return a service's mode as written in Compose's `deploy.mode`."""
    return f"{spec.mode}-job" if spec.job else spec.mode


def port_views(template: TaskTemplate) -> list[PortView]:
    """Build the API representation of a template's published ports."""
    return [PortView.from_sources(port) for port in template.published_ports if port.published is not None]


def format_urls(snapshot: ClusterSnapshot, spec: ServiceSpec) -> Iterator[str]:
    """Yield the URL of each route that nodes serve."""
    for route, policy in spec.served_routes:
        # Prefer HTTPS for a route with a host name. A route for any host uses plain HTTP if that port is open.
        # A port number of 0 means that nodes do not serve that scheme.
        plain_port = next((port for port in snapshot.http_ports if port != snapshot.https_port), 0)
        is_secure = snapshot.https_port != 0 and (route.host != "" or plain_port == 0)
        scheme, port, default_port = ("https", snapshot.https_port, 443) if is_secure else ("http", plain_port, 80)
        if port and not policy.is_denied:
            port_suffix = "" if port == default_port else f":{port}"
            yield f"{scheme}://{route.host or '*'}{port_suffix}{route.shown_path}"


def describe_nodes_pinned_by_volumes(snapshot: ClusterSnapshot, service: Service) -> str:
    """Describe the nodes on which local volumes keep a service's tasks despite its placement constraints, if any."""
    if not service.spec.placement.constraints and not service.spec.placement.platform:
        return ""
    running_nodes = {
        task.value.node for task in snapshot.state.tasks_of(service.id) if task.value.desired is DesiredTaskState.RUN
    }
    eligibility = snapshot.eligibility
    spec = service.spec
    excluded_nodes = [node for node in running_nodes if eligibility.ineligibility_reason(spec, node)]
    # `misplacement_reason` says why a task must leave an excluded node. It is empty only if a volume pins the task.
    pinned_node_names = [
        snapshot.node_name(node)
        for node in excluded_nodes
        if not eligibility.misplacement_reason(service.id, spec, node)
    ]
    reason = "which its placement excludes: its data is there (see 'swarmlet volume move')"
    return f"stays on {', '.join(sorted(pinned_node_names))}, {reason}" if pinned_node_names else ""


def _has_ports(template: TaskTemplate) -> bool:
    return bool(template.published_ports or template.ingress_ports)


def _on_draining_node(snapshot: ClusterSnapshot, tasks: list[Task]) -> bool:
    nodes = (snapshot.state.nodes.get(task.node) for task in tasks)
    return any(node is not None and node.value.drain is not None for node in nodes)


def _describe_unconfirmed_stops(snapshot: ClusterSnapshot, tasks: list[Task]) -> str:
    """Name the unreachable nodes on which a stopped service's tasks may still be running, if any."""
    nodes = set()
    for task in tasks:
        is_alive = snapshot.observed.liveness(task.node) is Liveness.ALIVE
        if not is_alive and occupies_node(task, snapshot.task_status(task)):
            nodes.add(snapshot.node_name(task.node))
    return f"may still run on {', '.join(sorted(nodes))}, until the agent there is back" if nodes else ""


def _describe_rolled_back_files(state: ClusterState, service: Service) -> str:
    """Warn if a mounted directory from the Compose project no longer has the files that this revision came with."""
    for mount in service.spec.template.mounts:
        # A seed is the stored content of such a directory. `seed_value` is the version that this revision came with.
        if not mount.seed_value:
            continue
        seed = find_desired_seed(state, mount.seed)
        if seed and seed.id != mount.seed_value:
            cause = f"its files in {mount.target} were rolled back with another service, but its tasks were not"
            return f"{cause}: deploy a release that works"
    return ""


def _describe_recent_crashes(snapshot: ClusterSnapshot, tasks: list[Task]) -> str:
    """Describe a task that is ready between slow crashes, of which there have been too few for a crash loop."""
    for status in map(snapshot.task_status, tasks):
        # A single restart is not worth a warning.
        if status is None or status.last_crash is None or status.restarts < 2 or not status.ready:
            continue
        crash = status.last_crash
        is_slow_crash = crash.ran_s >= SLOW_CRASH_S_MIN  # faster crashes are soon reported as a crash loop
        # The task counts as recovered only once it has lasted twice as long as the run that crashed.
        warning_duration_s = min(2 * crash.ran_s, CRASH_WARNING_S_MAX)
        if is_slow_crash and snapshot.now - crash.at < warning_duration_s:
            return f"ready now, but restarted {status.restarts} times: see 'swarmlet diagnose {status.service}'"
    return ""


def _most_common_verdict(snapshot: ClusterSnapshot, tasks: list[Task]) -> str:
    """Return the failure cause that the nodes have diagnosed most often among the tasks, or ""."""
    verdicts: Counter[str] = Counter()
    for task in tasks:
        status = snapshot.task_status(task)
        if status and status.failure_summary:
            verdicts[status.failure_summary] += 1
    return verdicts.most_common(1)[0][0] if verdicts else ""


def _is_failing(snapshot: ClusterSnapshot, tasks: list[Task], placement: ServiceProblem) -> bool:
    """Return whether a service cannot make progress: its tasks cannot be placed, have failed or are stuck."""
    # Unplaced tasks are no failure while a node pool is adding machines for them.
    if (placement.unplaceable or placement.per_node) and not list_coming_machines(snapshot.state, placement.service):
        return True
    statuses = [snapshot.task_status(task) for task in tasks]
    has_failed_task = any(status and status.phase is Phase.EXITED and status.exit_code != 0 for status in statuses)
    # While a dependency starts, crashes are expected, so only tasks that are stuck without having restarted count. If
    # the dependency itself is stuck, its own status reports that.
    is_dependency_starting = bool(tasks) and _has_starting_dependency(snapshot.state, tasks[0].service)
    stuck_statuses = [status for status in statuses if status and is_stuck(status)]
    if is_dependency_starting:
        stuck_statuses = [status for status in stuck_statuses if status.restarts == 0]
    return has_failed_task or bool(stuck_statuses)


def _has_starting_dependency(state: ClusterState, id_: ServiceId) -> bool:
    """Return whether a service in this service's `depends_on` has a rollout in progress."""
    service = state.services[id_].value
    rollouts = (state.rollouts.get(service_id(service.stack, name)) for name in service.spec.depends_on)
    return any(stored is not None and stored.value.state is RolloutState.RUNNING for stored in rollouts)


def rollout_view(state: ClusterState, service: Service) -> RolloutView | None:
    """Build the API representation of a service's rollout, or None until the leader has seen its revision."""
    stored = state.rollouts.get(service.id)
    if stored is None or stored.value.revision != service.revision:
        return None
    rollout = stored.value
    policy = service.spec.rollout
    is_running = rollout.state is RolloutState.RUNNING

    canary_percent = None
    canary = policy.canary
    if is_running and not rollout.rollback and canary is not None and rollout.step < len(canary.steps):
        canary_percent = canary.steps[rollout.step]

    auto_rollback = (
        is_running
        and policy.effective_update_policy(rollout.rollback).failure_action is FailureAction.ROLLBACK
        and state.last_healthy_revision(service.id, service.revision) is not None
    )
    return RolloutView.from_sources(
        rollout,
        canary_percent=canary_percent,
        awaits_resume=awaits_resume(service, rollout),
        auto_rollback=auto_rollback,
    )


def revision_views(state: ClusterState, vault: Vault, service: ServiceId, principal: Principal) -> list[RevisionView]:
    """Build the API representation of a service's revisions, newest first."""
    stored = state.rollouts.get(service)
    current_number = stored.value.number if stored else 0
    history = revision_history.revisions_of(state, service)
    specs = {number: decrypt_spec(state, vault, service, entry.value.spec) for number, entry in history.items()}
    # Compare each revision with its predecessor. Without a retained predecessor, a revision shows no changes.
    stack = stack_of(service)
    written = load_written_values(state, vault, state.list_activated_deployments(stack))
    changes = {number: diff_service_specs(specs.get(number - 1, spec), spec, written) for number, spec in specs.items()}
    may_inspect = principal.has_permission(Permission.INSPECT, stack)

    views = []
    for number, entry in sorted(history.items(), reverse=True):
        view = RevisionView.from_sources(
            entry.value,
            service=service,
            number=number,
            image=entry.value.spec.template.image,
            replicas=entry.value.spec.replicas,
            mode=entry.value.spec.mode,
            current=number == current_number,
            changed=[change.key for change in changes[number]],
            changes=[change_view(change, may_inspect) for change in changes[number]],
        )
        views.append(view)
    return views


def change_view(change: FieldChange, may_inspect: bool) -> FieldChangeView:
    """Build the API representation of a changed field, whose values may need the `inspect` permission."""
    if may_inspect or change.key.startswith(VIEWER_VISIBLE_KEYS):
        return FieldChangeView.from_sources(change)
    before = None if change.before is None else HIDDEN
    after = None if change.after is None else HIDDEN
    return FieldChangeView(key=change.key, before=before, after=after)


def describe_node_inconsistencies(
    observed: ObservedState, service: Service, tasks: Iterable[Task], http_ports: Iterable[int] = HTTP_PORTS
) -> str:
    """Describe inconsistencies between nodes for a service: closed ports, or different images under one name.

    `tasks` are the tasks of the current revision that should run.
    """
    return "; ".join(
        [*describe_closed_ports(observed, service, http_ports), *_describe_image_mismatches(observed, service, tasks)]
    )


def describe_closed_ports(
    observed: ObservedState, service: Service, http_ports: Iterable[int] = HTTP_PORTS
) -> Iterator[str]:
    """Yield a message for each published or ingress port (`http_ports`) that some node does not serve."""
    alive = (node for node in observed.nodes.values() if node.liveness is Liveness.ALIVE)
    nodes = sorted(alive, key=lambda node: node.name)
    published = [(port.published or 0, port.protocol) for port in service.spec.template.published_ports]
    ingress = [(port, "tcp") for port in http_ports if service.spec.served_routes]

    for number, protocol in (*published, *ingress):
        reasons_by_node = {}
        for node in nodes:
            should_listen = node.serves_ingress or (number, protocol) in published
            # A published port may share its number with a program on another address. If not, the node reports it.
            may_share = (number, protocol) in published and number in node.ports.bound_addresses
            reason = node.node_problems.ports.get(number) if may_share else port_closed_reason(node, number, protocol)
            if should_listen and reason:
                reasons_by_node[node.name] = reason
        if reasons_by_node:
            first_reason = next(iter(reasons_by_node.values()))
            yield f"port {number} is not served on {', '.join(reasons_by_node)}: {first_reason}"


def port_closed_reason(node: ObservedNode, port: int, protocol: str = "tcp") -> str:
    """Return why a node does not serve a port, or an empty string if it does."""
    is_used_by_other_program = protocol == "tcp" and port in node.ports.others
    return node.node_problems.ports.get(port, "it is in use by another program" if is_used_by_other_program else "")


def _describe_image_mismatches(observed: ObservedState, service: Service, tasks: Iterable[Task]) -> Iterator[str]:
    """Yield a message if tasks on the same architecture run different images under one name."""
    # Node names by architecture and image id. One tag normally has a different image id on each architecture.
    by_architecture: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for task in tasks:
        node = observed.nodes.get(task.node)
        status = observed.status_of(task)
        if node is not None and node.facts is not None and status is not None and status.image_id:
            by_architecture[node.facts.architecture][status.image_id].add(node.name)
    for images in by_architecture.values():
        if len(images) > 1:
            where = ", ".join(f"{id_} on {' and '.join(sorted(names))}" for id_, names in sorted(images.items()))
            remedy = f"load one of them on all nodes, then 'swarmlet restart --rolling {service.id}'"
            yield f"its tasks run different images named '{service.spec.template.image}', {where}: {remedy}"
