"""Return all services of a stack to an earlier revision, in one transaction.

- A rollback adds a revision. Services that the earlier one lacks are removed, and those that it has are created again.
- A service that has already run to completion at that revision does not run again. An old migration cannot undo a new
  one, and may fail on its schema.
- A database keeps an image that may have converted its files, unless the rollback restores them.
"""

from collections.abc import Collection, Iterator, Sequence
from math import inf

from msgspec.structs import replace

from swarmlet.model.databases import owns_file_format
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName, service_id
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


def require_revision(state: ClusterState, stack: StackName, number: int | None) -> StackRevision:
    """Return a revision of a stack, by default the current one. Raises `AdmissionError`."""
    current, history = require_stack(state, stack).value.revision_number, state.stack_revisions.get(stack, {})
    if (stored := history.get(number or current)) is None:
        kept = ", ".join(map(str, sorted(history))) or "none"
        raise refuse(stack, f"has no revision {number} in its history; available: {kept}", RefusalKind.UNKNOWN)
    return revisions.refresh_revision(state, stored.value) if stored.value.number == current else stored.value


def choose_target(state: ClusterState, stack: StackName, number: int | None, *, with_data: bool) -> StackRevision:
    """Return the revision to roll back to, by default the last healthy one that differs. Raises `AdmissionError`."""
    current = require_revision(state, stack, None)
    if number is None and with_data and not current.data_at:
        number = current.rollback_to or None  # the code is back already, and the data is to follow
    if number is not None:
        return require_revision(state, stack, number)
    running = {service.spec.name: service.spec for service in revisions.list_services(state, stack)}
    target = state.last_healthy_stack_revision(stack, current.number)
    while target and not with_data and target.services == running:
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
    current, later = require_revision(state, target.stack, None), list_later_revisions(state, target)
    recorded = state.stack_revisions[target.stack][current.number].value.services
    running = {service.spec.name: service.spec for service in revisions.list_services(state, target.stack)}
    services, notes = {}, list[str]()
    for name, spec in target.services.items():
        services[name] = _with_current_secrets(state, spec)
        if services[name] != spec:
            notes.append(f"{name} keeps the present values of its external secrets and configs")
        if writer := _find_upgrading_writer(state, observed, target, spec, later, restored):
            services[name] = _keep_image(services[name], writer, target.services)
            image = writer.template.image.partition("@")[0]
            notes.append(f"{name} keeps its new image {image}, since the old one may not read the files that it wrote")
        elif name in running.keys() & recorded.keys() and recorded[name].replicas != running[name].replicas:
            replicas = min(running[name].replicas, 1) if spec.template.exclusive else running[name].replicas
            services[name] = services[name].model_copy(update={"replicas": replicas})  # it was scaled since
    origin, restore = _find_origin(state, target), next((other for other in reversed(later) if other.data_at), None)
    writers, is_data_older = set(_list_past_writers(state, observed, later)), False
    if restore and not restored:
        # Data that was restored from before the target lacks what its init services did.
        owner = _find_origin(state, restore)
        is_data_older = (owner.number, restore.data_at) < (origin.number, origin.ended_at)
        writers.update(owner.data_writers if owner.number > origin.number else ())
    if writers and not restored:
        notes.append(_describe_changed_data(target, later[0], writers))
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
        completed=() if is_data_older else target.completed,
        rollback_to=target.number,
        notes=tuple(notes),
    )


def build_rollback(state: ClusterState, revision: StackRevision, now: float, why: str = "requested") -> Transaction:
    """Return the transaction that applies a planned rollback. Raises `AdmissionError`.

    After a restore, all tasks are replaced, and none starts while an earlier one could write to the restored data.
    """
    stack, restarts = revision.stack, bool(revision.data_at)
    who = Initiator.PERSON if revision.author and not revision.operations else Initiator.CLUSTER
    spec = StackSpec(name=stack, services=restrict_earlier_stack(state, stack, revision.services))
    specs, guards = admit_stack(state, spec, now, EMPTY_ADMISSION_CONTEXT, who=who)
    after, changed, rollouts = {}, {}, list[Transaction]()
    for id_, admitted in specs.items():
        before = state.services[id_].value if id_ in state.services else None
        is_new = before is None or before.revision != admitted.template.revision()
        service = after[id_] = Service(
            id=id_,
            stack=stack,
            spec=admitted,
            revision=admitted.template.revision(),
            is_stopped=bool(before and before.is_stopped),
            incarnation=(before.incarnation if before else 0) + restarts,
            is_skipped=admitted.name in revision.completed if is_new else bool(before and before.is_skipped),
            hold=RESTORE_HOLD if restarts else "",
        )
        if is_new or restarts or _is_rolling_back(state, service):
            changed[admitted.name] = service.revision
        if before and (is_new or restarts) and admitted.job is None:
            reason = f"back with its stack: {why}"[:REASON_CHARS_MAX]
            rollout = revision_history.new_rollout(
                state, service, now, rollback=True, reverts=before.revision, reason=reason
            )
            closing = RevisionOutcome.ABORTED
            rollouts.append(revision_history.record_rollout_start(state, service, rollout, closing=closing, why=why))
    fields = {
        "services": {service.spec.name: service.spec for service in after.values()},
        "changed": changed,
        "applied_at": 0.0 if restarts else now,
        "pending": PendingStep.STOP if restarts else PendingStep.NONE,
        "operations": (),
    }
    succession = revisions.build_succession(state, revision.model_copy(update=fields), now)
    transaction = merge_all([guards, build_service_writes(state, stack, after), *rollouts, succession])
    return replace(transaction, reason=f"{stack} back to revision {revision.rollback_to}: {why}"[:REASON_CHARS_MAX])


