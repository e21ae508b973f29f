"""Record stack revisions (one per deploy or rollback of a stack), and decide whether each is healthy or has failed.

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
"""How many revisions of a stack are kept."""
SMALL_VOLUME_BYTES = 512 << 20
"""The size up to which a volume counts as small: even without btrfs, copying it for a snapshot takes seconds."""


class SnapshotChoice(StrEnum):
    """Which volumes get a snapshot before a deploy."""

    AUTO = "auto"
    """Only if the deploy may migrate data: volumes on btrfs, where a snapshot is instant, and small databases."""
    ALL = "all"
    NONE = "none"


class Verdict(Struct, frozen=True):
    """The present outcome of a stack revision."""

    outcome: RevisionOutcome
    reason: str = ""
    needs_rollback: bool = False
    """Whether the cluster should roll the whole stack back."""


class EndangeredDatabase(Struct, frozen=True):
    """A database service whose data a deploy may change in a way that the previous release cannot read."""

    name: str
    writer: str
    """The service that may change the data: a migration, or the database itself with a new image."""
    volumes: set[str]


def judge_revision(state: ClusterState, revision: StackRevision) -> Verdict:
    """Return the outcome of a stack's current revision, derived from the services that it has changed.

    The outcome is not final: a failed revision can still become healthy.
    """
    if not revision.applied_at:
        return Verdict(revision.outcome, revision.reason)  # its services have not been allowed to start

    changed_services = _list_named_services(state, revision.stack, revision.changed)
    failures = []
    for service in changed_services:
        failure = _find_failure(state, revision, service)
        if failure is not None:
            failures.append(failure)
    # Prefer a failure that calls for a rollback over one that does not.
    worst_failure = max(failures, key=lambda failure: failure.needs_rollback, default=None)

    if revision.outcome is RevisionOutcome.HEALTHY:
        # A healthy revision stays healthy, unless a service was rolled back later by `on_crash_loop: rollback`.
        if worst_failure is not None and worst_failure.needs_rollback:
            return worst_failure
        return Verdict(RevisionOutcome.HEALTHY)
    if worst_failure is not None:
        return worst_failure
    is_done = all(is_rolled_out(state, service) for service in changed_services)
    return Verdict(RevisionOutcome.HEALTHY if is_done else RevisionOutcome.ROLLING)


def is_rolled_out(state: ClusterState, service: Service) -> bool:
    """Return whether a service has finished its rollout, or a job has succeeded. A scheduled job always counts."""
    if service.spec.job is not None:
        return bool(service.spec.job.schedule) or has_completed(state, service)
    rollout = _current_rollout(state, service)
    return rollout is not None and rollout.state is RolloutState.DONE


def has_completed(state: ClusterState, service: Service) -> bool:
    """Return whether a service or job has run to a successful end at its current revision."""
    if service.is_skipped:
        return True  # this revision has run on the stack's data before, and so is not run again
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return run is not None and run.state is RunState.SUCCEEDED
    return set(_list_exit_codes(state, service)) == {0}  # it has tasks, and all have succeeded


def refresh_revision(state: ClusterState, revision: StackRevision) -> StackRevision:
    """Return a stack's current revision, updated with its outcome and with the specs that its services have now.

    Specs also change between deploys, for example when a password is rotated. A later rollback to this revision must
    not undo that. A failed or aborted revision keeps its original specs, as the record of what went wrong.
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


def find_data_writers(state: ClusterState, new_services: Mapping[ServiceId, Service]) -> Iterator[str]:
    """Yield the names of the "data writers" of a deploy: the services that may migrate or upgrade the stack's data.

    `new_services` are the services as the deploy will store them.
    """
    init_names = _list_init_services(index_specs_by_name(new_services.values()))
    for id_, service in new_services.items():
        spec = service.spec
        stored = state.services.get(id_)
        old_service = stored.value if stored else None
        # A service with a hold was deployed earlier but has not been allowed to start yet, so it counts as changed.
        is_unchanged = old_service is not None and old_service.revision == service.revision and not old_service.hold
        if service.is_skipped or is_unchanged:
            continue

        # Any service that runs once and exits may be a migration: an init service, an unscheduled job, or a service
        # whose previous revision has exited successfully.
        is_run_by_deploy = spec.name in init_names or (spec.job is not None and not spec.job.schedule)
        if is_run_by_deploy or (old_service is not None and has_completed(state, old_service)):
            yield spec.name
            continue

        # A new image may upgrade the format of the files in the volumes that it writes to. The image of a service that
        # is still on hold has not run yet, so it counts as new.
        old_image = old_service.spec.template.image if old_service and not old_service.hold else None
        if spec.template.image != old_image and list_written_volumes(state, service):
            yield spec.name


