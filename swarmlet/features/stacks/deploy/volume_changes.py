"""Describes what a change does to volumes, for plans and for the response to a deploy."""

from collections.abc import Collection, Iterator
from typing import Any

from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.features.volumes.core.health import UNAVAILABLE_KINDS, find_drain_obstacle, find_faults, find_used_bytes
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NODES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import VolumeClaim, VolumeUsage
from swarmlet.model.volumes import MANAGED_CLASSES, VOLUMES, OperationKind, Volume, VolumeOperation
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions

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
    return sorted(_Comparison(snapshot, after, transaction, services).describe(), key=lambda view: view.name)


class _Comparison:
    """The volumes before and after a change."""

    def __init__(
        self, snapshot: ClusterSnapshot, after: ClusterState, transaction: Transaction, services: Collection[ServiceId]
    ) -> None:
        self._snapshot, self._before, self._after = snapshot, snapshot.state, after
        self._usage = VolumeUsage(after)
        self._claims = _index_claims(self._usage, services)
        remaining = (after.services[id_].value for id_ in services if id_ in after.services)
        self._conversions = list_pending_conversions(after, remaining)
        keys = [operation.key for operation in transaction.operations]
        self._nodes = {NodeId(key.removeprefix(NODES)) for key in keys if key.startswith(NODES)}
        self._names = {
            *self._claims,
            *_index_claims(snapshot.volume_relations.usage, services),
            *(key.removeprefix(VOLUMES) for key in keys if key.startswith(VOLUMES)),
        }
        new = (
            stored.value for id_, stored in after.volume_operations.items() if id_ not in self._before.volume_operations
        )
        self._operations = {ref.name: operation for operation in new for ref in operation.volumes}

    def describe(self) -> Iterator[VolumePlanView]:
        on_nodes = {volume.name for node in self._nodes for volume in self._before.volumes_on(node)}
        for name in self._names | on_nodes:
            old, new = self._before.volumes.get(name), self._after.volumes.get(name)
            if old and (old.value.is_provisioned or new is None):
                if fields := self._describe_existing(old.value):
                    node = self._snapshot.node_name(old.value.node)
                    used_bytes = find_used_bytes(self._snapshot.reconcile_input, old.value)
                    yield VolumePlanView(name=name, node=node, used_bytes=used_bytes, **fields)
            elif name in self._names and (new or (name in self._claims and not self._claims[name].first_copy)):
                node = self._snapshot.node_name(new.value.node) if new else ""
                yield VolumePlanView(name=name, node=node, **self._describe_new(name))

    def _describe_new(self, name: str) -> dict[str, Any]:
        claim, operation = self._claims.get(name), self._operations.get(name)
        if operation and operation.restore_from and operation.restore_from.kind != "empty":
            return {"action": "seed", "reason": f"the {operation.restore_from.kind}"}
        if claim and claim.mount.volume_class not in MANAGED_CLASSES:
            return {"action": "attach", "reason": claim.host_path or "a network share or device"}
        return {"action": "create"}

    def _describe_existing(self, volume: Volume) -> dict[str, Any]:
        if operation := self._operations.get(volume.name):
            return self._describe_operation(volume, operation)
        if volume.name not in self._after.volumes:
            return {"action": "forget"}
        current, node = self._after.volumes[volume.name].value, self._after.nodes.get(volume.node)
        if current.node != volume.node:  # by an operation that is already in progress
            return {"action": "move", "target": self._snapshot.node_name(current.node)}
        if volume.node in self._nodes and node is None:
            return {"action": "lose"}
        if volume.node in self._nodes and node and node.value.drain:
            inputs = replace(self._snapshot.reconcile_input, state=self._after)
            why = find_drain_obstacle(inputs, self._usage, volume)
            return {"action": "stay", "reason": why or f"see 'swarmlet volume inspect {volume.name}'"}
        if volume.name not in self._names:
            return {}
        if not self._usage.services_of(volume):
            is_of_removed_clone = volume.stack in self._after.clones and volume.stack not in self._after.stacks
            return {"action": "remove" if is_of_removed_clone else "release"}
        faults = (
            fault for fault in find_faults(self._snapshot.reconcile_input, volume) if fault.kind in UNAVAILABLE_KINDS
        )
        action = "convert" if volume.name in self._conversions else "keep"
        return next(({"action": "wait", "reason": fault.advice} for fault in faults), {"action": action})

    def _describe_operation(self, volume: Volume, operation: VolumeOperation) -> dict[str, Any]:
        is_conversion = operation.kind is OperationKind.MOVE and operation.source == operation.target
        fields: dict[str, Any] = {
            "action": "convert" if is_conversion else OPERATION_ACTIONS[operation.kind],
            "target": self._snapshot.node_name(operation.target),
        }
        adopted_epoch = operation.adopted.get(volume.name)
        if operation.kind is OperationKind.FAILOVER and (adopted_epoch or 0) < volume.epoch:
            report = self._snapshot.observed.copy_report(operation.target, volume.id)
            fields["loses_writes_since"] = report.synced_at if report and adopted_epoch is None else volume.created_at
        return fields


def _index_claims(usage: VolumeUsage, services: Collection[ServiceId]) -> dict[str, VolumeClaim]:
    claims = (claim for replica, own in usage.claims.items() if replica.service in services for claim in own)
    return {claim.name: claim for claim in sorted(claims, key=lambda claim: not claim.mount.read_only)}
