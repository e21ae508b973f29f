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
from swarmlet.model.volumes import DEPLOY_SNAPSHOT_PREFIX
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
    name = StackName(spec.name)
    specs, guards = admit_stack(state, spec, now, context, salt)
    before = services_of_stack(state, name)
    after = {id_: _desired(id_, service, before.get(id_), starts, release) for id_, service in specs.items()}
    current = state.current_stack_revision(name)
    # Its snapshot has failed, and it could not be rolled back.
    is_abandoned = current is not None and not (current.value.applied_at or current.value.pending)
    if current is None or is_abandoned or specs != {id_: stored.value.spec for id_, stored in before.items()}:
        revisions.check_no_pending_revision(state, name)
        revision = _describe_revision(state, name, after, now, release)
        hold = f"waits for the snapshot before revision {revision.number}" if revision.pending else ""
        for id_, service in after.items():
            is_new = service.spec.name in revision.changed and (
                service.hold or service.spec.name not in revision.inherited
            )
            own = release.holds.get(service.spec.name, hold if is_new else "")
            after[id_] = service.model_copy(update={"hold": own})
        record = revisions.build_succession(state, revision, now)
    elif release.source and (release.source, release.is_edit) != (current.value.source, current.value.is_edit):
        record = current.build_update(source=release.source, is_edit=release.is_edit)  # the services are the same
    else:
        record = Transaction((), ())
    changed = sum(id_ not in before or before[id_].value != service for id_, service in after.items())
    started = [id_ for id_ in after if starts and id_ in before and before[id_].value.is_stopped]
    steps = (
        guards,
        build_service_writes(state, name, after),
        record,
        *(step for id_ in started for step in restart_rollout_deadlines(state, id_, now)),
        *dependencies.rerun_failed_init_services(state, after.values(), now),
        *jobs.rerun_failed_jobs(state, after.values()),
    )
    return merge_all(steps, f"deploy {name}: {changed} services changed, {len(before.keys() - after.keys())} removed")


def admit_stack(
    state: ClusterState,
    spec: StackSpec,
    now: float,
    context: AdmissionContext,
    salt: str = "",
    who: Initiator = Initiator.PERSON,
) -> tuple[dict[ServiceId, ServiceSpec], Transaction]:
    """Return the specs to store for a stack, and the guards under which they are valid. Raises `AdmissionError`."""
    level, specs = state.active_feature_level, {}
    admission = admit_change(state, DesiredChange.for_stack_deploy(spec), who, context, now)
    salted = {
        service.name: _salted(state, id_, downgrade_to_level(service, level), salt or service.template.salt)
        for id_, service in admission.change.services.items()
    }
    linked = link_service_revisions(downgrade_to_level(spec.model_copy(update={"services": salted}), level))
    for name, service in sorted(linked.services.items()):
        stored = state.services.get(id_ := service_id(StackName(spec.name), name))
        replicas = replicas_after_deploy(service, stored.value.spec if stored else None)
        specs[id_] = service.model_copy(update={"replicas": replicas})
    return specs, Transaction(admission.compares, admission.operations)


def build_service_writes(state: ClusterState, stack: StackName, after: Mapping[ServiceId, Service]) -> Transaction:
    """Return the writes that give a stack exactly these services, and wake them. `admit_stack` has their guards."""
    before = services_of_stack(state, stack)
    changed = [service for id_, service in after.items() if id_ not in before or before[id_].value != service]
    removed = [id_ for id_ in before if id_ not in after]
    operations: list[Operation] = [put(service.key, service) for service in changed]
    operations += [Delete(SERVICES + id_) for id_ in removed]
    operations += [Delete(JOBS + id_) for id_ in removed if id_ in state.jobs]
    operations += [Delete(ASLEEP + id_) for id_ in after if id_ in state.asleep]
    return Transaction((), tuple(operations))


def build_hold_release(state: ClusterState, stack: StackName, now: float) -> Transaction:
    """Return the step that lets a stack's held services start."""
    held = [stored for stored in services_of_stack(state, stack).values() if stored.value.hold]
    deadlines = (step for stored in held for step in restart_rollout_deadlines(state, stored.value.id, now))
    return merge_all([*(stored.build_update(hold="") for stored in held), *deadlines])


