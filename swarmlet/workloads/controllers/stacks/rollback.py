"""Return all services of a stack to an earlier revision, in one transaction.

- A rollback adds a revision. Services that the earlier one lacks are removed, and those that it has are created again.
- A service that has already run to completion at that revision does not run again. An old migration cannot undo a new
  one, and may fail on its schema.
- A database keeps an image that may have converted its files, unless the rollback restores them.
"""

from collections.abc import Collection, Iterator, Sequence
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.databases import looks_like_database
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.observed import ObservedState
from swarmlet.model.revisions import NO_REVISION, REASON_CHARS_MAX, RevisionOutcome
from swarmlet.model.secrets import SECRETS
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.stack_revisions import STACK_REVISIONS, PendingStep, StackRevision
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.admission import (
    EMPTY_ADMISSION_CONTEXT,
    AdmissionError,
    AdmissionRefusal,
    Initiator,
    RefusalKind,
)
from swarmlet.workloads.admission.refusals import format_name_list, require_stack
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.services.upgraded_data import may_have_started, may_have_upgraded_files
from swarmlet.workloads.controllers.stacks import revisions
from swarmlet.workloads.controllers.stacks.commands import admit_stack, build_service_writes
from swarmlet.workloads.stack_isolation import restrict_earlier_stack

RESTORE_HOLD = "waits until the tasks from before the restore have stopped"


class _PresentData(Struct, frozen=True):
    """How a stack's data differs from the data that the target of a rollback ran on."""

    writers: set[str]
    """The services that may have converted it since."""
    predates_target: bool = False
    """It was restored from a time before the target had ended."""


def require_revision(state: ClusterState, stack: StackName, number: int | None) -> StackRevision:
    """Return a revision of a stack, by default the current one. Raises `AdmissionError`."""
    current_number = require_stack(state, stack).value.revision_number
    history = state.stack_revisions.get(stack, {})
    stored = history.get(number or current_number)
    if stored is None:
        available = ", ".join(map(str, sorted(history))) or "none"
        raise refuse(stack, f"has no revision {number} in its history; available: {available}", RefusalKind.UNKNOWN)
    # The record of the current revision may lag behind its services.
    if stored.value.number == current_number:
        return revisions.refresh_revision(state, stored.value)
    return stored.value


def choose_target(state: ClusterState, stack: StackName, number: int | None, *, with_data: bool) -> StackRevision:
    """Return the revision to roll back to, by default the last healthy one that differs. Raises `AdmissionError`."""
    current = require_revision(state, stack, None)
    if number is None and with_data and not current.data_at:
        number = current.rollback_to or None  # the code is back already, and the data is to follow
    if number is not None:
        return require_revision(state, stack, number)

    # Without the data, a rollback to the specs that are running would change nothing.
    running_specs = revisions.index_specs_by_name(revisions.list_services(state, stack))
    target = state.last_healthy_stack_revision(stack, current.number)
    while target and not with_data and target.services == running_specs:
        target = state.last_healthy_stack_revision(stack, target.number)
    if target is None:
        raise refuse(stack, f"has no other healthy revision to roll back to: see 'swarmlet stack history {stack}'")
    return target


def list_later_revisions(state: ClusterState, target: StackRevision) -> list[StackRevision]:
    """Return the revisions after one whose services were allowed to start, oldest first."""
    history = sorted(state.stack_revisions[target.stack].items())
    return [stored.value for number, stored in history if number > target.number and stored.value.applied_at]


def plan_rollback(
    state: ClusterState,
    observed: ObservedState,
    target: StackRevision,
    now: float,
    author: str = "",
    restored: Collection[str] = (),
) -> StackRevision:
    """Return the new revision of a rollback. `restored` names the volumes that get the target's data back."""
    current = require_revision(state, target.stack, None)
    later = list_later_revisions(state, target)
    deployed_specs = state.stack_revisions[target.stack][current.number].value.services
    running_specs = revisions.index_specs_by_name(revisions.list_services(state, target.stack))

    # Take the target's specs, except for what must not go back: secrets, a database's image, and later scaling.
    services = {}
    notes: list[str] = []
    for name, old_spec in target.services.items():
        spec = _with_current_secrets(state, old_spec)
        if spec != old_spec:
            notes.append(f"{name} keeps the present values of its external secrets and configs")
        writer = _find_upgrading_writer(state, observed, target, old_spec, later, restored)
        running = running_specs.get(name)
        deployed = deployed_specs.get(name)
        if writer is not None:
            spec = _keep_image(spec, writer, target.services)
            image, _, _digest = writer.template.image.partition("@")
            notes.append(f"{name} keeps its new image {image}, since the old one may not read the files that it wrote")
        elif running is not None and deployed is not None and running.replicas != deployed.replicas:
            replicas = min(running.replicas, 1) if old_spec.template.exclusive else running.replicas
            spec = spec.model_copy(update={"replicas": replicas})
        services[name] = spec

    # Without a restore, the old code meets the data as the later revisions have left it.
    completed = target.completed
    if not restored:
        data = _assess_present_data(state, observed, target, later)
        if data.writers:
            notes.append(_describe_changed_data(target, later[0], data.writers))
        if data.predates_target:
            completed = ()  # the data lacks what the target's init services did, so they run again

    if author and target.stack in state.tables[GIT_SOURCES].objects:
        notes.append(f"this pauses deploys from Git until 'swarmlet stack resume {target.stack}'")
    return StackRevision(
        stack=target.stack,
        number=revisions.next_revision_number(state, target.stack),
        services=services,
        source=target.source,
        author=author,
        commit=target.commit,
        is_edit=target.is_edit,
        created_at=now,
        completed=completed,
        rollback_to=target.number,
        notes=tuple(notes),
    )


