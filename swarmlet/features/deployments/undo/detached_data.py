"""Find the data that a deploy would leave behind: volumes that a service would no longer find where it wrote them.

The data stays in its volume, but the service starts without it, and users would write to an empty database.
"""

import shlex
from collections.abc import Iterator, Sequence
from itertools import chain
from posixpath import normpath

from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import NO_NODE, StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.spec import ServiceMode, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeClaim, VolumeUsage, anonymous_claim, claims_of
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.workloads.admission.volumes import count_concurrent_tasks
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import has_completed


def find_detached_data(before: ClusterState, after: ClusterState, stack: StackName) -> Iterator[Risk]:
    """Yield the risks of the change of a stack's services between two states. A volume may have several."""
    if not before.volumes:
        return
    old_services = list_services(before, stack)
    new_services = list_services(after, stack)
    added_services = [service for service in new_services if service.id not in before.services]
    yield from _find_orphaned_volumes(before, after, stack, added_services)
    if not old_services:
        # The stack is new, but an earlier stack of the same name may have left volumes.
        yield from _find_unused_leftovers(before, after, stack, new_services)
        return

    # Compare the mounts of each old service with those of its new version, which may have another name.
    for old in old_services:
        stored = after.services.get(old.id)
        if stored and stored.value.spec == old.spec:
            continue
        successors = [stored.value] if stored else _find_renamed(old, added_services)
        if not successors:
            yield from _find_abandoned_volumes(before, after, old, may_be_replaced=bool(added_services))
        risks_by_successor = [list(_compare_mounts(before, after, old, successor)) for successor in successors]
        # Several new services may have the old one's image. It is enough that one of them keeps all its data.
        if all(risks_by_successor):
            yield from chain.from_iterable(risks_by_successor)


def _find_unused_leftovers(
    before: ClusterState, after: ClusterState, stack: StackName, services: Sequence[Service]
) -> Iterator[Risk]:
    """Yield a risk for each volume that a removed stack has left, if its successor gets new volumes instead."""
    new_names: set[str] = set()
    for service in services:
        new_names.update(claim.name for claim in claims_of(after, service, 1) if not _has_data(after, claim))
    if not new_names:
        return
    usage = VolumeUsage(after)
    for volume in before.volumes_of_stack(stack):
        is_own_data = volume.is_provisioned and volume.volume_class not in (VolumeClass.HOST, VolumeClass.NETWORK)
        if is_own_data and not usage.services_of(volume):
            yield _build_risk(
                volume.name,
                f"{stack} starts on the NEW VOLUME {min(new_names)}, WITHOUT THE DATA that its earlier services have "
                f"left in {volume.name}. If that is not needed, run 'swarmlet volume rm {volume.name}'",
            )


def _find_orphaned_volumes(
    before: ClusterState, after: ClusterState, stack: StackName, added: Sequence[Service]
) -> Iterator[Risk]:
    """Yield a risk for each anonymous volume whose service was removed earlier, and may return under another name."""
    if not added:
        return
    earlier_images = {}
    for deployment in before.list_activated_deployments(stack):
        for name, spec in deployment.services.items():
            earlier_images[service_id(stack, name)] = shorten_image(spec)

    for volume in before.volumes_of_stack(stack):
        is_orphan = bool(volume.service) and volume.service not in before.services
        if not is_orphan or volume.service in after.services or not volume.is_provisioned or volume.is_empty:
            continue
        # A removed stack has no history, so any service without data of its own may be the successor.
        for service in added:
            has_same_image = earlier_images.get(volume.service) == shorten_image(service.spec)
            has_data = any(claim.is_anonymous and _has_data(after, claim) for claim in claims_of(after, service, 1))
            if (has_same_image or not earlier_images) and not has_data:
                yield _build_risk(
                    volume.name,
                    f"{service.id} starts WITHOUT THE DATA that {volume.service} has left in {volume.name}. Keep that "
                    f"service's name, or if the data is not needed, run 'swarmlet volume rm {volume.name}'",
                )
                break


def _find_abandoned_volumes(
    before: ClusterState, after: ClusterState, removed: Service, *, may_be_replaced: bool
) -> Iterator[Risk]:
    """Yield a risk for each volume that only a removed service has mounted.

    Args:
        may_be_replaced: Whether the deploy adds a service, which could take over the removed one's work.
    """
    usage = VolumeUsage(after)
    # A global service has a volume on each of its nodes. Otherwise the first replica stands for all.
    nodes = {task.value.node for task in before.tasks_of(removed.id)}
    for node in sorted(nodes) if removed.spec.mode is ServiceMode.GLOBAL else [NO_NODE]:
        for claim in claims_of(before, removed, 1, node):
            # Nobody has asked to keep this data, as with a cache. It is kept anyway, and no service starts without it.
            if claim.is_anonymous and not may_be_replaced:
                continue
            if _holds_service_data(before, removed, claim) and not usage.services_of(before.volumes[claim.name].value):
                text = f"{removed.id} is removed, and no service mounts its data. The data is kept in {claim.name}"
                yield _build_risk(claim.name, text)


