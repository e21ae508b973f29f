"""Turn deploy, remove, scale and restart requests into transactions, after admission control.

A deploy writes only what differs and deletes services that the file no longer has; without changes it is empty. It is
guarded by every object of the stack that it read, so one of two concurrent deploys fails and can be retried. If it
claims ports, it is also guarded against other stacks claiming any meanwhile.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from functools import reduce

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.deployments import DEPLOYMENT_INPUTS, DEPLOYMENTS, Deployment, DeploymentStatus, SnapshotRef
from swarmlet.model.frozen import decode
from swarmlet.model.git import GIT_KEYS, GIT_SOURCES
from swarmlet.model.ids import RevisionHash, ServiceId, StackName, service_id, stack_of
from swarmlet.model.objects import ASLEEP, SERVICES, STACKS, Service, Stack
from swarmlet.model.releases.features import downgrade_to_level
from swarmlet.model.revision_links import link_service_revisions
from swarmlet.model.service.job import JOBS
from swarmlet.model.snapshot_names import name_deploy_snapshot
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import (
    Delete,
    Operation,
    Put,
    RevisionPrecondition,
    Transaction,
    Versioned,
    build_write,
    merge_all,
    put,
)
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission import (
    EMPTY_ADMISSION_CONTEXT,
    AdmissionContext,
    AdmissionError,
    AdmissionRefusal,
    DesiredChange,
    Initiator,
    RefusalKind,
    admit_change,
)
from swarmlet.workloads.admission.refusals import require_service, require_stack
from swarmlet.workloads.controllers import dependencies
from swarmlet.workloads.controllers.census import find_current_rollout, list_services
from swarmlet.workloads.controllers.convergence import awaits_stack_rollback
from swarmlet.workloads.controllers.jobs import triggers as jobs
from swarmlet.workloads.controllers.scaling.autoscale import replicas_after_deploy
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.services.upgraded_data import predates_conversion
from swarmlet.workloads.controllers.stacks import deployments, holds, lifecycle
from swarmlet.workloads.controllers.stacks.image_pins import remember_removed_images
from swarmlet.workloads.controllers.stacks.snapshot_scope import select_snapshot_volumes
from swarmlet.workloads.controllers.stacks.stopping import restart_rollout_deadlines, restart_timers
from swarmlet.workloads.controllers.view import pods


class Release(Struct, frozen=True):
    """The options of a deploy besides its services: its origin, its snapshots and which services may start."""

    author: str = ""
    source: str = ""
    """The encrypted Compose files and variables."""
    takes_snapshot: bool = False
    """Whether the stack's volumes get a snapshot first, if the deploy starts a task."""
    database_servers: tuple[str, ...] = ()
    """See `Deployment.database_servers`."""
    conversions: tuple[DatabaseConversion, ...] = ()
    """See `Deployment.conversions`."""
    skipped: Collection[str] = ()
    """The names of the services that do not run, because they have already run to completion on the stack's data."""
    holds: Mapping[str, str] = {}
    """For each service that may not start yet, by name, the reason to show."""
    is_edit: bool = False
    """Whether the files were edited in the cluster, rather than sent from a project directory."""
    deployment: Deployment | None = None
    """The record to activate, if the request already has one. Otherwise a new one is made for `author`."""
    unhealthy: Collection[str] = ()
    """The names of the services that the deploy gives another attempt, if it changes none."""


ANONYMOUS_RELEASE = Release()
OVERLAP_HOLD = "waits until the old tasks have stopped, since they would fail on the new data"


class AwaitedServices(Struct, frozen=True):
    """The services on which the outcome of a new deployment depends. `Deployment` describes the first three fields."""

    changed: Mapping[str, RevisionHash]
    inherited: tuple[str, ...]
    adjusted: tuple[str, ...]
    starts_task: bool
    """Whether one of them starts the first task of its revision."""