def refuse(stack: str, why: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    """Return the error for a rollback that is not possible. `why` follows the stack's name."""
    return AdmissionError(AdmissionRefusal("stack-rollback", STACK_REVISIONS + stack, f"stack {stack} {why}", kind))


def _find_origin(state: ClusterState, revision: StackRevision) -> StackRevision:
    """Return the deploy whose release a revision runs, as far as the history reaches."""
    while stored := state.stack_revisions[revision.stack].get(revision.rollback_to):
        revision = stored.value
    return revision


def _with_current_secrets(state: ClusterState, spec: ServiceSpec) -> ServiceSpec:
    """Return a spec with the present values of its external secrets. The former ones may have been revoked."""
    secrets = state.tables[SECRETS].objects
    return spec.with_files(
        file.with_secret_reference(file.source, secrets[file.secret_id].value.current)
        if file.is_external and file.secret_id in secrets
        else file
        for file in spec.template.files
    )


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

    def list_written(spec: ServiceSpec) -> set[str]:
        id_ = service_id(target.stack, spec.name)
        return list_written_volumes(state, Service(id=id_, stack=target.stack, spec=spec, revision=NO_REVISION))

    # A volume that a later image has added holds nothing of the old one.
    added_at = later[0].created_at if later else inf
    stored = (state.volumes.get(name) for name in list_written(old).difference(restored))
    volumes = {volume.value.name for volume in stored if volume and volume.value.created_at < added_at}

    def is_successor(spec: ServiceSpec) -> bool:
        has_other_role = spec.name != old.name and (spec.name in target.services or not owns_file_format(old))
        return not has_other_role and owns_file_format(spec) and not volumes.isdisjoint(list_written(spec))

    if not volumes:
        return None
    if running := [service for service in revisions.list_services(state, target.stack) if is_successor(service.spec)]:
        upgraders = (service for service in running if may_have_upgraded_files(state, observed, service, old.template))
        return next((service.spec for service in upgraders), None)
    last = next(
        (spec for revision in reversed(later) for spec in revision.services.values() if is_successor(spec)), old
    )
    return last if last.template.image != old.template.image else None


def _keep_image(old: ServiceSpec, writer: ServiceSpec, others: Collection[str]) -> ServiceSpec:
    if writer.name != old.name:
        image = {"image": writer.template.image, "signed_by": writer.template.signed_by}
        fields = {"template": old.template.model_copy(update=image), "written_image": writer.written_image}
        return old.model_copy(update=fields)
    # Its other settings may suit only the new image. It cannot wait for services that the rollback removes.
    relations = {
        "depends_on": {name: condition for name, condition in writer.depends_on.items() if name in others},
        "optional_dependencies": tuple(name for name in writer.optional_dependencies if name in others),
        "restarts_with": tuple(name for name in writer.restarts_with if name in others),
    }
    return writer.model_copy(update=relations)


def _is_rolling_back(state: ClusterState, service: Service) -> bool:
    """Return whether a service that the rollback leaves as it is has a rollout to finish, such as its own rollback."""
    return service.spec.job is None and not service.is_stopped and not revisions.is_rolled_out(state, service)


def _list_past_writers(state: ClusterState, observed: ObservedState, later: Collection[StackRevision]) -> Iterator[str]:
    for revision in later:
        for name in revision.data_writers:
            tasks = (stored.value for stored in state.tasks_of(service_id(revision.stack, name)))
            own = (task for task in tasks if task.revision == revision.changed[name])
            # Only the tasks of the latest deploy are certain to be stored.
            is_latest = revision.number == state.stacks[revision.stack].value.revision_number
            is_recent = is_latest and revision.outcome is not RevisionOutcome.HEALTHY
            if not is_recent or any(may_have_started(observed, task) for task in own):
                yield name


def _describe_changed_data(target: StackRevision, successor: StackRevision, writers: Collection[str]) -> str:
    changed = f"{format_name_list(sorted(writers))} may have changed the data, and that is NOT undone"
    if successor.snapshots:
        return f"{changed}: 'swarmlet stack rollback {target.stack} --to {target.number} --with-data' restores it"
    remedy = "'swarmlet volume restore VOLUME --backup ID' restores a backup"
    return f"{changed}: no snapshot was taken before revision {successor.number}, but {remedy}"
