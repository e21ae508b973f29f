"""Turn deploy, remove, scale and restart requests into transactions, after admission control.

A deploy writes only what differs and deletes services that the file no longer has; without changes it is empty. It is
guarded by every object of the stack that it read, so one of two concurrent deploys fails and can be retried. If it
claims ports, it is also guarded against other stacks claiming any meanwhile.
"""

import math
from collections.abc import Collection, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.frozen import decode
from swarmlet.model.git import GIT_KEYS, GIT_SOURCES
from swarmlet.model.ids import RevisionHash, ServiceId, StackName, service_id, stack_of
from swarmlet.model.objects import ASLEEP, SERVICES, STACKS, Service
from swarmlet.model.releases.features import downgrade_to_level
from swarmlet.model.revision_links import link_service_revisions
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.service.job import JOBS
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.stack_revisions import PendingStep, SnapshotRef, StackRevision
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import (
    Delete,
    Operation,
    Put,
    RevisionPrecondition,
    Transaction,
    Versioned,
    merge_all,
    put,
)
from swarmlet.model.volumes import DEPLOY_SNAPSHOT_PREFIX, Volume
from swarmlet.workloads.admission import (
    EMPTY_ADMISSION_CONTEXT,
    AdmissionContext,
    AdmissionError,
    AdmissionRefusal,
    DesiredChange,
    Initiator,
    admit_change,
)
from swarmlet.workloads.admission.refusals import require_service, require_stack
from swarmlet.workloads.controllers import dependencies
from swarmlet.workloads.controllers.jobs import triggers as jobs
from swarmlet.workloads.controllers.scaling.autoscale import replicas_after_deploy
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import revisions
from swarmlet.workloads.controllers.stacks.revisions import SnapshotChoice
from swarmlet.workloads.controllers.stacks.stopping import restart_rollout_deadlines
from swarmlet.workloads.controllers.view import pods


class Release(Struct, frozen=True):
    """What a deploy records besides its services, and how they start."""

    author: str = ""
    source: str = ""
    """Encrypted."""
    snapshots: SnapshotChoice = SnapshotChoice.NONE
    skipped: Collection[str] = ()
    """The services that have already run to completion on the stack's data."""
    holds: Mapping[str, str] = {}
    """The reasons for which services may not start yet, by name."""
    commit: str = ""
    is_edit: bool = False
    small_volumes: frozenset[str] = frozenset()
    """The names of the volumes that are small enough for a default snapshot to copy."""


ANONYMOUS_RELEASE = Release()


def build_deploy(
    state: ClusterState,
    spec: StackSpec,
    now: float,
    context: AdmissionContext = EMPTY_ADMISSION_CONTEXT,
    salt: str = "",
    starts: bool = True,
    release: Release = ANONYMOUS_RELEASE,
) -> Transaction:
    """Return the transaction that deploys a stack. Raises `AdmissionError`.

    `salt` is a random value for new revisions. Without `starts`, new services are stopped and stopped ones stay so.
    """
    stack = StackName(spec.name)
    specs, guards = admit_stack(state, spec, now, context, salt)
    before = services_of_stack(state, stack)
    after = {}
    for id_, service_spec in specs.items():
        after[id_] = _build_service(id_, service_spec, before.get(id_), starts, release)

    # Unchanged specs need no new stack revision, unless the current one was abandoned: its snapshot has failed,
    # and it could not be rolled back.
    current = state.current_stack_revision(stack)
    is_abandoned = current is not None and not (current.value.applied_at or current.value.pending)
    stored_specs = {id_: stored.value.spec for id_, stored in before.items()}
    if current is None or is_abandoned or specs != stored_specs:
        revisions.check_no_pending_revision(state, stack)
        revision = _describe_revision(state, stack, after, now, release)
        after = {id_: _with_hold(service, revision, release) for id_, service in after.items()}
        revision_write = revisions.build_succession(state, revision, now)
    elif release.source and (release.source, release.is_edit) != (current.value.source, current.value.is_edit):
        # The files differ, although they yield the same services.
        revision_write = current.build_update(source=release.source, is_edit=release.is_edit)
    else:
        revision_write = Transaction((), ())
    steps = [guards, build_service_writes(state, stack, after), revision_write]

    # Even an unchanged deploy starts stopped services, and gives failed init services and jobs another attempt.
    for id_ in after:
        if starts and id_ in before and before[id_].value.is_stopped:
            steps += restart_rollout_deadlines(state, id_, now)
    steps += dependencies.rerun_failed_init_services(state, after.values(), now)
    steps += jobs.rerun_failed_jobs(state, after.values())

    changed_count = len(_list_changed_services(before, after))
    removed_count = len(before.keys() - after.keys())
    return merge_all(steps, f"deploy {stack}: {changed_count} services changed, {removed_count} removed")