class StackChange(Struct, frozen=True):
    """An admitted deploy, before it is decided how its deployment begins."""

    stack: StackName
    release: Release
    services: Mapping[ServiceId, Service]
    """All services that the stack is to have. They still have their earlier holds."""
    awaited: AwaitedServices | None
    """None if the deploy activates no deployment."""
    snapshot_volumes: Sequence[Volume]
    """The volumes to snapshot first, if the release asks for that."""
    guards: Transaction
    """The preconditions and claims of its admission."""
    other_writes: Transaction
    """Changed files that yield the same services, and new attempts for stopped services and failed runs."""


def build_deploy(
    state: ClusterState,
    spec: StackSpec,
    now: float,
    context: AdmissionContext = EMPTY_ADMISSION_CONTEXT,
    salt: str = "",
    starts: bool = True,
    release: Release = ANONYMOUS_RELEASE,
) -> Transaction:
    """Return the transaction that deploys a stack at once. Raises `AdmissionError`.

    A user's deploy takes the same steps, with measurements and the gate between them (`features.deployments.plan`).
    """
    change = select_change(state, spec, now, context, salt, starts, release)
    activated = None
    if change.awaited is not None:
        deployments.check_volumes_are_idle(state, change.stack)
        record = release.deployment or lifecycle.create_deployment(state, change.stack, release.author, now)
        activated = describe_deployment(state, change, record, now, change.snapshot_volumes, release.conversions)
    return build_change(state, change, activated, now)


def select_change(
    state: ClusterState,
    spec: StackSpec,
    now: float,
    context: AdmissionContext = EMPTY_ADMISSION_CONTEXT,
    salt: str = "",
    starts: bool = True,
    release: Release = ANONYMOUS_RELEASE,
) -> StackChange:
    """Run admission control, and return what a deploy changes. Raises `AdmissionError`.

    `salt` is a random value that goes into the hashes of new service revisions. If `starts` is false, new services are
    created stopped, and stopped services are not started.
    """
    stack = StackName(spec.name)
    specs, guards = admit_stack(state, spec, now, context, salt)
    old_services = services_of_stack(state, stack)
    new_services = {}
    for id_, service_spec in specs.items():
        new_services[id_] = _build_service(id_, service_spec, old_services.get(id_), starts, release)

    # A deploy with unchanged specs activates no deployment, unless it has a reason to try again: some services are
    # unhealthy, or the current deployment is stuck. That is one whose snapshot has failed, so that its services were
    # never allowed to start.
    current = state.current_deployment(stack)
    is_current_stuck = current is not None and not current.value.has_started and not current.value.status.blocks_volumes
    stored_specs = {id_: stored.value.spec for id_, stored in old_services.items()}
    awaited = None
    steps = []
    if current is None or is_current_stuck or release.unhealthy or specs != stored_specs:
        awaited = _select_awaited_services(state, stack, new_services, release.unhealthy)
    elif release.source and (release.source, release.is_edit) != (current.value.source, current.value.is_edit):
        # The Compose files have changed but yield the same services, so only update the stored copy of the files.
        steps.append(current.build_update(source=release.source, is_edit=release.is_edit))

    # Even an unchanged deploy starts stopped services, and gives failed init services and jobs another attempt.
    for id_ in new_services:
        if starts and id_ in old_services and old_services[id_].value.is_stopped:
            steps += restart_rollout_deadlines(state, id_, now)
    steps += dependencies.rerun_failed_init_services(state, new_services.values(), now)
    steps += jobs.rerun_failed_jobs(state, new_services.values())

    # A rollout that is already running has had its snapshot.
    volumes: list[Volume] = []
    if release.takes_snapshot and awaited and awaited.starts_task and state.volumes_of_stack(stack):
        after = state.after(build_service_writes(state, stack, new_services))
        volumes = select_snapshot_volumes(state, after, stack)
    return StackChange(stack, release, new_services, awaited, volumes, guards, merge_all(steps))


