"""Turn a request for a clone into its record and the copy to deploy. All functions raise `AdmissionError`."""

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from swarmlet.errors import Remedy
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.stack_copies import CopyRequest, SnapshotSource, SourceCluster
from swarmlet.model.clone_purposes import (
    ClonePurpose,
    find_governing_stack,
    find_reserved_purpose,
)
from swarmlet.model.clones import CLONES, Clone, CloneAllowance, CloneStep
from swarmlet.model.databases import looks_like_database
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName, stack_of
from swarmlet.model.snapshot_names import name_clone_snapshot
from swarmlet.model.spec import FILE_NAME_PATTERN, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import MANAGED_CLASSES, RestoreSource, Volume
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.policies.inheritance import find_restrictions_to_inherit
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import Release
from swarmlet.workloads.controllers.stacks.deployments import check_volumes_are_idle
from swarmlet.workloads.controllers.stacks.lifecycle import require_activated
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, is_missing
from swarmlet.workloads.stack_isolation import DATABASE_FILE_PATTERN, Isolation

# A rehearsal is a temporary clone on which a release is tried. It runs under its parent's permissions, so the number of
# rehearsals per stack and their lifetime are limited.
REHEARSALS_MAX = 3
REHEARSAL_TTL_S_MAX = 3600.0
SANITIZER_HOLD = "waits until the clone's sanitizer has succeeded"


class EarlierData(NamedTuple):
    """The data of an earlier time for a clone, with the services that ran on it. The parent need not exist any more."""

    taken_at: float
    specs: Mapping[str, ServiceSpec]
    completed: Collection[str]
    """The init services and jobs whose effects the data has."""
    snapshots: Mapping[str, SnapshotSource]
    backups: Mapping[str, RestoreSource]
    state: ClusterState
    """A state in which the parent has those services and volumes."""
    source: SourceCluster | None
    """The saved cluster state that has the services' secrets, unless this cluster does."""
    deployment: Deployment
    """The record for the clone's first deployment."""