def _with_hold(service: Service, revision: StackRevision, release: Release) -> Service:
    """Return the service with the reason why its tasks may not start yet, which is empty if they may."""
    name = service.spec.name
    hold = ""
    if name in release.holds:
        hold = release.holds[name]
    elif revision.pending and name in revision.changed:
        # A service whose rollout an earlier deploy began goes on, unless that deploy was still holding it.
        has_begun = name in revision.inherited and not service.hold
        if not has_begun:
            hold = f"waits for the snapshot before revision {revision.number}"
    return service.model_copy(update={"hold": hold})


def _list_changed_services(
    before: Mapping[ServiceId, Versioned[Service]], after: Mapping[ServiceId, Service]
) -> list[Service]:
    """Return the services in `after` that are new or differ from the stored ones."""
    return [service for id_, service in after.items() if id_ not in before or before[id_].value != service]


def admit_stack(
    state: ClusterState,
    spec: StackSpec,
    now: float,
    context: AdmissionContext,
    salt: str = "",
    who: Initiator = Initiator.PERSON,
) -> tuple[dict[ServiceId, ServiceSpec], Transaction]:
    """Return the specs to store for a stack, and the guards under which they are valid. Raises `AdmissionError`."""
    admission = admit_change(state, DesiredChange.for_stack_deploy(spec), who, context, now)
    level = state.active_feature_level

    # The salt is part of a revision, so it must be set before the services are linked to each other's revisions.
    salted_specs = {}
    for id_, admitted in admission.change.services.items():
        downgraded = downgrade_to_level(admitted, level)
        salted_specs[admitted.name] = _with_salt(state, id_, downgraded, salt or admitted.template.salt)
    salted_stack = spec.model_copy(update={"services": salted_specs})
    linked_stack = link_service_revisions(downgrade_to_level(salted_stack, level))

    # An autoscaled service keeps its replica count.
    specs = {}
    for name, service in sorted(linked_stack.services.items()):
        id_ = service_id(StackName(spec.name), name)
        stored = state.services.get(id_)
        replicas = replicas_after_deploy(service, stored.value.spec if stored else None)
        specs[id_] = service.model_copy(update={"replicas": replicas})
    return specs, Transaction(admission.compares, admission.operations)


def build_service_writes(state: ClusterState, stack: StackName, after: Mapping[ServiceId, Service]) -> Transaction:
    """Return the writes that give a stack exactly these services, and wake them. `admit_stack` has their guards."""
    before = services_of_stack(state, stack)
    removed_ids = [id_ for id_ in before if id_ not in after]
    operations: list[Operation] = [put(service.key, service) for service in _list_changed_services(before, after)]
    operations += _delete_services(state, removed_ids)
    operations += [Delete(ASLEEP + id_) for id_ in after if id_ in state.asleep]
    return Transaction((), tuple(operations))


def _delete_services(state: ClusterState, ids: Collection[ServiceId]) -> list[Operation]:
    operations: list[Operation] = [Delete(SERVICES + id_) for id_ in ids]
    # A redeployed job starts fresh, as if it had never run.
    operations += [Delete(JOBS + id_) for id_ in ids if id_ in state.jobs]
    return operations


def build_hold_release(state: ClusterState, stack: StackName, now: float) -> Transaction:
    """Return the step that lets a stack's held services start."""
    releases: list[Transaction] = []
    deadline_restarts: list[Transaction] = []
    for stored in services_of_stack(state, stack).values():
        if stored.value.hold:
            releases.append(stored.build_update(hold=""))
            # The time on hold must not count against the rollout.
            deadline_restarts += restart_rollout_deadlines(state, stored.value.id, now)
    return merge_all(releases + deadline_restarts)


