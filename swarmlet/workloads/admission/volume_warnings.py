"""Warnings about an admitted change: services that lose sight of their data, and rollouts that become stop-first."""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from posixpath import normpath

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NO_NODE, ServiceId
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import VolumeClaim, anonymous_claim, claims_of, is_node_local
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.workloads.admission.volumes import count_concurrent_tasks

WARNINGS_MAX = 20


def volume_warnings(before: ClusterState, stack: str, transaction: Transaction) -> list[str]:
    """Return the warnings for a transaction that changes a stack's services, those about data first."""
    written = transaction.final_values()
    ids = [ServiceId(key.removeprefix(SERVICES)) for key in written if key.startswith(f"{SERVICES}{stack}.")]
    if not ids:
        return []
    after = before.after(transaction)
    old, new = ({id_: state.services[id_].value for id_ in ids if id_ in state.services} for state in (before, after))
    added = [service for id_, service in new.items() if id_ not in old]
    warnings: list[str] = []
    for id_, service in old.items():
        for successor in [new[id_]] if id_ in new else _find_renamed(service, added):
            warnings += _data_warnings(before, after, service, successor)
    for id_, service in new.items():
        warnings += _protection_warnings(after, service)
        warnings += single_voter_warnings(after, [service])
        if id_ not in old or (old[id_].revision, old[id_].spec.rollout) != (service.revision, service.spec.rollout):
            warnings += _rollout_warnings(after, service)
    return list(dict.fromkeys(warnings))[:WARNINGS_MAX]


def single_voter_warnings(state: ClusterState, services: Iterable[Service]) -> list[str]:
    """Return a warning for each service that needs a lease, if the loss of one node can end the quorum."""
    roles = [role for node in state.identities if (role := state.role_of(node)) is not None]
    voters = len(state.voter_list.value.nodes) if state.voter_list else roles.count(NodeRole.VOTER)
    if len(roles) < 2 or voters >= 3:
        return []
    return [
        f"{service.id} does not survive the loss of a voter: an exclusive service or the writer of a replicated volume "
        "stops on every node without a quorum. Failover takes three voters"
        for service in services
        if service.spec.template.needs_lease
    ]


def _find_renamed(removed: Service, added: Sequence[Service]) -> list[Service]:
    """Return the added services that may be a removed one under a new name: same image, or else a same mount point."""

    def repository(service: Service) -> str:
        return service.spec.template.image.partition("@")[0].rpartition("/")[2].partition(":")[0]

    targets = {mount.target for mount in removed.spec.template.mounts if mount.has_node_local_data}
    same_image = [service for service in added if repository(service) == repository(removed)]
    return same_image or [
        service for service in added if any(m.target in targets for m in service.spec.template.mounts)
    ]


def _data_warnings(before: ClusterState, after: ClusterState, old: Service, new: Service) -> Iterator[str]:
    slots = range(1, max(1, min(count_concurrent_tasks(old.spec), count_concurrent_tasks(new.spec))) + 1)
    replicas = [(slot, NO_NODE) for slot in slots]
    if ServiceMode.GLOBAL in (old.spec.mode, new.spec.mode):
        replicas = [(1, node) for node in sorted({task.value.node for task in before.tasks_of(old.id)})]
    for slot, node in replicas:
        had, gets = claims_of(before, old, slot, node), claims_of(after, new, slot, node)
        for claim in had:
            stored, target = before.volumes.get(claim.name), claim.mount.target
            if stored is None or not stored.value.is_provisioned:
                continue
            fresh = [other for other in gets if not _has_data(after, other) and all(other.name != c.name for c in had)]
            if targets := [other.mount.target for other in gets if other.name == claim.name]:
                if not claim.mount.read_only and normpath(target) not in map(normpath, targets):
                    yield (
                        f"{new.id} now mounts the volume {claim.name} at {targets[0]}. If it still looks in {target}, "
                        "it starts WITHOUT ITS DATA, which stays in the volume"
                    )
                for inner in (other for other in fresh if other.mount.target.startswith(f"{target}/")):
                    yield (
                        f"{new.id} gets a NEW VOLUME at {inner.mount.target}, which hides the files that the volume "
                        f"{claim.name} has there. To carry them over, take them from 'swarmlet volume export "
                        f"{claim.name} FILE' and run 'swarmlet volume import {inner.name} DIRECTORY --replace'"
                    )
                continue
            same = next((other for other in gets if other.mount.target == target), None)
            if same is None and claim.is_anonymous and new.id != old.id:
                same = anonymous_claim(after, new, target, slot, node)  # the image's VOLUME
            yield from _describe_switch(after, new, stored.value, target, same, fresh)