def list_volume_groups(state: ClusterState, stack: StackName) -> list[list[Volume]]:
    """Return the stack's provisioned, mounted volumes that the cluster manages, by placement group.

    A placement group consists of the volumes that must be on one node because services mount them together.
    """
    usage = VolumeUsage(state)
    groups: dict[str, list[Volume]] = {}
    for volume in sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name):
        if volume.is_provisioned and volume.volume_class in MANAGED_CLASSES and usage.services_of(volume):
            group = usage.group_of(volumes=(volume.name,))
            group_name = group.volumes[0]
            groups.setdefault(group_name, []).append(volume)
    return list(groups.values())


def find_endangered_databases(
    state: ClusterState, stack: StackName, specs: Mapping[str, ServiceSpec], data_writers: Sequence[str]
) -> Iterator[EndangeredDatabase]:
    """Yield the deployed databases whose data a deploy may change incompatibly.

    `data_writers` are the names of the services that may migrate or upgrade data, from `find_data_writers`.
    """
    if not data_writers:
        return
    init_names = _list_init_services(specs)
    for name, spec in specs.items():
        stored = state.services.get(service_id(stack, name))
        # An init service is not a database even if it has a database's image, which migrations often use as a client.
        is_database = looks_like_database(spec) and name not in init_names
        if stored is None or not is_database:
            continue
        # The data may be changed by the database's own new image, or by an init service, which may be a migration.
        migrating_names = [writer for writer in data_writers if writer == name or writer in init_names]
        if migrating_names:
            first_replica_claims = claims_of(state, stored.value, slot=1)
            volume_names = {claim.name for claim in first_replica_claims}
            yield EndangeredDatabase(name, migrating_names[0], volume_names)


def list_small_volumes(state: ClusterState, observed: ObservedState, stack: StackName) -> frozenset[str]:
    """Return the names of a stack's volumes that are known to be small."""
    names = set()
    for volume in state.volumes_of_stack(stack):
        report = observed.copy_report(volume.node, volume.id)
        if report and report.used_bytes is not None and report.used_bytes <= SMALL_VOLUME_BYTES:
            names.add(volume.name)
    return frozenset(names)


def select_default_snapshots(
    state: ClusterState,
    stack: StackName,
    new_services: Collection[Service],
    data_writers: Sequence[str],
    small_volumes: frozenset[str],
) -> list[Volume]:
    """Return the volumes that get a snapshot before a deploy under `SnapshotChoice.AUTO`.

    Volumes that are used together (a placement group) are selected as a whole, since restoring only some of them would
    leave the data inconsistent.
    """
    if not data_writers:
        return []
    endangered_names: set[str] = set()
    for database in find_endangered_databases(state, stack, index_specs_by_name(new_services), data_writers):
        endangered_names |= database.volumes
    # A volume that is about to be converted to btrfs counts as btrfs, because its snapshot waits for the conversion.
    becoming_btrfs_names = list_pending_conversions(state, new_services)

    selected: list[Volume] = []
    for group in list_volume_groups(state, stack):
        names_to_copy = {volume.name for volume in group if volume.volume_class is not VolumeClass.BTRFS}
        names_to_copy -= becoming_btrfs_names
        # A snapshot on btrfs is instant, so it is always taken. Other volumes must be copied in full, which is done
        # only if the group has an endangered database and all volumes to copy are small.
        is_snapshot_instant = not names_to_copy
        is_endangered = any(volume.name in endangered_names for volume in group)
        if is_snapshot_instant or (is_endangered and names_to_copy.issubset(small_volumes)):
            selected += group
    return selected


