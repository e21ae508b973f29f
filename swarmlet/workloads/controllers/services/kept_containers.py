"""Decide which stopped tasks keep their containers, so that they are resumed instead of replaced.

Compose replaces a container only when its service changes, and programs rely on the files in it. So a replica's last
task is kept for as long as the replica has no other, whatever has stopped it: a stop or restart, sleep, a snapshot, a
lost lease or preemption. The exceptions are listed in `_may_resume`.

- A task is resumed only after its node has confirmed the stop. Its `resumptions` then rise, so that no report from
  before counts any longer (`ObservedState.status_of`).
- After a stop or restart, the replica waits for room on its container's node, since the user expects those files.
  In all other cases it runs elsewhere if it must.
"""

from collections import defaultdict
from collections.abc import Iterable

from swarmlet.model.ids import ServiceId, TaskId, stack_of
from swarmlet.model.objects import Service, StopCode, Task
from swarmlet.model.observed import Phase
from swarmlet.model.releases.versions import VERSIONED_FEATURES
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import volume_problem
from swarmlet.workloads.controllers.nodes.eligibility import find_eviction_reason, is_stop_first
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import SlotKey, TaskRecord, slot_key

DISCARDING_CODES = frozenset({StopCode.SERVICE_REMOVED, StopCode.SCALED_DOWN, StopCode.UNKNOWN_EXIT})
"""Compose removes the container in the first two cases. In the last, the stopped tasks count the attempts."""
SALT_SEPARATOR = "."
"""Only the part of a template's salt before this character identifies its containers."""


def can_run_in_container(task: Task, service: Service) -> bool:
    """Return whether the task's container is the one that the service would create."""
    if task.revision == service.revision:
        return True
    return _describe_container(task.template) == _describe_container(service.spec.template)


def _describe_container(template: TaskTemplate) -> TaskTemplate:
    """Return a template without the parts that a new revision can change in an existing container.

    Secrets and configs are written before each start. Only a relative path is mounted from a place of its own version.
    """
    files = tuple(file if file.path else file.model_copy(update={"value": ""}) for file in template.files)
    salt, _, _ = template.salt.partition(SALT_SEPARATOR)
    return template.model_copy(update={"linked_revisions": {}, "files": files, "salt": salt})


def extend_salt(template: TaskTemplate, addition: str) -> str:
    """Return a salt that makes a new revision of a template, which runs in the same containers."""
    salt, _, _ = template.salt.partition(SALT_SEPARATOR)
    return f"{salt}{SALT_SEPARATOR}{addition}"


def can_roll_in_place(state: ClusterState, service: Service) -> bool:
    """Return whether a rollout can restart the service's containers without more downtime than replacing them."""
    spec = service.spec
    if not can_resume_tasks(state) or spec.rollout.blue_green or not spec.max_unavailable.count_for(spec.replicas):
        return False
    running_count = sum(stored.value.may_start for stored in state.tasks_of(service.id))
    return service.is_stopped or is_stop_first(spec) or running_count != 1


def list_needed_containers(inputs: ReconcileInput, tasks: Iterable[Task]) -> list[Task]:
    """Return those of some tasks whose containers run, or are kept to run again.

    Jobs, finished work and temporary clones need none.
    """
    view = ClusterView.from_input(inputs)
    kept_ids: dict[ServiceId, set[TaskId]] = {}
    needed_tasks = []
    for task in tasks:
        stored = view.state.services.get(task.service)
        if stored is None or task.is_finite or view.state.is_temporary_clone(stored.value.stack):
            continue
        if task.service not in kept_ids:
            last_stopped = find_last_stopped(view, stored.value).values()
            kept_records = (select_container(records, stored.value) for records in last_stopped)
            kept_ids[task.service] = {record.id for record in kept_records if record}
        if task.may_start or task.id in kept_ids[task.service]:
            needed_tasks.append(task)
    return needed_tasks


def can_resume_tasks(state: ClusterState) -> bool:
    """Return whether every node's version can resume a task."""
    return state.active_feature_level >= VERSIONED_FEATURES["Task.resumptions"].level