def build_preview(state: ClusterState, change: StackChange, now: float) -> Transaction:
    """Return writes that show the stack with a change's services, for `ClusterState.after`. Never commit them.

    They activate no deployment. They are empty exactly if the result of `build_change` is.
    """
    steps = [change.guards, build_service_writes(state, change.stack, change.services), change.other_writes]
    if change.awaited is not None:
        stored = state.stacks.get(change.stack)
        names = tuple(sorted(service.spec.name for service in change.services.values()))
        number = stored.value.deployment if stored else 0
        steps.append(build_write(Stack(name=change.stack, services=names, deployed_at=now, deployment=number), stored))
    return merge_all(steps)


def build_change(state: ClusterState, change: StackChange, activated: Deployment | None, now: float) -> Transaction:
    """Return the transaction that makes a change. `activated` comes from `describe_deployment`, if it activates one."""
    stack = change.stack
    old_services = services_of_stack(state, stack)
    new_services = hold_services(change, activated)
    steps = [change.guards, build_service_writes(state, stack, new_services)]
    if activated is not None:
        steps.append(lifecycle.build_activation(state, activated, now))
    steps.append(change.other_writes)

    changed_count = len(_list_changed_services(old_services, new_services))
    removed_count = len(old_services.keys() - new_services.keys())
    return merge_all(steps, f"deploy {stack}: {changed_count} services changed, {removed_count} removed")


def hold_services(change: StackChange, activated: Deployment | None) -> Mapping[ServiceId, Service]:
    """Return a change's services as they are stored: on hold, if they must wait for a stage of its deployment."""
    if activated is None:
        return change.services
    return {id_: _with_hold(service, activated, change.release) for id_, service in change.services.items()}


def list_written_services(
    state: ClusterState, stack: StackName, new_services: Mapping[ServiceId, Service]
) -> list[ServiceId]:
    """Return the services that `build_service_writes` stores, followed by those that it deletes."""
    old_services = services_of_stack(state, stack)
    changed_ids = [service.id for service in _list_changed_services(old_services, new_services)]
    return [*changed_ids, *(id_ for id_ in old_services if id_ not in new_services)]


def _with_hold(service: Service, deployment: Deployment, release: Release) -> Service:
    """Return the service with its `hold` set to the reason why its tasks may not start yet, or cleared if they may."""
    name = service.spec.name
    is_about_to_start = _is_about_to_start(service, deployment.changed, deployment.inherited)
    hold = ""
    if name in release.holds:
        hold = release.holds[name]
    elif deployment.status is DeploymentStatus.SNAPSHOTTING and is_about_to_start:
        hold = f"waits for the snapshot before deployment {deployment.number}"
    elif deployment.status is DeploymentStatus.STOPPING and is_about_to_start:
        hold = OVERLAP_HOLD
    return service.model_copy(update={"hold": hold, "stops_on_hold": False})


def _is_about_to_start(service: Service, changed: Collection[str], inherited: Collection[str]) -> bool:
    """Return whether a deployment lets a service start the first task of its revision."""
    name = service.spec.name
    # An earlier deploy has begun an inherited rollout, unless it has never lifted the service's hold.
    is_already_rolling_out = name in inherited and not service.hold
    return name in changed and not is_already_rolling_out


def _list_changed_services(
    old_services: Mapping[ServiceId, Versioned[Service]], new_services: Mapping[ServiceId, Service]
) -> list[Service]:
    """Return the services in `new_services` that are new or differ from the stored ones."""
    return [
        service
        for id_, service in new_services.items()
        if id_ not in old_services or old_services[id_].value != service
    ]


