"""Describes what a change does to volumes, for plans and for the response to a deploy."""

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.features.volumes.core.health import UNAVAILABLE_KINDS, find_drain_obstacle, find_faults, find_used_bytes
from swarmlet.features.volumes.losses import find_lost_writes_start
from swarmlet.features.volumes.snapshots.estimates import measure_size
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NODES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import VolumeClaim, VolumeUsage
from swarmlet.model.volumes import MANAGED_CLASSES, VOLUMES, OperationKind, Volume, VolumeOperation
from swarmlet.workloads.controllers.volumes.companions import choose_conversion_node
from swarmlet.workloads.controllers.volumes.data_nodes import is_data_lost
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions

SIZED_ACTIONS = ("release", "move", "convert", "restore", "remove", "lose")
OPERATION_ACTIONS = {
    OperationKind.MOVE: "move",
    OperationKind.FAILOVER: "promote",
    OperationKind.RESTORE: "restore",
    OperationKind.SNAPSHOT: "snapshot",
    OperationKind.DELETE: "remove",
}


def describe_volume_changes(
    snapshot: ClusterSnapshot, after: ClusterState, transaction: Transaction, services: Collection[ServiceId]
) -> list[VolumePlanView]:
    """List the volumes of the given services, and of the volumes and nodes that a transaction writes.

    Args:
        snapshot: The cluster before the transaction.
        after: The state after the transaction, and possibly after the controllers' next steps.
    """
    comparison = _Comparison(snapshot, after, transaction, services)
    return sorted(comparison.describe(), key=lambda view: view.name)


async def refresh_sizes(agent: AgentContext, views: Iterable[VolumePlanView]) -> None:
    """Replace the gossiped sizes, which can be minutes old, of the volumes whose size a plan shows."""

    async def refresh(view: VolumePlanView) -> None:
        stored = agent.consensus.replica.state.volumes.get(view.name)
        if stored is not None:
            view.used_bytes = await measure_size(agent, stored.value)

    await run_all(*(refresh(view) for view in views if view.action in SIZED_ACTIONS))