def build_rollback(state: ClusterState, revision: StackRevision, now: float, why: str = "requested") -> Transaction:
    """Return the transaction that applies a planned rollback. Raises `AdmissionError`.

    After a restore, all tasks are replaced, and none starts while an earlier one could write to the restored data.
    """
    stack = revision.stack
    is_restore = bool(revision.data_at)
    initiator = Initiator.PERSON if revision.author and not revision.operations else Initiator.CLUSTER
    stack_spec = StackSpec(name=stack, services=restrict_earlier_stack(state, stack, revision.services))
    specs, guards = admit_stack(state, stack_spec, now, EMPTY_ADMISSION_CONTEXT, who=initiator)

    after = {}
    changed = {}
    rollout_starts: list[Transaction] = []
    for id_, spec in specs.items():
        before = state.services[id_].value if id_ in state.services else None
        service = _build_service(id_, spec, before, revision)
        after[id_] = service

        replaces_tasks = is_restore or before is None or before.revision != service.revision
        if replaces_tasks or _is_rolling_back(state, service):
            changed[spec.name] = service.revision
        # The next reconcile pass would start an ordinary rollout, so the one that is marked as a rollback starts here.
        if replaces_tasks and before is not None and spec.job is None:
            reason = f"back with its stack: {why}"[:REASON_CHARS_MAX]
            rollout = revision_history.new_rollout(
                state, service, now, rollback=True, reverts=before.revision, reason=reason
            )
            step = revision_history.record_rollout_start(
                state, service, rollout, closing=RevisionOutcome.ABORTED, why=why
            )
            rollout_starts.append(step)

    # After a restore, the revision counts as applied only when the earlier tasks have stopped.
    fields = {
        "services": revisions.index_specs_by_name(after.values()),
        "changed": changed,
        "applied_at": 0.0 if is_restore else now,
        "pending": PendingStep.STOP if is_restore else PendingStep.NONE,
        "operations": (),
    }
    succession = revisions.build_succession(state, revision.model_copy(update=fields), now)
    transaction = merge_all([guards, build_service_writes(state, stack, after), *rollout_starts, succession])
    return replace(transaction, reason=f"{stack} back to revision {revision.rollback_to}: {why}"[:REASON_CHARS_MAX])