def admit_stack(
    state: ClusterState,
    spec: StackSpec,
    now: float,
    context: AdmissionContext,
    salt: str = "",
    initiator: Initiator = Initiator.PERSON,
) -> tuple[dict[ServiceId, ServiceSpec], Transaction]:
    """Run admission control, and return the specs to store and a transaction with their preconditions.

    `salt` is the random value for the revision hashes of services whose template is new (see `_with_salt`).
    Raises `AdmissionError`.
    """
    # An activation sets all holds anew, and may add services that have none.
    if spec.name in state.stacks:
        holds.check_is_sanitized(state, StackName(spec.name))
    admission = admit_change(state, DesiredChange.for_stack_deploy(spec), initiator, context, now)
    feature_level = state.active_feature_level

    # Convert each spec to the format that all nodes understand, and set its salt. The salt is part of the revision
    # hash, so it must be set before dependent services record each other's hashes (`link_service_revisions`).
    salted_specs = {}
    for id_, admitted in admission.change.services.items():
        downgraded = downgrade_to_level(admitted, feature_level)
        salted_specs[admitted.name] = _with_salt(state, id_, downgraded, salt or admitted.template.salt)
    salted_stack = spec.model_copy(update={"services": salted_specs})
    downgraded_stack = downgrade_to_level(salted_stack, feature_level)  # for the stack's fields besides its services
    linked_stack = link_service_revisions(downgraded_stack)

    # An autoscaled service keeps its replica count.
    specs = {}
    for name, service in sorted(linked_stack.services.items()):
        id_ = service_id(StackName(spec.name), name)
        stored = state.services.get(id_)
        replicas = replicas_after_deploy(service, stored.value.spec if stored else None)
        specs[id_] = service.model_copy(update={"replicas": replicas})
    return specs, Transaction(admission.compares, admission.operations)


def build_service_writes(
    state: ClusterState, stack: StackName, new_services: Mapping[ServiceId, Service]
) -> Transaction:
    """Return the writes that give a stack exactly these services, and wake any that are scaled to zero.

    The writes have no preconditions: the caller must add those from `admit_stack`.
    """
    old_services = services_of_stack(state, stack)
    removed_ids = [id_ for id_ in old_services if id_ not in new_services]
    changed_services = _list_changed_services(old_services, new_services)
    operations: list[Operation] = [put(service.key, service) for service in changed_services]
    operations += _delete_services(state, removed_ids)
    operations += [Delete(ASLEEP + id_) for id_ in new_services if id_ in state.asleep]
    return Transaction((), tuple(operations))


def apply_deployment(state: ClusterState, deployment: Deployment) -> ClusterState:
    """Return a copy of the state in which a stack has a deployment's services, to look up their volumes in."""
    stack = deployment.stack
    services = {}
    for name, spec in deployment.services.items():
        id_ = service_id(stack, name)
        services[id_] = Service(id=id_, stack=stack, spec=spec, revision=spec.template.revision())
    activation = lifecycle.build_activation(state, deployment, deployment.created_at)
    return state.after(build_service_writes(state, stack, services).merge(activation))


def _delete_services(state: ClusterState, ids: Collection[ServiceId]) -> list[Operation]:
    """Return the operations that delete the services, and the job records of those that are jobs."""
    operations: list[Operation] = [Delete(SERVICES + id_) for id_ in ids]
    # A redeployed job starts fresh, as if it had never run.
    operations += [Delete(JOBS + id_) for id_ in ids if id_ in state.jobs]
    return operations


def _select_awaited_services(
    state: ClusterState, stack: StackName, new_services: Mapping[ServiceId, Service], unhealthy: Collection[str]
) -> AwaitedServices:
    current = state.current_deployment(stack)
    unfinished_names: Collection[str] = ()
    if current and current.value.status is not DeploymentStatus.HEALTHY:
        unfinished_names = current.value.changed

    # The deployment's outcome depends on the rollouts of the services in `changed`. These are the services that get a
    # new revision, and the "inherited" ones, whose rollout from the previous deploy is still unfinished.
    changed = {}
    inherited = []
    for id_, service in new_services.items():
        name = service.spec.name
        stored = state.services.get(id_)
        if stored is None or stored.value.revision != service.revision:
            changed[name] = service.revision
        elif name in unfinished_names and not service.is_stopped and not deployments.is_rolled_out(state, service):
            changed[name] = service.revision
            if not _has_just_failed(state, stored.value):
                inherited.append(name)

    # The outcome also depends on the "adjusted" services, which change without new tasks, as by being scaled. If no
    # service changes at all, the deploy is a retry, and the unhealthy services take their place.
    differing_services = _list_changed_services(services_of_stack(state, stack), new_services)
    differing_names = {service.spec.name for service in differing_services} or set(unhealthy)
    if current and current.value.status.is_rolling_out:
        # The deployment that is being replaced has no outcome yet, so this one also waits for its adjusted services.
        remaining_names = {service.spec.name for service in new_services.values()}
        differing_names |= remaining_names.intersection(current.value.adjusted)
        # A repeated deploy, as after Ctrl-C, starts no rollout of its own. It takes the blame for the rollouts that the
        # replaced deployment began, so only those that were already inherited then stay so.
        if changed.keys() == set(inherited):
            inherited = [name for name in inherited if name in current.value.inherited]
    adjusted = tuple(sorted(differing_names - changed.keys()))
    starts_task = any(_is_about_to_start(service, changed, inherited) for service in new_services.values())
    return AwaitedServices(changed, tuple(inherited), adjusted, starts_task)