def build_revision_activation(state: ClusterState, revision: StackRevision, now: float) -> Transaction:
    """Return the transaction that makes `revision` the stack's current one, and prunes the history."""
    history = state.stack_revisions.get(revision.stack, {})
    service_names = tuple(sorted(revision.services))
    stack = Stack(name=revision.stack, services=service_names, deployed_at=now, revision_number=revision.number)
    steps = [build_write(stack, state.stacks.get(stack.name)), build_write(revision, history.get(revision.number))]

    # Finalize the previous revision's record. Store its services' specs as they are now, because those are what a
    # rollback to it should restore.
    predecessor = state.current_stack_revision(revision.stack)
    if predecessor:
        refreshed = refresh_revision(state, predecessor.value)
        outcome = RevisionOutcome.SUPERSEDED if refreshed.outcome is RevisionOutcome.ROLLING else refreshed.outcome
        fields = {
            "outcome": outcome,
            "ended_at": refreshed.ended_at or now,
            "pending": PendingStep.NONE,
            "operations": (),
        }
        steps.append(build_write(refreshed.model_copy(update=fields), predecessor))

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
        protected_numbers.add(last_healthy.number)  # the revision that a rollback would return to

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
    """Return the names of the services that others wait for with `service_completed_successfully`."""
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
    """Return the stack revision's verdict if this service, which it has changed, has failed or was rolled back."""
    name = service.spec.name
    deployed_hash = revision.changed[name]
    rollout = _current_rollout(state, service)

    def build_failure(reason: str, *, rolls_back: bool) -> Verdict:
        needs_rollback = rolls_back and not revision.rollback_to  # a rollback is never rolled back
        return Verdict(RevisionOutcome.FAILED, f"{name}: {reason}"[:REASON_CHARS_MAX], needs_rollback)

    # Case 1: the service no longer has the revision that this deploy gave it. That matters only if it was rolled back
    # from that revision. An automatic rollback marks the reverted revision as failed, and the stack must then follow.
    if service.revision != deployed_hash:
        if rollout is None or not rollout.rollback or rollout.reverts != deployed_hash:
            return None
        # The rollback added an entry to the service's history, so the entry before it is the reverted revision.
        reverted_revision = state.history.get(service.id, {}).get(rollout.number - 1)
        if reverted_revision and reverted_revision.value.outcome is RevisionOutcome.FAILED:
            return build_failure(reverted_revision.value.reason, rolls_back=True)
        return Verdict(RevisionOutcome.ABORTED, f"{name} was rolled back by hand")

    # Case 2: the service's rollout has failed and is paused. The stack is rolled back if the service's policy asks for
    # that, unless the rollout is inherited: an earlier deploy began it, so this deploy is not to blame.
    if rollout and rollout.state is RolloutState.PAUSED and not rollout.is_paused_manually:
        wants_rollback = service.spec.rollout.update.failure_action is FailureAction.ROLLBACK
        is_begun_by_this_deploy = name not in revision.inherited
        return build_failure(rollout.reason, rolls_back=wants_rollback and is_begun_by_this_deploy)

    # Case 3: the service is an init service or a job, and its run has failed before the stack revision became healthy.
    if revision.outcome is RevisionOutcome.HEALTHY:
        return None
    run_failure = _describe_failed_run(state, service)
    if not run_failure:
        return None
    # The failed run rolls the stack back only if another service requires it.
    is_required = False
    for spec in revision.services.values():
        if name not in spec.depends_on or name in spec.optional_dependencies:
            continue
        if spec.name in revision.changed:
            # The deploy has also changed this dependent service. Its rollout will fail because of the failed run, and
            # its own failure policy then decides.
            return None
        is_required = True
    return build_failure(run_failure, rolls_back=is_required)


def _describe_failed_run(state: ClusterState, service: Service) -> str:
    """Return why a job's run or a service's task has ended in failure; empty if it has not."""
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return f"run {run.number} has failed: {run.reason}" if run and run.state is RunState.FAILED else ""
    for exit_code in _list_exit_codes(state, service):
        if exit_code:
            return f"it exited with status {exit_code}"
    return ""