def plan_clone(
    inputs: ReconcileInput,
    parent: StackName,
    request: CloneRequest,
    author: str,
    preview_of: str = "",
    domain: str = "",
    earlier: EarlierData | None = None,
) -> CopyRequest:
    """Choose the services and the data of a clone: those of the present, or else the `earlier` ones.

    The returned `Clone` record does not name the volume operations and the sanitizer yet.
    """
    state = inputs.state
    name = StackName(request.name)
    now = inputs.now
    completed = earlier.completed if earlier else require_activated(state, parent, None, now).completed
    check_volumes_are_idle(state, parent)
    _check_name(state, parent, request)
    if request.is_empty and request.sanitizer:
        raise refuse(name, "an empty clone has no data to sanitize", RefusalKind.INVALID)
    present_specs = {service.spec.name: service.spec for service in list_services(state, parent)}
    specs = earlier.specs if earlier else present_specs
    snapshots = dict(earlier.snapshots) if earlier else {}
    backups = earlier.backups if earlier else {}

    # Each volume without a source so far gets a new snapshot, or a warning if it cannot be copied.
    parent_state = earlier.state if earlier else state
    usage = VolumeUsage(parent_state)
    warnings = list[WarningText]()
    uncopied_volumes = list[str]()
    lacks_database = False  # whether one of the parent's databases starts empty in the clone
    parent_volumes = () if request.is_empty else _list_first_volumes(parent_state, usage, parent)
    for volume in parent_volumes:
        if volume.name in snapshots or volume.name in backups:
            continue
        # A single file, such as `nginx.conf`, is shared with the parent, unless it is a database such as `app.sqlite`.
        if FILE_NAME_PATTERN.search(volume.path) and not DATABASE_FILE_PATTERN.search(volume.path):
            warnings.append(
                WarningKind.CLONE_SHARES_FILE.describe(
                    f"the clone reads the file {volume.path} of {parent}, and cannot write to it"
                )
            )
        elif volume.volume_class not in MANAGED_CLASSES:
            warnings.append(
                WarningKind.CLONE_LACKS_HOST_DATA.describe(
                    f"{volume.path or volume.name} is EMPTY in the clone, because it is a host path or a share"
                )
            )
            uncopied_volumes.append(volume.name)
            lacks_database |= bool(DATABASE_FILE_PATTERN.search(volume.path))
            lacks_database |= any(looks_like_database(service.spec) for service in usage.services_of(volume))
        elif earlier:
            # Its present data would not fit the rest.
            warnings.append(
                WarningKind.CLONE_LACKS_UNSAVED_DATA.describe(
                    f"{volume.name} is EMPTY in the clone, because it was not saved at that time"
                )
            )
        elif not is_available(inputs, volume.node) or is_missing(inputs, volume):
            cause = f"the data of volume {volume.name} is not available"
            if find_reserved_purpose(name):
                raise refuse(name, cause)  # no user can make a clone of that name
            raise refuse(name, f"{cause}: wait, or run 'swarmlet restore {parent} --at now --as {name} --force'")
        else:
            snapshots[volume.name] = SnapshotSource(volume.node, name_clone_snapshot(state.revision))

    clone = Clone(
        name=name,
        parent=parent,
        parent_created=state.stacks[parent].created if parent in state.stacks else 0,
        policy=find_restrictions_to_inherit(state, parent),
        author=author,
        created_at=now,
        expires_at=compute_expiry(name, request.ttl_s, now),
        data_at=earlier.taken_at if earlier else now,
        allowances=tuple(sorted(set(request.allowances))),
        has_routes=request.has_routes,
        preview_of=preview_of,
        domain=domain,
        step_since=now,
        warnings=tuple(warnings),
        uncopied_volumes=tuple(uncopied_volumes),
        lacks_database=lacks_database,
    )
    # Take the restrictions from the parent's present specs, because an earlier deployment may have allowed more access.
    restrictions = Isolation(state, parent, name, clone=clone).record_restrictions(present_specs or specs)
    clone = clone.model_copy(update={"restrictions": restrictions})

    # A hold keeps a service from starting, here until the sanitizer has removed the personal data.
    holds = {}
    if request.sanitizer:
        copies = Isolation(state, parent, name, clone=clone).isolate(specs)
        holds = dict.fromkeys(_select_held(name, copies, request.sanitizer), SANITIZER_HOLD)
    # Services that have run to completion, such as a migration, are skipped only if the clone's data has their effects.
    skipped = () if request.is_empty or lacks_database else completed
    release = Release(author, skipped=skipped, holds=holds, deployment=earlier.deployment if earlier else None)
    return CopyRequest(
        parent,
        name,
        backups,
        starts=not request.is_empty,
        snapshots=snapshots,
        specs=specs,
        clone=clone,
        release=release,
    )


def compute_expiry(name: str, ttl_s: float | None, now: float) -> float | None:
    """Return the Unix time at which a clone expires."""
    if find_reserved_purpose(name) is ClonePurpose.REHEARSAL:
        return now + min(ttl_s or REHEARSAL_TTL_S_MAX, REHEARSAL_TTL_S_MAX)
    return None if ttl_s is None else now + ttl_s