def _has_just_failed(state: ClusterState, service: Service) -> bool:
    """Return whether a rollout has just failed, so that a deploy which comes before the rollback must answer for it."""
    current = state.current_deployment(service.stack)
    if current is None or current.value.is_quiescent:
        return False  # the stack may be about to be restored, which a deploy overrules
    return awaits_stack_rollback(state, service, find_current_rollout(state, service))


def describe_deployment(
    state: ClusterState,
    change: StackChange,
    deployment: Deployment,
    now: float,
    volumes: Sequence[Volume],
    conversions: tuple[DatabaseConversion, ...],
) -> Deployment:
    """Return a deployment as a change activates it, in its first stage.

    Args:
        volumes: The volumes to snapshot first.
        conversions: See `Deployment.conversions`.
    """
    awaited = change.awaited
    release = change.release
    assert awaited is not None, "the change activates a deployment"

    snapshot_name = name_deploy_snapshot(deployment.number, state.revision)
    if volumes:
        status = DeploymentStatus.SNAPSHOTTING
    elif conversions or (deployment.avoids_overlap and awaited.starts_task):
        status = DeploymentStatus.STOPPING
    else:
        status = DeploymentStatus.ROLLING_OUT
    return deployment.with_status(
        status,
        now,
        services=deployments.index_specs_by_name(change.services.values()),
        source=release.source,
        is_edit=release.is_edit,
        applied_at=now if status is DeploymentStatus.ROLLING_OUT else 0.0,
        changed=dict(awaited.changed),
        inherited=awaited.inherited,
        adjusted=awaited.adjusted,
        database_servers=release.database_servers,
        conversions=conversions,
        snapshots={volume.name: SnapshotRef(volume=volume.id, name=snapshot_name) for volume in volumes},
    )


def _with_salt(state: ClusterState, service: ServiceId, requested: ServiceSpec, salt: str) -> ServiceSpec:
    """Return the spec with a salt, the random value that is included in its revision hash.

    If the service has had an identical template before, that template's salt is reused, so that the hash is the same
    and an unchanged deploy replaces no tasks. Otherwise `salt` is used.
    """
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
    """Return the service that a deploy stores: the new spec, plus the state that carries over from the stored one."""
    old_service = stored.value if stored else None
    revision = spec.template.revision()
    # A skipped service has already run to completion at this revision, and gets no task.
    if old_service is not None and old_service.revision == revision:
        is_skipped = old_service.is_skipped
    else:
        is_skipped = spec.name in release.skipped
    was_started = old_service is not None and not old_service.is_stopped
    return Service(
        id=id_,
        stack=stack_of(id_),
        spec=spec,
        revision=revision,
        is_stopped=not (starts or was_started),  # a deploy never stops a service
        incarnation=old_service.incarnation if old_service else 0,
        hold=old_service.hold if old_service else "",
        stops_on_hold=old_service is not None and old_service.stops_on_hold,
        is_skipped=is_skipped,
    )