def _describe_revision(
    state: ClusterState, stack: StackName, after: Mapping[ServiceId, Service], now: float, release: Release
) -> StackRevision:
    """Return the stack revision that records a deploy: its changed services and the snapshots to take first."""
    current = state.current_stack_revision(stack)
    unfinished_names: Collection[str] = ()
    if current and current.value.outcome is not RevisionOutcome.HEALTHY:
        unfinished_names = current.value.changed

    # The revision is judged by the services that it changes, and by those whose rollout it inherits unfinished.
    changed = {}
    inherited = []
    for id_, service in after.items():
        name = service.spec.name
        stored = state.services.get(id_)
        if stored is None or stored.value.revision != service.revision:
            changed[name] = service.revision
        elif name in unfinished_names and not service.is_stopped and not revisions.is_rolled_out(state, service):
            changed[name] = service.revision
            inherited.append(name)

    writers = tuple(revisions.find_data_writers(state, after))
    volumes: list[Volume] = []
    if stack in state.stacks and release.snapshots is SnapshotChoice.ALL:
        for group in revisions.list_volume_groups(state, stack):
            volumes += group
    elif stack in state.stacks and release.snapshots is SnapshotChoice.AUTO:
        volumes = revisions.select_default_snapshots(state, stack, after.values(), writers, release.small_volumes)

    # The numbers start again if a stack is removed, while its volumes keep their snapshots. So the store's revision
    # makes the name unique.
    number = revisions.next_revision_number(state, stack)
    snapshot_name = f"{DEPLOY_SNAPSHOT_PREFIX}{number}-{state.revision}"
    return StackRevision(
        stack=stack,
        number=number,
        services=revisions.index_specs_by_name(after.values()),
        source=release.source,
        author=release.author,
        commit=release.commit,
        is_edit=release.is_edit,
        created_at=now,
        applied_at=0.0 if volumes else now,
        changed=changed,
        inherited=tuple(inherited),
        data_writers=writers,
        snapshots={volume.name: SnapshotRef(volume=volume.id, name=snapshot_name) for volume in volumes},
        pending=PendingStep.SNAPSHOT if volumes else PendingStep.NONE,
    )


def _with_salt(state: ClusterState, service: ServiceId, requested: ServiceSpec, salt: str) -> ServiceSpec:
    """Reuse the salt of an identical earlier template, so that it yields the same revision. Otherwise use `salt`."""
    stored = state.services.get(service)
    earlier_templates = [stored.value.spec.template] if stored else []
    history = revision_history.revisions_of(state, service)
    earlier_templates += [history[number].value.spec.template for number in sorted(history, reverse=True)]

    declared_template = _as_declared(requested.template)
    for earlier in earlier_templates:
        if _as_declared(earlier) == declared_template:
            salt = earlier.salt
            break
    template = requested.template.model_copy(update={"salt": salt})
    return requested.model_copy(update={"template": template})


def _as_declared(template: TaskTemplate) -> TaskTemplate:
    """Return a template without the fields that a deploy adds."""
    return template.model_copy(update={"salt": "", "linked_revisions": {}})


def _build_service(
    id_: ServiceId, spec: ServiceSpec, stored: Versioned[Service] | None, starts: bool, release: Release
) -> Service:
    """Return the service that a deploy stores: the new spec, with the state that outlasts a deploy."""
    before = stored.value if stored else None
    revision = spec.template.revision()
    is_skipped = spec.name in release.skipped
    if before is not None and before.revision == revision:
        is_skipped = before.is_skipped
    return Service(
        id=id_,
        stack=stack_of(id_),
        spec=spec,
        revision=revision,
        is_stopped=not starts and (before is None or before.is_stopped),
        incarnation=before.incarnation if before else 0,
        hold=before.hold if before else "",
        is_skipped=is_skipped,
    )


def revisions_after_deploy(
    state: ClusterState, stack: StackName, deployed: Transaction
) -> dict[ServiceId, RevisionHash]:
    """Return each service's revision after the deploy transaction, which must be based on `state`."""
    hashes = {id_: stored.value.revision for id_, stored in services_of_stack(state, stack).items()}
    for operation in deployed.operations:
        if not operation.key.startswith(SERVICES):
            continue
        id_ = ServiceId(operation.key.removeprefix(SERVICES))
        if isinstance(operation, Put):
            hashes[id_] = decode(Service, operation.value).revision
        else:
            hashes.pop(id_, None)
    return dict(sorted(hashes.items()))


def build_stack_removal(state: ClusterState, stack: StackName) -> Transaction:
    """Return the transaction that deletes a stack and its services; their tasks stop later. Raises `AdmissionError`.

    Its variables and keys last as long as its volumes, whose data may be useless without a generated password.
    """
    services = services_of_stack(state, stack)
    keeps_data = bool(state.volumes_of_stack(stack)) and stack not in state.clones
    prefixes = (GIT_SOURCES,) if keeps_data else (GIT_SOURCES, GIT_KEYS, STACK_VARIABLES)
    settings_keys = [prefix + stack for prefix in prefixes if stack in state.tables[prefix].objects]
    # A stack that consists only of such settings can be removed too.
    if not services and not settings_keys:
        require_stack(state, stack)
    admission = admit_change(state, DesiredChange(deployed_stack=stack))

    operations = _delete_services(state, services)
    revision_keys = [stored.key for stored in state.stack_revisions.get(stack, {}).values()]
    operations += map(Delete, [*revision_keys, STACKS + stack, *settings_keys])
    return Transaction(admission.compares, tuple(operations), reason=f"remove {stack}")