def find_last_stopped(view: ClusterView, service: Service) -> dict[SlotKey, list[TaskRecord]]:
    """Return the resumable tasks of each slot (replica) without a running task, best first.

    Only the tasks that were stopped last qualify. There are several if a service was stopped during a rollout.
    """
    if not can_resume_tasks(view.state):
        return {}
    running_slots: set[SlotKey] = set()
    stopped_by_slot: dict[SlotKey, list[TaskRecord]] = defaultdict(list)
    for record in view.tasks_of(service.id):
        key = slot_key(record.task, service.spec.mode)
        if record.should_run:
            running_slots.add(key)
        else:
            stopped_by_slot[key].append(record)

    resumable_by_slot = {}
    for key in sorted(stopped_by_slot.keys() - running_slots):
        records = stopped_by_slot[key]
        last_stopped_at = max(record.task.stopped_at for record in records)
        last_stopped = [record for record in records if record.task.stopped_at == last_stopped_at]
        resumable = [record for record in last_stopped if _may_resume(view, service, record)]
        if resumable:
            # The sort is stable, so among equals the oldest container comes first, which has served the longest.
            resumable_by_slot[key] = sorted(resumable, key=lambda record: record.on_lost_node)
    return resumable_by_slot


def select_container(records: Iterable[TaskRecord], service: Service) -> TaskRecord | None:
    """Return the first of a replica's stopped tasks whose container suits the service's revision, if any."""
    return next((record for record in records if can_run_in_container(record.task, service)), None)


def _may_resume(view: ClusterView, service: Service, record: TaskRecord) -> bool:
    """Return whether a stopped task may run again on its node."""
    task = record.task
    if task.stop_code in DISCARDING_CODES or record.node is None:
        return False
    # A container's mounts are fixed, and a volume has another directory after a move or a restore.
    if volume_problem(view.state, task) or _is_pod_leaving(view, task):
        return False
    return not find_eviction_reason(task, record.node, service, view.eligibility, view.now)


def _is_pod_leaving(view: ClusterView, task: Task) -> bool:
    """Return whether another member of a task's pod was asked to move. Resuming the task would draw that one back."""
    for member in view.pods.members.get((stack_of(task.service), task.template.pod), ()):
        own_tasks = [record.task for record in view.tasks_of(member.id) if record.task.slot == task.slot]
        latest = max(own_tasks, key=lambda other: (other.may_start, other.stopped_at), default=None)
        if latest is not None and latest.relocate and latest.node == task.node:
            return True
    return False


def is_node_usable(record: TaskRecord) -> bool:
    """Return whether a stopped task's node responds, and has no fault that would keep the container from starting."""
    node = record.node
    if node is None or not node.is_up or not node.is_alive:
        return False
    lacks_log = node.observed is not None and node.observed.connectivity.lacks_log
    return not (node.disk_failed or lacks_log or node.is_damaged_for(record.task.template))


def is_stop_confirmed(record: TaskRecord) -> bool:
    """Return whether the task's node reports that its container has stopped."""
    return record.phase is Phase.STOPPED


def is_awaited_on_its_node(record: TaskRecord, service: Service) -> bool:
    """Return whether the replica waits for room on the node of its container, rather than running elsewhere."""
    return record.is_retired(service) and is_node_usable(record)


def describe_wait(view: ClusterView, service: Service, record: TaskRecord) -> str:
    """Return why a replica waits before its stopped task is resumed or replaced; empty if it does not.

    Every wait has a deadline, after which the replica gets a new container. The exception is a container that is still
    stopping beside the replica's volumes, since no other could start either.
    """
    node = record.node
    assert node is not None
    node_name = view.node_name(record.task.node)
    if not node.is_up or not node.is_alive:
        # A running task would be given the same time. The placement explains a wait for the node with the volumes.
        has_data = bool(view.data_of(service, record.task.slot))
        if has_data or not record.is_retired(service) or view.is_overdue(node, service):
            return ""
        return f"waits for {node_name}, which has its container, for up to {view.replace_after_s(service):g} s"

    # A preempted task's node is full, so waiting would only delay its start on another one.
    if is_stop_confirmed(record) or not is_node_usable(record) or record.task.stop_code is StopCode.PREEMPTED:
        return ""
    wait = f"waits until its container on {node_name} has stopped"
    if record.status is not None and view.data_of(service, record.task.slot):
        return wait
    # A node that has just returned learns of the stop only now.
    noticed_at = max(record.task.stopped_at, node.node.status_since)
    gives_up_at = noticed_at + record.task.template.stop_timeout_s + view.settings.unknown_after_s
    view.schedule_reconcile(gives_up_at)
    return wait if view.now < gives_up_at else ""
