"""Warnings about an admitted change: services that no longer mount their data, and rollouts forced to stop-first."""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from posixpath import normpath

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NO_NODE, ServiceId
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import Mount, ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import VolumeClaim, anonymous_claim, claims_of, is_node_local
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.workloads.admission.volumes import count_concurrent_tasks

WARNINGS_MAX = 20


def volume_warnings(before: ClusterState, stack: str, transaction: Transaction) -> list[str]:
    """Return the warnings for a transaction that changes a stack's services, those about data first."""
    changed_ids = []
    for key in transaction.final_values():
        if key.startswith(f"{SERVICES}{stack}."):
            changed_ids.append(ServiceId(key.removeprefix(SERVICES)))
    if not changed_ids:
        return []
    after = before.after(transaction)
    old_services = {id_: before.services[id_].value for id_ in changed_ids if id_ in before.services}
    new_services = {id_: after.services[id_].value for id_ in changed_ids if id_ in after.services}
    added_services = [service for id_, service in new_services.items() if id_ not in old_services]

    # Compare the mounts of each old service with those of its new version, which may have another name.
    warnings: list[str] = []
    for id_, old in old_services.items():
        successors = [new_services[id_]] if id_ in new_services else _find_renamed(old, added_services)
        for successor in successors:
            warnings += _data_warnings(before, after, old, successor)

    # Then warn about settings that do not have the effect that the user may expect.
    for id_, new in new_services.items():
        warnings += _protection_warnings(after, new)
        warnings += single_voter_warnings(after, [new])
        previous = old_services.get(id_)
        if previous is None or previous.revision != new.revision or previous.spec.rollout != new.spec.rollout:
            warnings += _rollout_warnings(after, new)
    return list(dict.fromkeys(warnings))[:WARNINGS_MAX]


def single_voter_warnings(state: ClusterState, services: Iterable[Service]) -> list[str]:
    """Return a warning for each service that needs a lease, if the loss of one Raft voter would end the quorum.

    A lease is the leader's time-limited permission to run a task, so such tasks stop when there is no leader.
    """
    roles = [role for role in map(state.role_of, state.identities) if role is not None]
    voter_count = len(state.voter_list.value.nodes) if state.voter_list else roles.count(NodeRole.VOTER)
    is_single_node = len(roles) < 2
    survives_voter_loss = voter_count >= 3
    if is_single_node or survives_voter_loss:
        return []

    warnings = []
    for service in services:
        if service.spec.template.needs_lease:
            warnings.append(
                f"{service.id} does not survive the loss of a voter: an exclusive service or the writer of a "
                "replicated volume stops on every node without a quorum. Failover takes three voters"
            )
    return warnings


def _find_renamed(removed: Service, added: Sequence[Service]) -> list[Service]:
    """Return the added services that may be the removed service under a new name.

    These are the services with the same image name or, if there are none, those that mount something where the removed
    service had its data.
    """

    def image_name(service: Service) -> str:
        without_digest = service.spec.template.image.partition("@")[0]
        name_and_tag = without_digest.rpartition("/")[2]
        return name_and_tag.partition(":")[0]

    data_targets = {mount.target for mount in removed.spec.template.mounts if mount.has_node_local_data}

    def shares_mount_point(service: Service) -> bool:
        return any(mount.target in data_targets for mount in service.spec.template.mounts)

    with_same_image = [service for service in added if image_name(service) == image_name(removed)]
    return with_same_image or list(filter(shares_mount_point, added))


def _data_warnings(before: ClusterState, after: ClusterState, old: Service, new: Service) -> Iterator[str]:
    """Yield a warning for each volume with data that a replica no longer mounts at the same path after the change."""
    # Only replicas that exist both before and after the change are compared. A replica is identified by its slot
    # (replica number) or, in a global service, by its node.
    common_count = min(count_concurrent_tasks(old.spec), count_concurrent_tasks(new.spec))
    if ServiceMode.GLOBAL in (old.spec.mode, new.spec.mode):
        nodes = {task.value.node for task in before.tasks_of(old.id)}
        # The node selects the volumes of a global spec. Slot 1 selects those of a replicated one, if the mode changes.
        replicas = [(1, node) for node in sorted(nodes)]
    else:
        replicas = [(slot, NO_NODE) for slot in range(1, max(1, common_count) + 1)]

    for slot, node in replicas:
        # A claim is one mount of a replica, with the name of the volume behind it.
        old_claims = claims_of(before, old, slot, node)
        new_claims = claims_of(after, new, slot, node)
        old_names = {claim.name for claim in old_claims}
        new_empty_claims = [
            claim for claim in new_claims if not _has_data(after, claim) and claim.name not in old_names
        ]

        for old_claim in old_claims:
            if not _has_data(before, old_claim):
                continue
            new_targets = [claim.mount.target for claim in new_claims if claim.name == old_claim.name]
            if new_targets:
                yield from _describe_remount(new, old_claim, new_targets, new_empty_claims)
                continue

            # The replica no longer mounts this volume.
            target = old_claim.mount.target
            replacement = next((claim for claim in new_claims if claim.mount.target == target), None)
            if replacement is None and old_claim.is_anonymous and new.id != old.id:
                # A renamed service gets a new anonymous volume for the VOLUME that its image declares.
                replacement = anonymous_claim(after, new, target, slot, node)
            old_volume = before.volumes[old_claim.name].value
            yield from _describe_switch(after, new, old_volume, target, replacement, new_empty_claims)


