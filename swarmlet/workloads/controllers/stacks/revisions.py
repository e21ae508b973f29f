"""Record stack revisions, and judge their outcome from committed state.

A revision is healthy once every service that it has changed has completed its rollout or its run. The last
`REVISIONS_MAX` revisions are kept, and always the last healthy one.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum

from msgspec import Struct

from swarmlet.model.databases import looks_like_database
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, Service, Stack
from swarmlet.model.observed import ObservedState
from swarmlet.model.revision_links import init_dependencies
from swarmlet.model.revisions import REASON_CHARS_MAX, RevisionOutcome, Rollout, RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stack_revisions import PendingStep, StackRevision
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.model.volume_claims import VolumeUsage, claims_of, list_written_volumes
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeClass
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.dependencies import job_run_awaited_by_deploy
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions

REVISIONS_MAX = 10
SMALL_VOLUME_BYTES = 512 << 20
"""A plain volume of this size is copied in seconds."""


class SnapshotChoice(StrEnum):
    """Which volumes get a snapshot before a deploy."""

    AUTO = "auto"
    """If the deploy may convert data: those on btrfs, where it is instant, and those of a small database."""
    ALL = "all"
    NONE = "none"


class Verdict(Struct, frozen=True):
    """The present outcome of a stack revision."""

    outcome: RevisionOutcome
    reason: str = ""
    needs_rollback: bool = False


class EndangeredDatabase(Struct, frozen=True):
    """A database service, the service that may convert its data, and the names of its volumes."""

    name: str
    writer: str
    volumes: set[str]


def judge_revision(state: ClusterState, revision: StackRevision) -> Verdict:
    """Return the outcome of a stack's current revision. One that has failed can still become healthy."""
    if not revision.applied_at:
        return Verdict(revision.outcome, revision.reason)  # its services have not been allowed to start

    changed_services = _list_named_services(state, revision.stack, revision.changed)
    failures = []
    for service in changed_services:
        failure = _find_failure(state, revision, service)
        if failure is not None:
            failures.append(failure)
    worst_failure = max(failures, key=lambda failure: failure.needs_rollback, default=None)

    if revision.outcome is RevisionOutcome.HEALTHY:
        # Only `on_crash_loop: rollback` revokes that.
        if worst_failure is not None and worst_failure.needs_rollback:
            return worst_failure
        return Verdict(RevisionOutcome.HEALTHY)
    if worst_failure is not None:
        return worst_failure
    is_done = all(is_rolled_out(state, service) for service in changed_services)
    return Verdict(RevisionOutcome.HEALTHY if is_done else RevisionOutcome.ROLLING)


def is_rolled_out(state: ClusterState, service: Service) -> bool:
    """Return whether all tasks of a service's revision have been healthy, or its job has succeeded."""
    if service.spec.job is not None:
        return bool(service.spec.job.schedule) or has_completed(state, service)
    rollout = _current_rollout(state, service)
    return rollout is not None and rollout.state is RolloutState.DONE


def has_completed(state: ClusterState, service: Service) -> bool:
    """Return whether a service or job has run to its end at its current revision."""
    if service.is_skipped:
        return True
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return run is not None and run.state is RunState.SUCCEEDED
    return set(_list_exit_codes(state, service)) == {0}  # it has tasks, and all have succeeded


def refresh_revision(state: ClusterState, revision: StackRevision) -> StackRevision:
    """Return a stack's current revision with its services as they run now.

    Otherwise a rollback would, for example, undo the rotation of a password. A failed revision keeps what has failed.
    """
    verdict = judge_revision(state, revision)
    services = list_services(state, revision.stack)
    completed_names = tuple(service.spec.name for service in services if has_completed(state, service))
    fields: dict[str, object] = {"outcome": verdict.outcome, "reason": verdict.reason, "completed": completed_names}
    if verdict.outcome not in (RevisionOutcome.FAILED, RevisionOutcome.ABORTED):
        fields["services"] = index_specs_by_name(services)
    return revision.model_copy(update=fields)


def list_services(state: ClusterState, stack: StackName) -> list[Service]:
    """Return a stack's services, sorted by name."""
    if stack not in state.stacks:
        return []
    return _list_named_services(state, stack, state.stacks[stack].value.services)


def index_specs_by_name(services: Iterable[Service]) -> dict[str, ServiceSpec]:
    """Return the services' specs by name, as a stack revision stores them."""
    return {service.spec.name: service.spec for service in services}


def next_revision_number(state: ClusterState, stack: StackName) -> int:
    """Return the number for a stack's next revision."""
    return max(state.stack_revisions.get(stack, ()), default=0) + 1