def revisions_after_deploy(
    state: ClusterState, stack: StackName, deploy_transaction: Transaction
) -> dict[ServiceId, RevisionHash]:
    """Return each service's revision after the deploy transaction, which must be based on `state`."""
    hashes = {id_: stored.value.revision for id_, stored in services_of_stack(state, stack).items()}
    for operation in deploy_transaction.operations:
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
    keeps_secrets = bool(state.volumes_of_stack(stack)) and not state.is_copy(stack)
    prefixes = (GIT_SOURCES,) if keeps_secrets else (GIT_SOURCES, GIT_KEYS, STACK_VARIABLES)
    settings_keys = [prefix + stack for prefix in prefixes if stack in state.tables[prefix].objects]
    history = state.deployments.get(stack, {})
    if not services and not settings_keys and not history:
        require_stack(state, stack)  # raises if the stack does not exist either, so that there is nothing to remove
    admission = admit_change(state, DesiredChange(deployed_stack=stack))

    operations = _delete_services(state, services)
    waiting_inputs = state.tables[DEPLOYMENT_INPUTS].by["stack"].get(stack, {})
    deployment_keys = [stored.key for stored in history.values()]
    input_keys = [stored.key for stored in waiting_inputs.values()]
    operations += map(Delete, [*deployment_keys, *input_keys, STACKS + stack, *settings_keys])
    if keeps_secrets:
        operations += lifecycle.build_last_release(state, stack).operations
    operations += remember_removed_images(state, stack, [stored.value.spec for stored in services.values()])

    # A deployment that begins to wait meanwhile would outlive the stack, or leave its stored secrets behind. So require
    # that no waiting deployment has changed, and that the next number is still unused (revision 0).
    guards = [stored.unchanged_precondition for stored in history.values() if stored.value.status.is_waiting]
    guards.append(RevisionPrecondition(f"{DEPLOYMENTS}{stack}/{deployments.next_deployment_number(state, stack)}", 0))
    return Transaction((*admission.compares, *guards), tuple(operations), reason=f"remove {stack}")


def build_requested_scale(state: ClusterState, service: ServiceId, replicas: int, now: float) -> Transaction:
    """Return `build_scale` with the time of the request, from which the judge counts. Raises `AdmissionError`."""
    check_not_stopped(state, service, "scaling it")
    scaling = build_scale(state, service, replicas, now)
    return reduce(Transaction.merge, restart_timers(state, service, now), scaling) if scaling.operations else scaling


def check_not_stopped(state: ClusterState, service: ServiceId, request: str) -> None:
    """Raise `AdmissionError` if a service is stopped, so that a request about its tasks would have no effect."""
    stored = require_service(state, service)
    if stored.value.is_stopped:
        message = f"{service} is stopped, so {request} would do nothing. Run 'swarmlet start {service}' first."
        raise AdmissionError(AdmissionRefusal("stopped", stored.key, message, RefusalKind.CONFLICT))


def build_scale(state: ClusterState, service: ServiceId, replicas: int, now: float = math.inf) -> Transaction:
    """Return the transaction that sets the replica count of a service and its pod's members.

    Raises `AdmissionError`.
    """
    current = require_service(state, service).value
    pod_members = pods.services_by_pod(state).get((current.stack, current.spec.template.pod), [current])
    requested_specs = {member.id: member.spec.model_copy(update={"replicas": replicas}) for member in pod_members}
    admission = admit_change(state, DesiredChange(requested_specs, scales=service), now=now)

    # Scaling wakes a sleeping service, even if its count stays the same.
    sleep_record_deletions = tuple(Delete(ASLEEP + member.id) for member in pod_members if member.id in state.asleep)
    if replicas == current.spec.replicas:
        reason = f"scale {service}: it has {replicas} replicas already"
        return Transaction(admission.compares, sleep_record_deletions, reason=reason)

    writes = []
    for member in pod_members:
        scaled = member.model_copy(update={"spec": admission.change.services[member.id]})
        writes.append(put(scaled.key, scaled))
    reason = f"scale {service} from {current.spec.replicas} to {replicas}"
    return Transaction(admission.compares, (*writes, *sleep_record_deletions), reason=reason)