def _describe_revision(
    state: ClusterState, stack: StackName, after: Mapping[ServiceId, Service], now: float, release: Release
) -> StackRevision:
    number, before = revisions.next_revision_number(state, stack), state.services
    current, changed, inherited = state.current_stack_revision(stack), {}, []
    unfinished = current.value.changed if current and current.value.outcome is not RevisionOutcome.HEALTHY else {}
    for id_, service in after.items():
        name = service.spec.name
        if id_ not in before or before[id_].value.revision != service.revision:
            changed[name] = service.revision
        elif name in unfinished and not service.is_stopped and not revisions.is_rolled_out(state, service):
            changed[name] = service.revision
            inherited.append(name)
    writers = tuple(revisions.find_data_writers(state, after))
    volumes = []
    if stack in state.stacks and release.snapshots is SnapshotChoice.ALL:
        volumes = [volume for group in revisions.list_volume_groups(state, stack) for volume in group]
    elif stack in state.stacks and release.snapshots is SnapshotChoice.AUTO:
        volumes = revisions.select_default_snapshots(state, stack, after.values(), writers, release.small_volumes)
    # The numbers start again if a stack is removed, while its volumes keep their snapshots.
    snapshot = f"{DEPLOY_SNAPSHOT_PREFIX}{number}-{state.revision}"
    return StackRevision(
        stack=stack,
        number=number,
        services={service.spec.name: service.spec for service in after.values()},
        source=release.source,
        author=release.author,
        commit=release.commit,
        is_edit=release.is_edit,
        created_at=now,
        applied_at=0.0 if volumes else now,
        changed=changed,
        inherited=tuple(inherited),
        data_writers=writers,
        snapshots={volume.name: SnapshotRef(volume=volume.id, name=snapshot) for volume in volumes},
        pending=PendingStep.SNAPSHOT if volumes else PendingStep.NONE,
    )


def _salted(state: ClusterState, service: ServiceId, requested: ServiceSpec, salt: str) -> ServiceSpec:
    """Reuse the salt of an identical earlier template, so that it yields the same revision."""
    stored = state.services.get(service)
    before = [stored.value.spec.template] if stored else []
    before += [stored.value.spec.template for _, stored in sorted(state.history.get(service, {}).items(), reverse=True)]
    same = next((service for service in before if _declared(service) == _declared(requested.template)), None)
    template = requested.template.model_copy(update={"salt": same.salt if same else salt})
    return requested.model_copy(update={"template": template})


def _declared(template: TaskTemplate) -> TaskTemplate:
    return template.model_copy(update={"salt": "", "linked_revisions": {}})


def _desired(
    id_: ServiceId, spec: ServiceSpec, stored: Versioned[Service] | None, starts: bool, release: Release
) -> Service:
    before, revision = stored.value if stored else None, spec.template.revision()
    is_unchanged = before is not None and before.revision == revision
    return Service(
        id=id_,
        stack=stack_of(id_),
        spec=spec,
        revision=revision,
        is_stopped=not starts and (before is None or before.is_stopped),
        incarnation=before.incarnation if before else 0,
        hold=before.hold if before else "",
        is_skipped=before.is_skipped if before and is_unchanged else spec.name in release.skipped,
    )


def revisions_after_deploy(
    state: ClusterState, stack: StackName, deployed: Transaction
) -> dict[ServiceId, RevisionHash]:
    """Return each service's revision after the deploy transaction, which must be based on `state`."""
    hashes = {id_: stored.value.revision for id_, stored in services_of_stack(state, stack).items()}
    for operation in deployed.operations:
        if operation.key.startswith(SERVICES):
            id_ = ServiceId(operation.key.removeprefix(SERVICES))
            hashes.pop(id_, None)
            if isinstance(operation, Put):
                hashes[id_] = decode(Service, operation.value).revision
    return dict(sorted(hashes.items()))


def build_stack_removal(state: ClusterState, stack: StackName) -> Transaction:
    """Return the transaction that deletes a stack and its services; their tasks stop later. Raises `AdmissionError`.

    Its variables and keys last as long as its volumes, whose data may be useless without a generated password.
    """
    services, keeps_data = services_of_stack(state, stack), state.volumes_of_stack(stack) and stack not in state.clones
    kinds = (GIT_SOURCES,) if keeps_data else (GIT_SOURCES, GIT_KEYS, STACK_VARIABLES)
    own = [kind for kind in kinds if stack in state.tables[kind].objects]
    if not services and not own:
        require_stack(state, stack)
    compares = admit_change(state, DesiredChange(deployed_stack=stack)).compares
    operations: list[Operation] = [Delete(SERVICES + id_) for id_ in services]
    # A redeployed job starts fresh, as if it had never run.
    operations += [Delete(JOBS + id_) for id_ in services if id_ in state.jobs]
    operations += [Delete(stored.key) for stored in state.stack_revisions.get(stack, {}).values()]
    operations += [Delete(STACKS + stack), *(Delete(kind + stack) for kind in own)]
    return Transaction(compares, tuple(operations), reason=f"remove {stack}")