def check_no_pending_revision(state: ClusterState, stack: StackName) -> None:
    """Raise `AdmissionError` while a stack's volumes are being saved for a deploy, or restored for a rollback."""
    for stored in state.stack_revisions.get(stack, {}).values():
        if stored.value.pending:
            message = (
                f"revision {stored.value.number} of {stack} waits for its {stored.value.pending}: try again when that "
                f"has ended, or see 'swarmlet stack history {stack}'"
            )
            raise AdmissionError(AdmissionRefusal("revision-pending", stored.key, message, RefusalKind.CONFLICT))


def find_data_writers(state: ClusterState, after: Mapping[ServiceId, Service]) -> Iterator[str]:
    """Yield the names of the services that may convert a stack's data when they change to `after`."""
    init_names = _list_init_services(index_specs_by_name(after.values()))
    for id_, service in after.items():
        spec = service.spec
        stored = state.services.get(id_)
        before = stored.value if stored else None
        # A service that was held has not started its revision yet, so it counts as changed.
        is_unchanged = before is not None and before.revision == service.revision and not before.hold
        if service.is_skipped or is_unchanged:
            continue

        # Any service that runs to completion may be a migration.
        is_run_by_deploy = spec.name in init_names or (spec.job is not None and not spec.job.schedule)
        if is_run_by_deploy or (before is not None and has_completed(state, before)):
            yield spec.name
            continue

        # A new image may convert the files that it finds.
        has_new_image = before is None or bool(before.hold) or before.spec.template.image != spec.template.image
        if has_new_image and list_written_volumes(state, service):
            yield spec.name


def list_volume_groups(state: ClusterState, stack: StackName) -> list[list[Volume]]:
    """Return the managed volumes with data that a stack owns and mounts, by placement group."""
    usage = VolumeUsage(state)
    groups: dict[str, list[Volume]] = {}
    for volume in sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name):
        if volume.is_provisioned and volume.volume_class in MANAGED_CLASSES and usage.services_of(volume):
            group = usage.group_of(volumes=(volume.name,))
            group_name = group.volumes[0]
            groups.setdefault(group_name, []).append(volume)
    return list(groups.values())


def find_endangered_databases(
    state: ClusterState, stack: StackName, specs: Mapping[str, ServiceSpec], writers: Sequence[str]
) -> Iterator[EndangeredDatabase]:
    """Yield the running databases whose data one of a deploy's data writers may convert."""
    if not writers:
        return
    migrations = _list_init_services(specs)
    for name, spec in specs.items():
        stored = state.services.get(service_id(stack, name))
        # Migrations often use the database's image.
        is_database = looks_like_database(spec) and name not in migrations
        if stored is None or not is_database:
            continue
        # The data may be converted by the database's own new image, or by any migration.
        converters = [writer for writer in writers if writer == name or writer in migrations]
        if converters:
            volume_names = {claim.name for claim in claims_of(state, stored.value, 1)}
            yield EndangeredDatabase(name, converters[0], volume_names)


def list_small_volumes(state: ClusterState, observed: ObservedState, stack: StackName) -> frozenset[str]:
    """Return the names of a stack's volumes that are known to be small."""
    names = set()
    for volume in state.volumes_of_stack(stack):
        report = observed.copy_report(volume.node, volume.id)
        if report and report.used_bytes is not None and report.used_bytes <= SMALL_VOLUME_BYTES:
            names.add(volume.name)
    return frozenset(names)


def select_default_snapshots(
    state: ClusterState, stack: StackName, after: Collection[Service], writers: Sequence[str], small: frozenset[str]
) -> list[Volume]:
    """Return the volumes for `SnapshotChoice.AUTO`. A part of a placement group would be of no use."""
    if not writers:
        return []
    endangered_names: set[str] = set()
    for database in find_endangered_databases(state, stack, index_specs_by_name(after), writers):
        endangered_names |= database.volumes
    # The snapshot waits for a conversion to btrfs, so such a volume counts as converted already.
    converting_names = list_pending_conversions(state, after)

    selected: list[Volume] = []
    for group in list_volume_groups(state, stack):
        plain_names = {volume.name for volume in group if volume.volume_class is not VolumeClass.BTRFS}
        plain_names -= converting_names
        # On btrfs a snapshot is instant. Plain volumes must be copied, which is done only for a small database.
        is_instant = not plain_names
        is_endangered = any(volume.name in endangered_names for volume in group)
        if is_instant or (is_endangered and plain_names <= small):
            selected += group
    return selected