def refuse(name: str, why: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    """Return the error for a request about a clone."""
    return AdmissionError(AdmissionRefusal("clone", CLONES + name, f"clone {name}: {why}", kind))


def _check_name(state: ClusterState, parent: StackName, request: CloneRequest) -> None:
    """Raise `AdmissionError` unless the parent may be cloned now, under the requested name."""
    name = request.name
    reserved_purpose = find_reserved_purpose(name)
    is_rehearsal = reserved_purpose is ClonePurpose.REHEARSAL
    if name in state.clones and name in state.stacks and state.clones[name].value.step is CloneStep.FAILED:
        raise refuse(name, f"an earlier attempt has failed: remove it with 'swarmlet rm {name}', and try again")
    if name in state.clones:
        raise refuse(name, "it exists, or is being removed: choose another name, or see 'swarmlet preview ls'")
    is_held = any(service.hold for service in list_services(state, parent))  # a held service may not start yet
    is_incomplete = parent in state.clones and state.clones[parent].value.step is not CloneStep.CREATED
    if is_held or is_incomplete or state.is_temporary_clone(parent):
        raise refuse(name, f"{parent} is itself an incomplete or temporary copy")
    # A task left from an earlier stack of this name would be in the clone's network, and could read unsanitized data.
    if request.sanitizer and any(stack_of(task.value.service) == name for task in state.tasks.values()):
        raise refuse(name, "a stack of that name still has tasks: wait until they have stopped, or choose another name")
    # A rehearsal is named `rehearsal--STACK-TOKEN`, and gets the permissions and policy of the stack in its name. That
    # is the parent, or a preview that has the parent's data.
    governing_stack = find_governing_stack(name)
    is_for_preview = governing_stack in state.clones and state.clones[governing_stack].value.parent == parent
    is_rehearsal_of_other_stack = is_rehearsal and governing_stack != parent and not is_for_preview
    if reserved_purpose is ClonePurpose.BACKUP_TEST or is_rehearsal_of_other_stack:
        raise refuse(name, "that name is reserved: choose another", RefusalKind.INVALID)
    # Only the services for which the rehearsed files declare it get the outbound network.
    # A trial runs the schedules, and has no network at all.
    are_allowed = set(request.allowances) in (set(), {CloneAllowance.OUTBOUND}, {CloneAllowance.SCHEDULES})
    if is_rehearsal and (not are_allowed or request.has_routes):
        raise refuse(name, "a rehearsal is always isolated, and has no routes", RefusalKind.INVALID)
    rehearsals = [other for other in state.stacks if state.purpose_of(other) is ClonePurpose.REHEARSAL]
    rehearsal_count = sum(find_governing_stack(other) == governing_stack for other in rehearsals)
    if is_rehearsal and rehearsal_count >= REHEARSALS_MAX:
        raise refuse(name, f"{governing_stack} has {REHEARSALS_MAX} rehearsals: wait, or see 'swarmlet preview ls'")


def _list_first_volumes(state: ClusterState, usage: VolumeUsage, stack: StackName) -> Iterator[Volume]:
    """Yield the volumes with data that the first replicas of a stack's services mount."""
    claims = usage.claims
    names = set[str]()
    for replica in claims:
        is_first = replica.slot <= 1  # replicas are numbered from 1, and those of a global service have slot 0
        if is_first and state.services[replica.service].value.stack == stack:
            names.update(claim.name for claim in claims[replica])
    for name in sorted(names):
        if name in state.volumes and state.volumes[name].value.is_provisioned:
            yield state.volumes[name].value


def _select_held(clone: StackName, specs: Mapping[str, ServiceSpec], sanitizer: list[str]) -> set[str]:
    """Return the clone's services that wait for the sanitizer: all but databases and the sanitizer's dependencies.

    `sanitizer` is the name of a service, followed by the command that removes private data.
    """
    if sanitizer[0] not in specs or len(sanitizer) < 2:
        raise refuse(clone, f"a sanitizer is a service ({', '.join(specs)}) and a command", RefusalKind.INVALID)

    def is_reachable(spec: ServiceSpec) -> bool:
        # `ingress_ports` covers a forward-auth service. It has no route, but clients see the refusals that it sends.
        return bool(spec.template.ports or spec.unlisted_networks or spec.served_routes or spec.template.ingress_ports)

    # Collect the services that must run for the sanitizer: its dependencies, the databases, and what those depend on.
    needed = set[str]()
    pending = [*specs[sanitizer[0]].depends_on, *(name for name, spec in specs.items() if looks_like_database(spec))]
    while pending:
        name = pending.pop()
        if name in specs and name not in needed:
            needed.add(name)
            pending += specs[name].depends_on
    if reachable := sorted(name for name in needed if is_reachable(specs[name])):
        cause = f"its sanitizer needs {reachable[0]}, which could be reached before it has ended"
        remedy = Remedy("allow neither ports nor networks, and give the clone no routes", "has_routes", False)
        raise refuse(clone, cause, RefusalKind.INVALID).with_remedy(remedy)
    return specs.keys() - needed