def build_scale(state: ClusterState, service: ServiceId, replicas: int, now: float = math.inf) -> Transaction:
    """Return the transaction that sets the replica count of a service and its pod's members.

    Raises `AdmissionError`.
    """
    stored = require_service(state, service).value
    before = stored.spec.replicas
    pod_members = pods.services_by_pod(state).get((stored.stack, stored.spec.template.pod), [stored])
    requested = {member.id: member.spec.model_copy(update={"replicas": replicas}) for member in pod_members}
    admission = admit_change(state, DesiredChange(requested, scales=service), now=now)
    woken = tuple(Delete(ASLEEP + member.id) for member in pod_members if member.id in state.asleep)
    if replicas == before:
        return Transaction(admission.compares, woken, reason=f"scale {service}: it has {replicas} replicas already")
    scaled = [member.model_copy(update={"spec": admission.change.services[member.id]}) for member in pod_members]
    operations: tuple[Operation, ...] = (*(put(service.key, service) for service in scaled), *woken)
    return Transaction(admission.compares, operations, reason=f"scale {service} from {before} to {replicas}")


def build_restart(state: ClusterState, service: ServiceId, salt: str) -> Transaction:
    """Return the transaction that replaces all tasks of a service by changing its `salt`. Raises `AdmissionError`."""
    current = require_service(state, service).value
    before = services_of_stack(state, current.stack)
    specs = {stored.value.spec.name: stored.value.spec for stored in before.values()}
    template = current.spec.template.model_copy(update={"salt": salt})
    specs[current.spec.name] = current.spec.model_copy(update={"template": template})
    revised = _revised(state, StackSpec(name=current.stack, services=specs), DesiredChange(restarts=service))
    return replace(revised, reason=f"restart {service}")


def build_rolling_restart(state: ClusterState, service: ServiceId, salt: str, now: float) -> Transaction:
    """Return the transaction that restarts a service's tasks one at a time. Raises `AdmissionError`."""
    change = build_restart(state, service, salt)
    written = change.final_values()[SERVICES + service]
    assert written is not None
    after = decode(Service, written)
    if after.spec.rollout.blue_green:
        message = f"'{service}' is blue-green, which switches all tasks at once: restart it without --rolling"
        raise AdmissionError(AdmissionRefusal("not-rolling", SERVICES + service, message))
    rollout = revision_history.new_rollout(state, after, now, one_at_a_time=True)
    return change.merge(revision_history.record_rollout_start(state, after, rollout))


def build_secret_rollout(state: ClusterState, stack: StackName, secret: str, value: str) -> Transaction:
    """Return the transaction that points the stack's mounts of a secret at a new value id. Raises `AdmissionError`."""
    specs = {
        spec.name: spec.with_files(
            file.with_secret_reference(file.source, value) if file.secret_id == secret else file
            for file in spec.template.files
        )
        for spec in (stored.value.spec for stored in services_of_stack(state, stack).values())
    }
    return _revised(state, StackSpec(name=stack, services=specs), DesiredChange(rotates_to=value))


def _revised(state: ClusterState, spec: StackSpec, why: DesiredChange) -> Transaction:
    """Write new revisions of the changed services and of those bound to them."""
    before, stack = services_of_stack(state, StackName(spec.name)), link_service_revisions(spec)
    requested = {id_: stack.services[stored.value.spec.name] for id_, stored in before.items()}
    requested = {id_: service for id_, service in requested.items() if service != before[id_].value.spec}
    changed = [
        before[id_].value.model_copy(update={"spec": spec, "revision": spec.template.revision(), "is_skipped": False})
        for id_, spec in admit_change(state, replace(why, services=requested)).change.services.items()
    ]
    compares = tuple(RevisionPrecondition(SERVICES + id_, stored.revision) for id_, stored in before.items())
    return Transaction(compares, tuple(put(service.key, service) for service in changed))


def services_of_stack(state: ClusterState, stack: StackName) -> dict[ServiceId, Versioned[Service]]:
    """Return the stack's stored services, ordered by id."""
    return {id_: stored for id_, stored in sorted(state.services.items()) if stored.value.stack == stack}
