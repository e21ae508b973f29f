"""Record stack revisions, and judge their outcome from committed state.

A revision is healthy once every service that it has changed has completed its rollout or its run. The last
`REVISIONS_MAX` revisions are kept, and always the last healthy one.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import StrEnum

from msgspec import Struct

from swarmlet.model.databases import owns_file_format
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, Service, Stack
from swarmlet.model.observed import ObservedState
from swarmlet.model.revision_links import init_dependencies
from swarmlet.model.revisions import REASON_CHARS_MAX, RevisionOutcome, RolloutState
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
        return Verdict(revision.outcome, revision.reason)
    stored = (state.services.get(service_id(revision.stack, name)) for name in revision.changed)
    services = [service.value for service in stored if service]
    failures = [failure for service in services if (failure := _find_failure(state, revision, service))]
    worst = max(failures, key=lambda failure: failure.needs_rollback, default=None)
    if revision.outcome is RevisionOutcome.HEALTHY:
        # Only `on_crash_loop: rollback` revokes that.
        return worst if worst and worst.needs_rollback else Verdict(RevisionOutcome.HEALTHY)
    is_done = all(is_rolled_out(state, service) for service in services)
    return worst or Verdict(RevisionOutcome.HEALTHY if is_done else RevisionOutcome.ROLLING)


def is_rolled_out(state: ClusterState, service: Service) -> bool:
    """Return whether all tasks of a service's revision have been healthy, or its job has succeeded."""
    if service.spec.job is not None:
        return bool(service.spec.job.schedule) or has_completed(state, service)
    stored = state.rollouts.get(service.id)
    return stored is not None and (stored.value.revision, stored.value.state) == (service.revision, RolloutState.DONE)


def has_completed(state: ClusterState, service: Service) -> bool:
    """Return whether a service or job has run to its end at its current revision."""
    if service.is_skipped:
        return True
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return run is not None and run.state is RunState.SUCCEEDED
    return set(_list_exit_codes(state, service)) == {0}


def refresh_revision(state: ClusterState, revision: StackRevision) -> StackRevision:
    """Return a stack's current revision with its services as they run now.

    Otherwise a rollback would, for example, undo the rotation of a password. A failed revision keeps what has failed.
    """
    verdict, services = judge_revision(state, revision), list_services(state, revision.stack)
    fields: dict[str, object] = {"outcome": verdict.outcome, "reason": verdict.reason}
    if verdict.outcome not in (RevisionOutcome.FAILED, RevisionOutcome.ABORTED):
        fields["services"] = {service.spec.name: service.spec for service in services}
    completed = (service.spec.name for service in services if has_completed(state, service))
    return revision.model_copy(update={**fields, "completed": tuple(completed)})


def list_services(state: ClusterState, stack: StackName) -> list[Service]:
    """Return a stack's services, sorted by name."""
    names = state.stacks[stack].value.services if stack in state.stacks else ()
    stored = (state.services.get(service_id(stack, name)) for name in names)
    return [service.value for service in stored if service]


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
    init_services = {name for service in after.values() for name in init_dependencies(service.spec)}
    for id_, service in after.items():
        spec, before = service.spec, state.services[id_].value if id_ in state.services else None
        if service.is_skipped or (before and before.revision == service.revision and not before.hold):
            continue
        is_run_by_deploy = spec.name in init_services or (spec.job is not None and not spec.job.schedule)
        has_new_image = before is None or bool(before.hold) or before.spec.template.image != spec.template.image
        if (
            is_run_by_deploy
            or (before and has_completed(state, before))
            or (has_new_image and list_written_volumes(state, service))
        ):
            yield spec.name


def list_volume_groups(state: ClusterState, stack: StackName) -> list[list[Volume]]:
    """Return the managed volumes with data that a stack owns and mounts, by placement group."""
    usage, groups = VolumeUsage(state), dict[str, list[Volume]]()
    own = sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name)
    for volume in own:
        if volume.is_provisioned and volume.volume_class in MANAGED_CLASSES and usage.services_of(volume):
            groups.setdefault(usage.group_of(volumes=(volume.name,)).volumes[0], []).append(volume)
    return list(groups.values())


def find_endangered_databases(
    state: ClusterState, stack: StackName, specs: Mapping[str, ServiceSpec], writers: Sequence[str]
) -> Iterator[EndangeredDatabase]:
    """Yield the running databases whose data one of a deploy's data writers may convert."""
    migrations = {name for spec in specs.values() for name in init_dependencies(spec)}
    for name, spec in specs.items() if writers else ():
        stored = state.services.get(service_id(stack, name))
        # Migrations often use the database's image.
        is_database = owns_file_format(spec) and name not in migrations
        writer = next((writer for writer in writers if writer == name or writer in migrations), "")
        if stored and is_database and writer:
            yield EndangeredDatabase(name, writer, {claim.name for claim in claims_of(state, stored.value, 1)})