def _holds_service_data(state: ClusterState, service: Service, claim: VolumeClaim) -> bool:
    """Return whether a service may have written data to the volume behind one of its mounts."""
    # A migration that uses its database's image has an anonymous volume, but no data in it.
    is_scratch = claim.is_anonymous and has_completed(state, service)
    return _has_data(state, claim) and not claim.mount.read_only and not is_scratch


def _build_risk(volume: str, text: str) -> Risk:
    return Risk(kind=RiskKind.DETACHES_DATA, subject=volume, text=text)


def _find_renamed(removed: Service, added: Sequence[Service]) -> list[Service]:
    """Return the added services that may be the removed service under a new name.

    These are the services with the same image name or, if there are none, those that mount something where the removed
    service had its data.
    """
    data_targets = {mount.target for mount in removed.spec.template.mounts if mount.has_node_local_data}

    def shares_mount_point(service: Service) -> bool:
        return any(mount.target in data_targets for mount in service.spec.template.mounts)

    with_same_image = [service for service in added if shorten_image(service.spec) == shorten_image(removed.spec)]
    return with_same_image or list(filter(shares_mount_point, added))


def shorten_image(spec: ServiceSpec) -> str:
    """Return the name of a service's image without its registry, owner and version."""
    without_digest = spec.template.image.partition("@")[0]
    return without_digest.rpartition("/")[2].partition(":")[0]


def _compare_mounts(before: ClusterState, after: ClusterState, old: Service, new: Service) -> Iterator[Risk]:
    """Yield a risk for each volume with data that a replica no longer mounts at the same path after the change."""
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
            if not _holds_service_data(before, old, old_claim):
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
            yield _build_risk(
                old_volume.name, _describe_switch(after, new, old_volume, target, replacement, new_empty_claims)
            )


def _describe_remount(
    service: Service, old: VolumeClaim, new_targets: list[str], empty_claims: list[VolumeClaim]
) -> Iterator[Risk]:
    """Yield a risk if a volume that stays mounted has moved, or if a new volume hides a part of it."""
    old_target = old.mount.target
    if normpath(old_target) not in map(normpath, new_targets):
        yield _build_risk(
            old.name,
            f"{service.id} now mounts the volume {old.name} at {new_targets[0]}. If it still looks in {old_target}, "
            "it starts WITHOUT ITS DATA, which stays in the volume",
        )
    for claim in empty_claims:
        if claim.mount.target.startswith(f"{old_target}/"):
            yield _build_risk(
                old.name,
                f"{service.id} gets a NEW VOLUME at {claim.mount.target}, which hides the files that the volume "
                f"{old.name} has there. To carry them over, take them from 'swarmlet volume export "
                f"{old.name} FILE' and run 'swarmlet volume import {claim.name} DIRECTORY --replace'",
            )


def _describe_switch(
    state: ClusterState,
    service: Service,
    old: Volume,
    target: str,
    new: VolumeClaim | None,
    empty_claims: list[VolumeClaim],
) -> str:
    """Describe that a replica no longer mounts the volume `old` at `target`, and where its data stays.

    Args:
        new: The mount that the replica now has at that path, if any.
        empty_claims: The replica's new volumes, which have no data yet.
    """
    if new is None:
        new_volumes_note = ""
        for claim in empty_claims:
            if _are_nested(claim.mount.target, target):
                new_volumes_note += f" and gets the NEW VOLUME {claim.name} at {claim.mount.target}"
        return (
            f"{service.id} no longer mounts its data at {target}{new_volumes_note}. "
            f"The data is kept in the volume {old.name}"
        )
    if new.host_path or new.mount.is_shared:
        return f"{service.id} mounts other storage at {target}. Its data is not copied and stays in {old.name}"
    if _has_data(state, new):
        return (
            f"{service.id} switches from the volume {old.name} to {new.name} at {target}. Both keep their data, and "
            f"nothing is copied: anything written to {old.name} after your last copy is missing from {new.name}"
        )
    if old.volume_class in (VolumeClass.HOST, VolumeClass.NETWORK):
        source = shlex.quote(old.path or "DIRECTORY")
        command = f"swarmlet volume import {new.name} {source} --stack {service.stack} --replace"
    else:
        import_command = f"swarmlet volume import {new.name} - --stack {service.stack} --replace --yes"
        command = f"swarmlet volume export {old.name} - | {import_command}"
    # A copy of a volume that is in use may be inconsistent, and lacks what is written until the switch.
    return (
        f"{service.id} starts on a NEW VOLUME at {target}, WITHOUT ITS DATA, which stays in the volume {old.name}. "
        f"To carry the data over: swarmlet stop {service.stack} && {command}"
    )


def _has_data(state: ClusterState, claim: VolumeClaim) -> bool:
    """Return whether a node has already created the volume behind a mount."""
    stored = state.volumes.get(claim.name)
    return stored is not None and stored.value.is_provisioned


def _are_nested(one: str, other: str) -> bool:
    """Return whether one of two paths is below the other."""
    return one.startswith(f"{other}/") or other.startswith(f"{one}/")