def build_succession(state: ClusterState, revision: StackRevision, now: float) -> Transaction:
    """Return the step that makes a revision the current one, closes its predecessor and prunes the history."""
    history = state.stack_revisions.get(revision.stack, {})
    service_names = tuple(sorted(revision.services))
    stack = Stack(name=revision.stack, services=service_names, deployed_at=now, revision_number=revision.number)
    steps = [build_write(stack, state.stacks.get(stack.name)), build_write(revision, history.get(revision.number))]

    # The predecessor keeps its specs as they ran last, which is what a rollback should return to.
    predecessor = state.current_stack_revision(revision.stack)
    if predecessor:
        closed = refresh_revision(state, predecessor.value)
        outcome = RevisionOutcome.SUPERSEDED if closed.outcome is RevisionOutcome.ROLLING else closed.outcome
        fields = {"outcome": outcome, "ended_at": closed.ended_at or now, "pending": PendingStep.NONE, "operations": ()}
        steps.append(build_write(closed.model_copy(update=fields), predecessor))

    steps += prune_revisions(state, revision.stack)
    return merge_all(steps)


def prune_revisions(state: ClusterState, stack: StackName) -> Iterator[Transaction]:
    """Yield the deletions that make room for one more revision."""
    history: Mapping[int, Versioned[StackRevision]] = state.stack_revisions.get(stack, {})
    if not history:
        return
    protected_numbers = {state.stacks[stack].value.revision_number}
    last_healthy = state.last_healthy_stack_revision(stack, next_revision_number(state, stack))
    if last_healthy is not None:
        protected_numbers.add(last_healthy.number)  # the target of the next rollback

    excess = max(0, len(history) + 1 - REVISIONS_MAX)
    for number in sorted(history)[:excess]:
        if number not in protected_numbers:
            yield history[number].build_delete()


def _list_named_services(state: ClusterState, stack: StackName, names: Iterable[str]) -> list[Service]:
    """Return the named services, leaving out any that do not exist."""
    services = []
    for name in names:
        stored = state.services.get(service_id(stack, name))
        if stored is not None:
            services.append(stored.value)
    return services


def _list_init_services(specs: Mapping[str, ServiceSpec]) -> set[str]:
    names: set[str] = set()
    for spec in specs.values():
        names.update(init_dependencies(spec))
    return names


def _current_rollout(state: ClusterState, service: Service) -> Rollout | None:
    """Return the rollout of the service's current revision, or None if the leader has not started it yet."""
    stored = state.rollouts.get(service.id)
    return stored.value if stored and stored.value.revision == service.revision else None


def _list_exit_codes(state: ClusterState, service: Service) -> list[int | None]:
    """Return the stored exit code of each task of the service's revision; None for a task that has none."""
    exit_codes = []
    for stored in state.tasks_of(service.id):
        task = stored.value
        if task.desired is DesiredTaskState.RUN and task.revision == service.revision:
            exit_codes.append(task.final_exit_code)
    return exit_codes


def _find_failure(state: ClusterState, revision: StackRevision, service: Service) -> Verdict | None:
    """Return the verdict on a stack revision if a service that it has changed has failed or was rolled back."""
    name = service.spec.name
    deployed_hash = revision.changed[name]
    rollout = _current_rollout(state, service)

    def fail(reason: str, *, rolls_back: bool) -> Verdict:
        needs_rollback = rolls_back and not revision.rollback_to  # a rollback is never rolled back
        return Verdict(RevisionOutcome.FAILED, f"{name}: {reason}"[:REASON_CHARS_MAX], needs_rollback)

    # The service has left the deployed revision. If it has rolled itself back, the rest of the stack must follow.
    if service.revision != deployed_hash:
        if rollout is None or not rollout.rollback or rollout.reverts != deployed_hash:
            return None
        undone = state.history.get(service.id, {}).get(rollout.number - 1)
        if undone and undone.value.outcome is RevisionOutcome.FAILED:
            return fail(undone.value.reason, rolls_back=True)
        return Verdict(RevisionOutcome.ABORTED, f"{name} was rolled back by hand")

    # Its rollout has failed and paused. A rollout that an earlier deploy began does not undo this deploy.
    if rollout and rollout.state is RolloutState.PAUSED and not rollout.is_paused_manually:
        wants_rollback = service.spec.rollout.update.failure_action is FailureAction.ROLLBACK
        return fail(rollout.reason, rolls_back=wants_rollback and name not in revision.inherited)

    # It is an init service or a job, and its run has failed.
    if revision.outcome is RevisionOutcome.HEALTHY:
        return None
    run_failure = _describe_failed_run(state, service)
    if not run_failure:
        return None
    is_required = False
    for spec in revision.services.values():
        if name not in spec.depends_on or name in spec.optional_dependencies:
            continue
        if spec.name in revision.changed:
            return None  # this dependent fails in turn, and its own policy applies
        is_required = True
    return fail(run_failure, rolls_back=is_required)


def _describe_failed_run(state: ClusterState, service: Service) -> str:
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return f"run {run.number} has failed: {run.reason}" if run and run.state is RunState.FAILED else ""
    for exit_code in _list_exit_codes(state, service):
        if exit_code:
            return f"it exited with status {exit_code}"
    return ""