def build_restart(state: ClusterState, service: ServiceId, salt: str) -> Transaction:
    """Return the transaction that replaces all tasks of a service. Raises `AdmissionError`.

    A new `salt` changes the service's revision hash, which starts a rollout although nothing else has changed.
    """
    current = require_service(state, service).value
    stack_services = services_of_stack(state, current.stack)
    specs = deployments.index_specs_by_name(stored.value for stored in stack_services.values())
    template = current.spec.template.model_copy(update={"salt": salt})
    specs[current.spec.name] = current.spec.model_copy(update={"template": template})
    stack_spec = StackSpec(name=current.stack, services=specs)
    transaction = _build_new_revisions(state, stack_spec, DesiredChange(restarts=service))
    return replace(transaction, reason=f"restart {service}")


def record_service_rollback(
    state: ClusterState, service_rollback: Transaction, id_: ServiceId, author: str, now: float
) -> Transaction:
    """Add a deployment to the transaction that rolls one service back. Raises `AdmissionError`."""
    stack = stack_of(id_)
    deployments.check_volumes_are_idle(state, stack)
    current = lifecycle.require_activated(state, stack, None, now)
    after = state.after(service_rollback)
    service = after.services[id_].value
    services = list_services(after, stack)
    if predates_conversion(state, service, service.spec.template):
        cause = f"has converted the data of {service.spec.name}, which its earlier version cannot read"
        raise deployments.refuse(stack, f"{cause}: go back with 'swarmlet restore {stack}'")

    # The rollouts that the current deployment has not completed become part of the new one.
    inherited = {}
    for other in services:
        is_unfinished = other.spec.name in current.changed and deployments.has_unfinished_rollout(state, other)
        if other.id != id_ and is_unfinished:
            inherited[other.spec.name] = other.revision

    deployment = lifecycle.create_deployment(state, stack, author, now).with_status(
        DeploymentStatus.ROLLING_OUT,
        now,
        services=deployments.index_specs_by_name(services),
        source=current.source,  # no files describe this mixture, and these are the closest
        is_edit=current.is_edit,
        applied_at=now,
        changed={**inherited, service.spec.name: service.revision},
        inherited=tuple(inherited),
        rolled_back_service=service.spec.name,
    )
    activation = lifecycle.build_activation(state, deployment, now)
    return service_rollback.merge(activation).merge(lifecycle.build_supersession(state, deployment, now))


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


def _build_new_revisions(state: ClusterState, spec: StackSpec, change: DesiredChange) -> Transaction:
    """Return the transaction that stores changed specs outside a deploy. Raises `AdmissionError`.

    Services whose revisions are linked to a changed service, such as its init services, get a new revision too.
    `change` tells admission control what kind of request this is.
    """
    old_services = services_of_stack(state, StackName(spec.name))
    linked_stack = link_service_revisions(spec)
    changed_specs = {}
    for id_, stored in old_services.items():
        linked_spec = linked_stack.services[stored.value.spec.name]
        if linked_spec != stored.value.spec:
            changed_specs[id_] = linked_spec
    admission = admit_change(state, replace(change, services=changed_specs))

    writes = []
    for id_, admitted in admission.change.services.items():
        fields = {"spec": admitted, "revision": admitted.template.revision(), "is_skipped": False}
        service = old_services[id_].value.model_copy(update=fields)
        writes.append(put(service.key, service))
    # The links were computed from all of the stack's services, so none of them may have changed.
    compares = tuple(RevisionPrecondition(SERVICES + id_, stored.revision) for id_, stored in old_services.items())
    return Transaction(compares, tuple(writes))


def services_of_stack(state: ClusterState, stack: StackName) -> dict[ServiceId, Versioned[Service]]:
    """Return the stack's stored services, ordered by id."""
    return {id_: stored for id_, stored in sorted(state.services.items()) if stored.value.stack == stack}