def list_small_volumes(state: ClusterState, observed: ObservedState, stack: StackName) -> frozenset[str]:
    """Return the names of a stack's volumes that are known to be small."""
    reports = {volume.name: observed.copy_report(volume.node, volume.id) for volume in state.volumes_of_stack(stack)}
    sizes = {name: report.used_bytes for name, report in reports.items() if report}
    return frozenset(name for name, size in sizes.items() if size is not None and size <= SMALL_VOLUME_BYTES)


def select_default_snapshots(
    state: ClusterState, stack: StackName, after: Collection[Service], writers: Sequence[str], small: frozenset[str]
) -> list[Volume]:
    """Return the volumes for `SnapshotChoice.AUTO`. A part of a placement group would be of no use."""
    converted, specs = list_pending_conversions(state, after), {service.spec.name: service.spec for service in after}
    databases = find_endangered_databases(state, stack, specs, writers)
    endangered = {name for database in databases for name in database.volumes}
    selected: list[Volume] = []
    for group in list_volume_groups(state, stack) if writers else ():
        plain = {volume.name for volume in group if volume.volume_class is not VolumeClass.BTRFS} - converted
        if not plain or (plain <= small and any(volume.name in endangered for volume in group)):
            selected += group
    return selected


def build_succession(state: ClusterState, revision: StackRevision, now: float) -> Transaction:
    """Return the step that makes a revision the current one, closes its predecessor and prunes the history."""
    history, current = state.stack_revisions.get(revision.stack, {}), state.current_stack_revision(revision.stack)
    names = tuple(sorted(revision.services))
    stack = Stack(name=revision.stack, services=names, deployed_at=now, revision_number=revision.number)
    steps = [build_write(stack, state.stacks.get(stack.name)), build_write(revision, history.get(revision.number))]
    if current:
        closed = refresh_revision(state, current.value)
        outcome = RevisionOutcome.SUPERSEDED if closed.outcome is RevisionOutcome.ROLLING else closed.outcome
        fields = {"outcome": outcome, "ended_at": closed.ended_at or now, "pending": PendingStep.NONE, "operations": ()}
        steps.append(build_write(closed.model_copy(update=fields), current))
    return merge_all([*steps, *prune_revisions(state, revision.stack)])


def prune_revisions(state: ClusterState, stack: StackName) -> Iterator[Transaction]:
    """Yield the deletions that make room for one more revision."""
    history: Mapping[int, Versioned[StackRevision]] = state.stack_revisions.get(stack, {})
    healthy = state.last_healthy_stack_revision(stack, next_revision_number(state, stack))
    kept = {healthy.number if healthy else 0, state.stacks[stack].value.revision_number if history else 0}
    yield from (history[number].build_delete() for number in sorted(history)[: 1 - REVISIONS_MAX] if number not in kept)


def _list_exit_codes(state: ClusterState, service: Service) -> list[int | None]:
    tasks = (stored.value for stored in state.tasks_of(service.id))
    current = (task for task in tasks if task.desired is DesiredTaskState.RUN and task.revision == service.revision)
    return [task.final_exit_code for task in current]


def _find_failure(state: ClusterState, revision: StackRevision, service: Service) -> Verdict | None:
    name, deployed = service.spec.name, revision.changed[service.spec.name]

    def fail(reason: str, *, rolls_back: bool) -> Verdict:
        needs_rollback = rolls_back and not revision.rollback_to
        return Verdict(RevisionOutcome.FAILED, f"{name}: {reason}"[:REASON_CHARS_MAX], needs_rollback)

    stored = state.rollouts.get(service.id)
    rollout = stored.value if stored and stored.value.revision == service.revision else None
    if rollout and rollout.rollback and rollout.reverts == deployed != service.revision:
        undone = state.history.get(service.id, {}).get(rollout.number - 1)
        if undone and undone.value.outcome is RevisionOutcome.FAILED:
            return fail(undone.value.reason, rolls_back=True)
        return Verdict(RevisionOutcome.ABORTED, f"{name} was rolled back by hand")
    if service.revision != deployed:
        return None
    if rollout and rollout.state is RolloutState.PAUSED and not rollout.is_paused_manually:
        rolls_back = service.spec.rollout.update.failure_action is FailureAction.ROLLBACK
        return fail(rollout.reason, rolls_back=rolls_back and name not in revision.inherited)
    if revision.outcome is RevisionOutcome.HEALTHY or not (failure := _describe_failed_run(state, service)):
        return None
    # The services that wait for it fail in turn, and their own policies apply.
    waiting = [spec for spec in revision.services.values() if name in spec.depends_on]
    if any(spec.name in revision.changed and name not in spec.optional_dependencies for spec in waiting):
        return None
    return fail(failure, rolls_back=any(name not in spec.optional_dependencies for spec in waiting))


def _describe_failed_run(state: ClusterState, service: Service) -> str:
    if service.spec.job is None:
        return next((f"it exited with status {code}" for code in _list_exit_codes(state, service) if code), "")
    run = job_run_awaited_by_deploy(state, service)
    return f"run {run.number} has failed: {run.reason}" if run and run.state is RunState.FAILED else ""