def build_scale(state: ClusterState, service: ServiceId, replicas: int, now: float = math.inf) -> Transaction:
    """Return the transaction that sets the replica count of a service and its pod's members.

    Raises `AdmissionError`.
    """
    current = require_service(state, service).value
    pod_members = pods.services_by_pod(state).get((current.stack, current.spec.template.pod), [current])
    requested_specs = {member.id: member.spec.model_copy(update={"replicas": replicas}) for member in pod_members}
    admission = admit_change(state, DesiredChange(requested_specs, scales=service), now=now)

    # Scaling wakes a sleeping service, even if its count stays the same.
    wake_ups = tuple(Delete(ASLEEP + member.id) for member in pod_members if member.id in state.asleep)
    if replicas == current.spec.replicas:
        return Transaction(admission.compares, wake_ups, reason=f"scale {service}: it has {replicas} replicas already")

    writes = []
    for member in pod_members:
        scaled = member.model_copy(update={"spec": admission.change.services[member.id]})
        writes.append(put(scaled.key, scaled))
    reason = f"scale {service} from {current.spec.replicas} to {replicas}"
    return Transaction(admission.compares, (*writes, *wake_ups), reason=reason)


def build_restart(state: ClusterState, service: ServiceId, salt: str) -> Transaction:
    """Return the transaction that replaces all tasks of a service by changing its `salt`. Raises `AdmissionError`."""
    current = require_service(state, service).value
    stack_services = services_of_stack(state, current.stack)
    specs = revisions.index_specs_by_name(stored.value for stored in stack_services.values())
    template = current.spec.template.model_copy(update={"salt": salt})
    specs[current.spec.name] = current.spec.model_copy(update={"template": template})
    stack_spec = StackSpec(name=current.stack, services=specs)
    transaction = _build_new_revisions(state, stack_spec, DesiredChange(restarts=service))
    return replace(transaction, reason=f"restart {service}")


def build_rolling_restart(state: ClusterState, service: ServiceId, salt: str, now: float) -> Transaction:
    """Return the transaction that restarts a service's tasks one at a time. Raises `AdmissionError`."""
    restart = build_restart(state, service, salt)
    encoded_service = restart.final_values()[SERVICES + service]
    assert encoded_service is not None
    restarted = decode(Service, encoded_service)
    if restarted.spec.rollout.blue_green:
        message = f"'{service}' is blue-green, which switches all tasks at once: restart it without --rolling"
        raise AdmissionError(AdmissionRefusal("not-rolling", SERVICES + service, message))

    # The pace is a field of the rollout, so that starts here instead of in the next reconcile pass.
    rollout = revision_history.new_rollout(state, restarted, now, one_at_a_time=True)
    return restart.merge(revision_history.record_rollout_start(state, restarted, rollout))


def build_secret_rollout(state: ClusterState, stack: StackName, secret: str, value: str) -> Transaction:
    """Return the transaction that points the stack's mounts of a secret at a new value id. Raises `AdmissionError`."""
    specs = {}
    for stored in services_of_stack(state, stack).values():
        spec = stored.value.spec
        files = []
        for file in spec.template.files:
            if file.secret_id == secret:
                files.append(file.with_secret_reference(file.source, value))
            else:
                files.append(file)
        specs[spec.name] = spec.with_files(files)
    return _build_new_revisions(state, StackSpec(name=stack, services=specs), DesiredChange(rotates_to=value))


def _build_new_revisions(state: ClusterState, spec: StackSpec, cause: DesiredChange) -> Transaction:
    """Write new revisions of the changed services and of those bound to them."""
    before = services_of_stack(state, StackName(spec.name))
    linked_stack = link_service_revisions(spec)
    changed_specs = {}
    for id_, stored in before.items():
        linked_spec = linked_stack.services[stored.value.spec.name]
        if linked_spec != stored.value.spec:
            changed_specs[id_] = linked_spec
    admission = admit_change(state, replace(cause, services=changed_specs))

    writes = []
    for id_, admitted in admission.change.services.items():
        fields = {"spec": admitted, "revision": admitted.template.revision(), "is_skipped": False}
        service = before[id_].value.model_copy(update=fields)
        writes.append(put(service.key, service))
    # The links were computed from all of the stack's services, so none of them may have changed.
    compares = tuple(RevisionPrecondition(SERVICES + id_, stored.revision) for id_, stored in before.items())
    return Transaction(compares, tuple(writes))


def services_of_stack(state: ClusterState, stack: StackName) -> dict[ServiceId, Versioned[Service]]:
    """Return the stack's stored services, ordered by id."""
    return {id_: stored for id_, stored in sorted(state.services.items()) if stored.value.stack == stack}
