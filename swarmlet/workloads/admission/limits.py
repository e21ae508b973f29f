"""Per-stack limits on tasks and on stored bytes. They are part of the stack's policy (`model.policy`).

- Only a user's request is refused, and only if it grows the stack. The cluster's own changes are never checked, so a
  stack that is over a limit still heals, rolls out and rolls back.
- Tasks are therefore counted in advance: each service counts with the most tasks that it can reach without a further
  request, such as the maximum of its autoscaling range.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Protocol

from swarmlet.model.deployments import DEPLOYMENTS
from swarmlet.model.frozen import encode
from swarmlet.model.ids import ServiceId, stack_of
from swarmlet.model.kinds import kind_of
from swarmlet.model.objects import STACKS
from swarmlet.model.policy import describe_exceeded_limit
from swarmlet.model.quantities import format_size
from swarmlet.model.releases.tolerant_decoding import extract_string_field
from swarmlet.model.revisions import HISTORY
from swarmlet.model.service.job import ConcurrencyPolicy
from swarmlet.model.spec import ServiceMode, ServiceSpec
from swarmlet.model.spec_size import BYTES_PER_TASK, measure_spec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import STATUS_CHANGE_BYTES, Transaction
from swarmlet.workloads.admission.change import AdmissionReview, Initiator
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.ports import current_and_rollback_specs
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.services import CONCURRENT_RUNS_MAX
from swarmlet.workloads.admission.volumes import count_concurrent_tasks


class StoredSizes(Protocol):
    """The sizes of the objects in the store."""

    size_bytes: int

    def size_bytes_of(self, key: str) -> int:
        """Return an object's size, or 0 if it is absent."""