def _describe_remount(
    service: Service, old: VolumeClaim, new_targets: list[str], empty_claims: list[VolumeClaim]
) -> Iterator[str]:
    """Warn if a volume that stays mounted has moved, or if a new volume hides a part of it."""
    old_target = old.mount.target
    if not old.mount.read_only and normpath(old_target) not in map(normpath, new_targets):
        yield (
            f"{service.id} now mounts the volume {old.name} at {new_targets[0]}. If it still looks in {old_target}, "
            "it starts WITHOUT ITS DATA, which stays in the volume"
        )
    for claim in empty_claims:
        if claim.mount.target.startswith(f"{old_target}/"):
            yield (
                f"{service.id} gets a NEW VOLUME at {claim.mount.target}, which hides the files that the volume "
                f"{old.name} has there. To carry them over, take them from 'swarmlet volume export "
                f"{old.name} FILE' and run 'swarmlet volume import {claim.name} DIRECTORY --replace'"
            )


def _describe_switch(
    state: ClusterState,
    service: Service,
    old: Volume,
    target: str,
    new: VolumeClaim | None,
    empty_claims: list[VolumeClaim],
) -> Iterator[str]:
    """Warn that a replica no longer mounts the volume `old` at `target`, and say where its data stays.

    Args:
        new: The mount that the replica now has at that path, if any.
        empty_claims: The replica's new volumes, which have no data yet.
    """
    if new is None:
        new_volumes_note = ""
        for claim in empty_claims:
            if _are_nested(claim.mount.target, target):
                new_volumes_note += f" and gets the NEW VOLUME {claim.name} at {claim.mount.target}"
        yield (
            f"{service.id} no longer mounts its data at {target}{new_volumes_note}. "
            f"The data is kept in the volume {old.name}"
        )
    elif new.host_path or new.mount.is_shared:
        yield f"{service.id} mounts other storage at {target}. Its data is not copied and stays in {old.name}"
    elif _has_data(state, new):
        yield f"{service.id} switches from the volume {old.name} to {new.name} at {target}. Both keep their data"
    else:
        if old.volume_class in (VolumeClass.HOST, VolumeClass.NETWORK):
            source = shlex.quote(old.path or "DIRECTORY")
            command = f"swarmlet volume import {new.name} {source} --stack {service.stack} --replace"
        else:
            import_command = f"swarmlet volume import {new.name} - --stack {service.stack} --replace --yes"
            command = f"swarmlet volume export {old.name} - | {import_command}"
        yield (
            f"{service.id} starts on a NEW VOLUME at {target}, WITHOUT ITS DATA, which stays in the volume {old.name}. "
            f"To carry the data over: {command}"
        )


def _has_data(state: ClusterState, claim: VolumeClaim) -> bool:
    """Return whether a node has already created the volume behind a mount."""
    stored = state.volumes.get(claim.name)
    return stored is not None and stored.value.is_provisioned


def _are_nested(one: str, other: str) -> bool:
    """Return whether one of two paths is below the other."""
    return one.startswith(f"{other}/") or other.startswith(f"{one}/")


def _protection_warnings(state: ClusterState, service: Service) -> Iterator[str]:
    """Warn about backup or replication settings that have no effect, because the cluster does not manage the volume."""
    # Only volumes that the cluster manages have claims. The first replica stands for all.
    managed_sources = {claim.mount.source for claim in claims_of(state, service, 1)}
    for source, options in service.spec.volume_options.items():
        if source not in managed_sources and (options.backup or options.replicas > 1):
            yield (
                f"the volume {source} is NOT backed up or replicated, because {service.id} has 'pin_to_data: false': "
                "remove that setting to keep its data"
            )


def _rollout_warnings(state: ClusterState, service: Service) -> Iterator[str]:
    """Warn if a volume forces a service to stop each old task before it starts the new one, despite its settings."""
    spec = service.spec
    written_mount = _find_single_writer_mount(state, service)
    if written_mount is None or spec.job is not None:
        return

    # Warn about start-first only if the user has chosen it. That is certain for a volume in the Compose file, which
    # makes stop-first the default. With a VOLUME that only the image declares, start-first may just be the default.
    is_in_compose_file = written_mount in spec.template.mounts
    has_chosen_start_first = spec.rollout.update.order is UpdateOrder.START_FIRST and is_in_compose_file
    if spec.rollout.blue_green:
        overridden_setting = "not blue-green"
    elif has_chosen_start_first:
        overridden_setting = "not start-first"
    elif spec.rollout.canary:
        overridden_setting = "also in its canary steps"
    else:
        return

    warning = (
        f"{service.id} is updated stop-first, {overridden_setting}, because two tasks of a replica must not write to "
        f"{written_mount.target} at once"
    )
    if spec.max_unavailable.count_for(spec.replicas) == 0:
        warning += "; 'max_unavailable: 0' will block its updates"
    yield warning


def _find_single_writer_mount(state: ClusterState, service: Service) -> Mount | None:
    """Return the first mount that an old and a new task of a replica must not write to at once."""
    for claim in claims_of(state, service, 1):
        if not claim.mount.read_only and (claim.mount.needs_lease or is_node_local(state, claim)):
            return claim.mount
    return None