class _Comparison:
    """The volumes before and after a change."""

    def __init__(
        self, snapshot: ClusterSnapshot, after: ClusterState, transaction: Transaction, services: Collection[ServiceId]
    ) -> None:
        self._snapshot = snapshot
        self._before = snapshot.state
        self._after = after
        self._usage = VolumeUsage(after)
        self._claims = _index_claims(self._usage, services)
        remaining_services = (after.services[id_].value for id_ in services if id_ in after.services)
        self._conversions = list_pending_conversions(after, remaining_services)

        written_keys = [operation.key for operation in transaction.operations]
        self._changed_nodes = {NodeId(key.removeprefix(NODES)) for key in written_keys if key.startswith(NODES)}
        written_volumes = [key.removeprefix(VOLUMES) for key in written_keys if key.startswith(VOLUMES)]
        earlier_claims = _index_claims(snapshot.volume_relations.usage, services)
        self._affected_names = {*self._claims, *earlier_claims, *written_volumes}
        """The volumes that the services mount before or after the change, and those that the transaction writes."""

        self._new_operations: dict[str, VolumeOperation] = {}
        """The operations that the change starts, by the name of each of their volumes."""
        for id_, stored in after.volume_operations.items():
            if id_ not in self._before.volume_operations:
                for reference in stored.value.volumes:
                    self._new_operations[reference.name] = stored.value

    def describe(self) -> Iterator[VolumePlanView]:
        """Yield a view of each volume that the change concerns, in no particular order."""
        # Draining or removing a node concerns all volumes on it.
        names = set(self._affected_names)
        for node_id in self._changed_nodes:
            names.update(volume.name for volume in self._before.list_lasting_volumes(node_id))

        for name in names:
            old = self._before.volumes.get(name)
            new = self._after.volumes.get(name)
            # A volume that is not provisioned yet counts as new, unless the change deletes its record.
            if old and (old.value.is_provisioned or new is None):
                if fields := self._describe_existing(old.value):
                    node = self._snapshot.node_name(old.value.node)
                    used_bytes = find_used_bytes(self._snapshot.reconcile_input, old.value)
                    yield VolumePlanView(name=name, node=node, used_bytes=used_bytes, **fields)
                continue

            # The name of a global service's volume is not final until some node has taken the plain name.
            has_final_claim = name in self._claims and not self._claims[name].first_copy
            if name in self._affected_names and (new or has_final_claim):
                node = self._snapshot.node_name(new.value.node) if new else ""
                yield VolumePlanView(name=name, node=node, **self._describe_new(name))

    def _describe_new(self, name: str) -> dict[str, Any]:
        """Return the fields of the view that say where a new volume gets its data from."""
        claim = self._claims.get(name)
        operation = self._new_operations.get(name)
        if operation and operation.restore_from and operation.restore_from.kind != "empty":
            return {"action": "seed", "reason": f"the {operation.restore_from.kind}"}
        if claim and claim.mount.volume_class not in MANAGED_CLASSES:
            return {"action": "attach", "reason": claim.host_path or "a network share or device"}
        return {"action": "create"}

    def _describe_existing(self, volume: Volume) -> dict[str, Any]:
        """Return the fields of the view that say what happens to a volume, or none if it is not worth listing."""
        if operation := self._new_operations.get(volume.name):
            return self._describe_operation(volume, operation)
        if volume.name not in self._after.volumes:
            return {"action": "forget"}
        current = self._after.volumes[volume.name].value
        if current.node != volume.node:  # by an operation that is already in progress
            return {"action": "move", "target": self._snapshot.node_name(current.node)}

        # The change may remove the volume's node, or drain it without moving the volume.
        if volume.node in self._changed_nodes:
            node = self._after.nodes.get(volume.node)
            if node is None:
                if is_data_lost(self._snapshot.reconcile_input, volume):
                    remedy = f"restore it afterwards with 'swarmlet restore --volume {volume.name}'"
                else:
                    remedy = f"move it first with 'swarmlet volume move {volume.name}'"
                return {"action": "lose", "reason": remedy}
            if node.value.drain:
                inputs = replace(self._snapshot.reconcile_input, state=self._after)
                obstacle = find_drain_obstacle(inputs, self._usage, volume)
                return {"action": "stay", "reason": obstacle or f"see 'swarmlet volume inspect {volume.name}'"}
        if volume.name not in self._affected_names:
            return {}

        # A volume outlives the last service that mounts it, except that a clone's volumes go with the clone.
        if not self._usage.services_of(volume):
            is_of_removed_clone = self._after.is_copy(volume.stack) and volume.stack not in self._after.stacks
            return {"action": "remove" if is_of_removed_clone else "release"}

        for fault in find_faults(self._snapshot.reconcile_input, volume):
            if fault.kind in UNAVAILABLE_KINDS:
                return {"action": "wait", "reason": fault.advice}
        return self._describe_conversion(volume) if volume.name in self._conversions else {"action": "keep"}

    def _describe_conversion(self, volume: Volume) -> dict[str, Any]:
        inputs = replace(self._snapshot.reconcile_input, state=self._after)
        target = choose_conversion_node(inputs, self._usage, volume)
        return {"action": "convert", "target": self._snapshot.node_name(target)}

    def _describe_operation(self, volume: Volume, operation: VolumeOperation) -> dict[str, Any]:
        """Return the fields of the view for a volume on which the change starts an operation."""
        fields: dict[str, Any] = {
            "action": "convert" if operation.converts_to_btrfs else OPERATION_ACTIONS[operation.kind],
            "target": self._snapshot.node_name(operation.target),
        }

        if operation.kind is OperationKind.RESTORE:
            is_lost = is_data_lost(self._snapshot.reconcile_input, volume)
            fields["reason"] = "is out of reach, and is given up" if is_lost else "becomes a snapshot"

        if operation.kind is OperationKind.FAILOVER:
            since = find_lost_writes_start(self._snapshot.observed, volume, operation)
            if since is not None:
                fields["loses_writes_since"] = since
        return fields


def _index_claims(usage: VolumeUsage, services: Collection[ServiceId]) -> dict[str, VolumeClaim]:
    """Return one claim for each volume that the services mount, by name. A writable mount wins over a read-only one."""
    claims: list[VolumeClaim] = []
    for replica, replica_claims in usage.claims.items():
        if replica.service in services:
            claims += replica_claims
    writable_last = sorted(claims, key=lambda claim: not claim.mount.read_only)
    return {claim.name: claim for claim in writable_last}