def _describe_switch(
    state: ClusterState, service: Service, old: Volume, target: str, new: VolumeClaim | None, fresh: list[VolumeClaim]
) -> Iterator[str]:
    if new is None:
        around = (claim for claim in fresh if _are_nested(claim.mount.target, target))
        where = "".join(f" and gets the NEW VOLUME {claim.name} at {claim.mount.target}" for claim in around)
        yield f"{service.id} no longer mounts its data at {target}{where}. The data is kept in the volume {old.name}"
    elif new.host_path or new.mount.is_shared:
        yield f"{service.id} mounts other storage at {target}. Its data is not copied and stays in {old.name}"
    elif _has_data(state, new):
        yield f"{service.id} switches from the volume {old.name} to {new.name} at {target}. Both keep their data"
    else:
        command = f"swarmlet volume import {new.name} - --stack {service.stack} --replace --yes"
        command = f"swarmlet volume export {old.name} - | {command}"
        if old.volume_class in (VolumeClass.HOST, VolumeClass.NETWORK):
            source = shlex.quote(old.path or "DIRECTORY")
            command = f"swarmlet volume import {new.name} {source} --stack {service.stack} --replace"
        yield (
            f"{service.id} starts on a NEW VOLUME at {target}, WITHOUT ITS DATA, which stays in the volume {old.name}. "
            f"To carry the data over: {command}"
        )


def _has_data(state: ClusterState, claim: VolumeClaim) -> bool:
    stored = state.volumes.get(claim.name)
    return stored is not None and stored.value.is_provisioned


def _are_nested(one: str, other: str) -> bool:
    return one.startswith(f"{other}/") or other.startswith(f"{one}/")


def _protection_warnings(state: ClusterState, service: Service) -> Iterator[str]:
    claimed = {claim.mount.source for claim in claims_of(state, service, 1)}
    for source, options in service.spec.volume_options.items():
        if source not in claimed and (options.backup or options.replicas > 1):
            yield (
                f"the volume {source} is NOT backed up or replicated, because {service.id} has 'pin_to_data: false': "
                "remove that setting to keep its data"
            )


def _rollout_warnings(state: ClusterState, service: Service) -> Iterator[str]:
    spec, rollout = service.spec, service.spec.rollout
    claims = (claim for claim in claims_of(state, service, 1) if not claim.mount.read_only)
    written = next((claim for claim in claims if claim.mount.needs_lease or is_node_local(state, claim)), None)
    if written is None or spec.job is not None:
        return
    # Start-first is also the default, and the parser cannot replace it for a VOLUME that only the image declares.
    is_start_first = rollout.update.order is UpdateOrder.START_FIRST and written.mount in spec.template.mounts
    declared = "blue-green" if rollout.blue_green else "start-first" if is_start_first else ""
    if declared or rollout.canary:
        how = f", not {declared}" if declared else ", also in its canary steps"
        is_blocked = spec.max_unavailable.count_for(spec.replicas) == 0
        yield (
            f"{service.id} is updated stop-first{how}, because two tasks of a replica must not write to "
            f"{written.mount.target} at once" + ("; 'max_unavailable: 0' will block its updates" if is_blocked else "")
        )
