"""Device scheduling (GPUs and others): check availability and assign device ids to tasks.

A task gets the ids it asks for, then the first free ones. `node.devices` makes the final decision. Named devices are
counted too, so if the counts fit, the ids do. The leader assigns no ids for a kind that the node only counts, or while
tasks hold unidentified devices of it; the node then chooses.
"""

from collections.abc import Iterable, Iterator

from swarmlet.model.spec import ALL_DEVICES
from swarmlet.workloads.scheduler.nodes import AllocatedDevices, ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.rules import NodeFilter

CAPACITY_UNKNOWN = "its capacity is not known yet"


def devices_fit(request: PlacementRequest, cluster: ClusterTopology) -> Iterator[NodeFilter]:
    """Reject nodes without enough free devices, or without the requested device ids."""
    requested_counts = request.reservations.devices
    requested_ids = request.reservations.device_ids

    def refusal(node: SchedulerNode) -> str | None:
        if node.capacity is None:
            return CAPACITY_UNKNOWN
        for kind, count in requested_counts.items():
            # If the task names specific devices, each of them must exist and be free.
            if kind in requested_ids:
                reason = _ids_refusal(node, kind, requested_ids[kind])
                if reason is not None:
                    return reason

            # In any case, enough devices of the kind must be unreserved.
            total_count = node.device_count(kind)
            if not total_count:
                return f"has no {kind}"
            free_count = max(total_count - node.reserved_devices.get(kind, 0), 0)
            needed_count = total_count if count == ALL_DEVICES else count
            if free_count < needed_count:
                amount = "all" if count == ALL_DEVICES else count
                return f"needs {amount} × {kind}, {free_count} of {total_count} free"
        return None

    if requested_counts:
        yield NodeFilter(refusal)


def _ids_refusal(node: SchedulerNode, kind: str, requested: Iterable[str]) -> str | None:
    """Return why the requested device ids are unavailable on the node, or None."""
    if kind not in node.device_ids:
        return f"has no ids for its {kind}" if node.device_count(kind) else f"has no {kind}"
    resolved_ids: set[str] = set()
    for device_id in requested:
        device = node.find_device(kind, device_id)
        if not device:
            return f"has no {kind} {device_id}"
        if node.is_device_in_use(kind, device):
            return f"its {kind} {device_id} is in use"
        if device in resolved_ids:
            return f"its {kind} {device_id} is requested twice"
        resolved_ids.add(device)
    # A task that was assigned devices only by count might be using any of the requested ones.
    if node.tasks_without_device_ids.get(kind, 0) > 0:
        return f"it is unknown which of its {kind} are in use: a task was assigned some before they had ids"
    return None


def allocate_devices(request: PlacementRequest, node: SchedulerNode, cluster: ClusterTopology) -> AllocatedDevices:
    """Choose the device ids that the task gets on this node, by kind."""
    allocation = {}
    for kind, count in request.reservations.devices.items():
        ids = node.device_ids.get(kind, ())
        if not ids or node.tasks_without_device_ids.get(kind, 0) > 0:
            # The devices have no ids, or it is unknown which ids are in use. The node then chooses by itself.
            continue

        # Take the devices that the task names, and fill up with the first free ones.
        named_ids = [node.find_device(kind, device) for device in request.reservations.device_ids.get(kind, ())]
        free_ids = [id_ for id_ in ids if not node.is_device_in_use(kind, id_) and id_ not in named_ids]
        needed_count = len(ids) if count == ALL_DEVICES else count
        missing_count = max(needed_count - len(named_ids), 0)
        chosen_ids = (*named_ids, *free_ids[:missing_count])
        # The filter has checked the count, so too few ids mean that the node's device list disagrees with its device
        # count. The task then gets no ids, and the node reports the missing devices itself.
        if len(chosen_ids) >= needed_count:
            allocation[kind] = chosen_ids
    return allocation