def check_task_limit(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a request for more or larger tasks than the stack may have."""
    state = review.state
    change = review.change
    is_exempt = review.initiator is Initiator.CLUSTER or change.restarts or change.rotates_to
    if is_exempt or not change.services:
        return
    # All services of a change belong to one stack.
    stack = stack_of(min(change.services))
    service_ids = list(change.services)
    service_ids += [id_ for id_ in change.unchanged_services(state) if stack_of(id_) == stack]

    # Count the most tasks, and the largest spec, that each service can reach before the change.
    task_counts = Counter[ServiceId]()
    spec_sizes = Counter[ServiceId]()
    existing_ids = [id_ for id_ in service_ids if id_ in state.services]
    for id_, spec, _ in current_and_rollback_specs(state, existing_ids):
        task_counts[id_] = max(task_counts[id_], _count_tasks(state, spec), _count_tasks_of_runs(state, id_))
        spec_sizes[id_] = max(spec_sizes[id_], measure_spec(spec))
    one_off_counts = _count_active_one_offs(state, service_ids)
    count_before, size_before = _sum_tasks_and_sizes(task_counts + one_off_counts, spec_sizes)

    # Count again with the change. A service keeps its former count if that is higher, since its rollout may be rolled
    # back.
    for id_, spec in change.services.items():
        if change.is_one_off:
            one_off_counts[id_] += 1
        else:
            task_counts[id_] = max(task_counts[id_], _count_tasks(state, spec))
        spec_sizes[id_] = max(spec_sizes[id_], measure_spec(spec))
    count, size_bytes = _sum_tasks_and_sizes(task_counts + one_off_counts, spec_sizes)

    # The limit bounds the number of tasks, and the total size of their specs at an average of `BYTES_PER_TASK` each. A
    # stack that already exceeds either may stay as large as it is.
    limit = effective_policy(state, stack).tasks_max
    assert limit is not None
    size_budget_bytes = max(limit, count) * BYTES_PER_TASK
    size_bytes_max = max(size_budget_bytes, size_before)
    if count > max(limit, count_before):
        usage = f"would have up to {count:,} tasks"
        yield _refusal(stack, describe_exceeded_limit(stack, usage, f"{limit:,}", "--max-tasks N"))
    elif size_bytes > size_bytes_max:
        usage = f"would have {count:,} tasks with {format_size(size_bytes)} of settings together"
        allowed = f"{limit:,} tasks of {format_size(BYTES_PER_TASK)}"
        yield _refusal(stack, describe_exceeded_limit(stack, usage, allowed, "--max-tasks N"))


def check_stored_bytes(state: ClusterState, store: StoredSizes, transaction: Transaction) -> None:
    """Raise `AdmissionError` if a user's transaction grows a stack beyond its limit in the cluster state."""
    for stack, growth_bytes in _measure_growth(state, transaction).items():
        limit = effective_policy(state, stack).state_bytes_max
        assert limit is not None
        # Skip objects without a stack, and stacks that do not grow. Also skip the slow measurement of a stack while the
        # whole store is below the stack's limit.
        if not stack or growth_bytes <= 0 or store.size_bytes + growth_bytes <= limit:
            continue
        size_bytes = measure_stored_bytes(state, store, stack) + growth_bytes
        if size_bytes > limit:
            usage = f"would take {format_size(size_bytes)} of the cluster state"
            message = describe_exceeded_limit(stack, usage, format_size(limit), "--max-state SIZE")
            raise AdmissionError(_refusal(stack, message))


def measure_stored_bytes(state: ClusterState, store: StoredSizes, stack: str) -> int:
    """Return the size of a stack's objects in the store, including the templates that they share."""
    keys: set[str] = set()
    for prefix, table in state.tables.items():
        stack_field = table.kind.stack  # the field that names an object's stack; None for cluster-wide objects
        if stack_field is None:
            continue
        for name, stored in table.objects.items():
            if stack_field.find(stored.value) == stack:
                keys.add(prefix + name)

    # Specs and task templates are stored once and referenced by key. A shared spec in turn references a template.
    shared_keys = _find_references(state, keys)
    shared_keys |= _find_references(state, shared_keys)
    return sum(map(store.size_bytes_of, keys | shared_keys))


def _measure_growth(state: ClusterState, transaction: Transaction) -> Counter[str]:
    """Return by how many bytes a transaction grows each stack. An object's size includes its template.

    A new revision of the same size thus adds nothing. Revision histories are not counted, because their length is
    fixed.
    """
    growth = Counter[str]()
    for key, value in transaction.final_values().items():
        kind = kind_of(key)
        if kind is None or kind.stack is None or kind.prefix in (HISTORY, DEPLOYMENTS):
            continue
        stored = state.tables[kind.prefix].objects.get(key.removeprefix(kind.prefix))
        if stored:
            old_stack = kind.stack.find(stored.value)
            # Count the old object as a little larger than it is. It may then always grow by that much, so that a full
            # stack can still be stopped or scaled down.
            growth[old_stack] -= len(encode(stored.value)) + STATUS_CHANGE_BYTES
        if value is not None:
            new_stack = kind.stack.parse(extract_string_field(value, kind.stack.field)) or ""
            growth[new_stack] += len(value)
    return growth


def _sum_tasks_and_sizes(counts: Counter[ServiceId], sizes: Counter[ServiceId]) -> tuple[int, int]:
    """Return the number of tasks, and the sum of their specs' sizes."""
    return counts.total(), sum(count * sizes[id_] for id_, count in counts.items())


def _count_tasks(state: ClusterState, spec: ServiceSpec) -> int:
    """Return the most tasks that a service can have without a further request.

    A job counts all its completions, since an active run keeps its finished tasks.
    """
    if spec.mode is ServiceMode.GLOBAL:
        count = max(1, len(state.nodes))
    elif spec.job:
        count = spec.job.completions
    else:
        count = count_concurrent_tasks(spec)
    allows_overlap = spec.job is not None and spec.job.concurrency is ConcurrencyPolicy.ALLOW
    return count * CONCURRENT_RUNS_MAX if allows_overlap else count


def _count_tasks_of_runs(state: ClusterState, service: ServiceId) -> int:
    """Count the tasks of a job's active runs. A run keeps its number of completions even if the job has changed."""
    return sum(run.value.completions for run in state.job_runs_of(service) if run.value.state.is_active)


def _count_active_one_offs(state: ClusterState, services: Iterable[ServiceId]) -> Counter[ServiceId]:
    """Count the active one-off commands (`swarmlet run`) of each service."""
    counts = Counter[ServiceId]()
    for id_ in services:
        for run in state.one_off_runs_of(id_):
            if run.value.state.is_active:
                counts[id_] += 1
    return counts


def _find_references(state: ClusterState, keys: Iterable[str]) -> set[str]:
    """Return the store keys of the shared specs and templates that the objects with these keys refer to."""
    references = set[str]()
    for key in keys:
        references.update(state.references.references_of(key))
    return references


def _refusal(stack: str, message: str) -> AdmissionRefusal:
    return AdmissionRefusal("stack-limit", STACKS + stack, message, RefusalKind.CONFLICT)