def refuse(stack: str, why: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    """Return the error for a rollback that is not possible. `why` follows the stack's name."""
    return AdmissionError(AdmissionRefusal("stack-rollback", STACK_REVISIONS + stack, f"stack {stack} {why}", kind))


def _build_service(id_: ServiceId, spec: ServiceSpec, before: Service | None, revision: StackRevision) -> Service:
    """Return the service that the rollback `revision` stores."""
    revision_hash = spec.template.revision()
    # A service that has completed at the old revision does not run again: an old migration cannot undo a new one.
    is_skipped = spec.name in revision.completed
    if before is not None and before.revision == revision_hash:
        is_skipped = before.is_skipped

    # After a restore, a new incarnation stops all tasks, and the hold keeps new ones back until they are gone.
    incarnation = before.incarnation if before else 0
    hold = ""
    if revision.data_at:
        incarnation += 1
        hold = RESTORE_HOLD
    return Service(
        id=id_,
        stack=revision.stack,
        spec=spec,
        revision=revision_hash,
        is_stopped=before is not None and before.is_stopped,
        incarnation=incarnation,
        is_skipped=is_skipped,
        hold=hold,
    )


def _assess_present_data(
    state: ClusterState, observed: ObservedState, target: StackRevision, later: Sequence[StackRevision]
) -> _PresentData:
    writers = set(_list_past_writers(state, observed, later))
    restores = [revision for revision in later if revision.data_at]
    if not restores:
        return _PresentData(writers)

    # The last restore has brought back the data of another deploy, which may be older or newer than the target's.
    last_restore = restores[-1]
    data_origin = _find_origin(state, last_restore)
    target_origin = _find_origin(state, target)
    if data_origin.number > target_origin.number:
        writers.update(data_origin.data_writers)
    predates_target = (data_origin.number, last_restore.data_at) < (target_origin.number, target_origin.ended_at)
    return _PresentData(writers, predates_target)


def _find_origin(state: ClusterState, revision: StackRevision) -> StackRevision:
    """Return the deploy whose release a revision runs, as far as the history reaches."""
    while stored := state.stack_revisions[revision.stack].get(revision.rollback_to):
        revision = stored.value
    return revision


def _with_current_secrets(state: ClusterState, spec: ServiceSpec) -> ServiceSpec:
    """Return a spec with the present values of its external secrets. The former ones may have been revoked."""
    secrets = state.tables[SECRETS].objects
    files = []
    for file in spec.template.files:
        if file.is_external and file.secret_id in secrets:
            current_value = secrets[file.secret_id].value.current
            files.append(file.with_secret_reference(file.source, current_value))
        else:
            files.append(file)
    return spec.with_files(files)


def _find_upgrading_writer(
    state: ClusterState,
    observed: ObservedState,
    target: StackRevision,
    old: ServiceSpec,
    later: Sequence[StackRevision],
    restored: Collection[str],
) -> ServiceSpec | None:
    """Return the database that last wrote to an old service's volumes, if its image may have converted them.

    The writer is found by the volumes, because it may have been renamed or removed.
    """
    stack = target.stack
    # A volume that a later image has added holds nothing of the old one, and a restored one nothing of the new one.
    succeeded_at = later[0].created_at if later else inf
    volume_names = set()
    for name in _list_written_volumes(state, stack, old).difference(restored):
        stored = state.volumes.get(name)
        if stored and stored.value.created_at < succeeded_at:
            volume_names.add(stored.value.name)
    if not volume_names:
        return None

    def is_successor(spec: ServiceSpec) -> bool:
        # A service of another name can be the old one renamed only if that is a database and the name is new.
        if spec.name != old.name and (spec.name in target.services or not looks_like_database(old)):
            return False
        return looks_like_database(spec) and not volume_names.isdisjoint(_list_written_volumes(state, stack, spec))

    # If the successor still exists, its tasks show whether the new image has run.
    successors = [service for service in revisions.list_services(state, stack) if is_successor(service.spec)]
    for service in successors:
        if may_have_upgraded_files(state, observed, service, old.template):
            return service.spec
    if successors:
        return None

    # Otherwise assume that the last one in the history has run.
    for revision in reversed(later):
        for spec in revision.services.values():
            if is_successor(spec):
                return spec if spec.template.image != old.template.image else None
    return None


def _list_written_volumes(state: ClusterState, stack: StackName, spec: ServiceSpec) -> set[str]:
    """Return the names of the volumes that a spec writes to. Its service need not exist."""
    service = Service(id=service_id(stack, spec.name), stack=stack, spec=spec, revision=NO_REVISION)
    return list_written_volumes(state, service)


def _keep_image(old: ServiceSpec, writer: ServiceSpec, remaining_names: Collection[str]) -> ServiceSpec:
    """Return the spec to roll back to, with the image of the database that last wrote to its volumes."""
    if writer.name != old.name:
        image_fields = {"image": writer.template.image, "signed_by": writer.template.signed_by}
        template = old.template.model_copy(update=image_fields)
        return old.model_copy(update={"template": template, "written_image": writer.written_image})

    # Its other settings may suit only the new image, so the whole spec stays. But it cannot wait for services that
    # the rollback removes.
    relations = {
        "depends_on": {name: condition for name, condition in writer.depends_on.items() if name in remaining_names},
        "optional_dependencies": tuple(name for name in writer.optional_dependencies if name in remaining_names),
        "restarts_with": tuple(name for name in writer.restarts_with if name in remaining_names),
    }
    return writer.model_copy(update=relations)


def _is_rolling_back(state: ClusterState, service: Service) -> bool:
    """Return whether a service that the rollback leaves as it is has a rollout to finish, such as its own rollback."""
    return service.spec.job is None and not service.is_stopped and not revisions.is_rolled_out(state, service)


def _list_past_writers(state: ClusterState, observed: ObservedState, later: Collection[StackRevision]) -> Iterator[str]:
    """Yield the names of the services that may have converted data in the given revisions."""
    for revision in later:
        # Only the tasks of the latest deploy are certain to be stored, so only they can prove that a writer never ran.
        is_latest = revision.number == state.stacks[revision.stack].value.revision_number
        if not is_latest or revision.outcome is RevisionOutcome.HEALTHY:
            yield from revision.data_writers
            continue
        for name in revision.data_writers:
            for stored in state.tasks_of(service_id(revision.stack, name)):
                if stored.value.revision == revision.changed[name] and may_have_started(observed, stored.value):
                    yield name
                    break


def _describe_changed_data(target: StackRevision, successor: StackRevision, writers: Collection[str]) -> str:
    changed = f"{format_name_list(sorted(writers))} may have changed the data, and that is NOT undone"
    if successor.snapshots:
        return f"{changed}: 'swarmlet stack rollback {target.stack} --to {target.number} --with-data' restores it"
    remedy = "'swarmlet volume restore VOLUME --backup ID' restores a backup"
    return f"{changed}: no snapshot was taken before revision {successor.number}, but {remedy}"
