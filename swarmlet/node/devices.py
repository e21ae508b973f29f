"""Assign a node's named devices, such as GPUs, to containers.

- The leader writes device ids into the task; this module maps them to the engine's names. If the leader did not know
  the names at placement time, devices are chosen here, avoiding those assigned to other tasks.
- The node has the final say: no container gets a device that another container holds.
- There is no separate state. A container's label lists its devices. It holds them while it runs or may restart, and
  releases them once its task is stopped or finished, which is also when the leader stops counting them.
- Containers with devices are created one at a time, so two never see the same device as free.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.spec import ALL_DEVICES
from swarmlet.node.coalesced_calls import ContainerSnapshot, SharedContainerLister
from swarmlet.node.runtime.interface import (
    Container,
    ContainerFailed,
    ContainerId,
    ContainerSpec,
    ContainerState,
    Runtime,
)

DeviceCatalog = Mapping[str, Mapping[str, str]]
"""Device paths or CDI names, by kind and id."""
DeviceNames = dict[str, tuple[str, ...]]
"""Device names by kind."""
FINISHED_PHASES = (Phase.STOPPED, Phase.EXITED)
"""The phases in which a task's container will not start again, and so needs no devices."""


class NoDeviceFree(ContainerFailed):
    """The node has too few free devices of the requested kind."""

    def __init__(self, kind: str, requested: int, names: Iterable[str], taken_names: Iterable[str]) -> None:
        device_names = sorted(names)
        count = "all" if requested == ALL_DEVICES else str(requested)
        super().__init__(
            f"needs {count} of the node's {kind} devices ({', '.join(device_names) or 'it has none'}); "
            f"in use by other tasks: {', '.join(sorted(set(device_names) & set(taken_names))) or 'none'}"
        )


class DeviceAllocator:
    """Allocator that creates containers with exclusive access to their reserved devices."""

    def __init__(
        self,
        catalog: DeviceCatalog,
        runtime: Runtime,
        lister: SharedContainerLister,
        statuses: Callable[[], Mapping[TaskId, TaskStatus]],
        tasks: Callable[[], Iterable[Task]],
    ) -> None:
        """`tasks` returns the tasks assigned to this node."""
        self._catalog = catalog
        self._get_assigned_tasks = tasks
        self._runtime = runtime
        self._lister = lister
        self._get_statuses = statuses
        self._allocation_lock = asyncio.Lock()

    async def create(self, spec: ContainerSpec, assigned_ids: Mapping[str, tuple[str, ...]]) -> ContainerId:
        """Create a container with its task's reserved devices; `assigned_ids` holds the ids that the leader assigned.

        Raises:
            ContainerFailed: Also if a device no longer exists or is held by another container.
        """
        requested = spec.template.reservations.devices
        # A task that needs none of this node's named devices does not have to wait for the allocation lock.
        requested_named_kinds = self._catalog.keys() & requested.keys()
        if not assigned_ids and not requested_named_kinds:
            return await self._runtime.create(spec)
        async with self._allocation_lock:
            listing = await self._lister.list_containers()
            busy_devices = devices_in_use(listing, self._get_statuses(), excluded_task=spec.task)
            names_by_kind = resolve_device_names(self._catalog, assigned_ids, busy_devices)

            # This node chooses the devices of the kinds for which the leader assigned no ids.
            unassigned_counts = {kind: count for kind, count in requested.items() if kind not in assigned_ids}
            unavailable_devices = busy_devices | self._assigned_to_other_tasks(spec.task)
            names_by_kind |= choose_free_devices(self._catalog, unassigned_counts, unavailable_devices)

            # Pass the devices to the engine, and tell the program their names in one variable per kind.
            environment = dict(spec.environment)
            devices: list[str] = []
            for kind, names in sorted(names_by_kind.items()):
                environment[f"SWARMLET_DEVICES_{_env_suffix(kind)}"] = ",".join(names)
                devices += names
            return await self._runtime.create(replace(spec, devices=tuple(devices), environment=environment))

    def _assigned_to_other_tasks(self, excluded_task: TaskId) -> set[str]:
        """Return the devices that the leader assigned to other tasks, which may not have containers yet."""
        statuses = self._get_statuses()
        assigned = set[str]()
        for task in self._get_assigned_tasks():
            status = statuses.get(task.id)
            has_finished = status is not None and status.phase in FINISHED_PHASES
            if task.id != excluded_task and not has_finished:
                for kind, ids in task.devices.items():
                    assigned |= {self._catalog.get(kind, {}).get(device, "") for device in ids}
        return assigned


def resolve_device_names(
    catalog: DeviceCatalog, assigned_ids: Mapping[str, tuple[str, ...]], taken_names: set[str]
) -> DeviceNames:
    """Map assigned device ids to names. Raises `ContainerFailed` if a device is unknown or taken."""
    names: DeviceNames = {}
    for kind, ids in assigned_ids.items():
        for device in ids:
            name = catalog.get(kind, {}).get(device)
            if name is None:
                raise ContainerFailed(
                    f"is assigned {kind} device {device}, which is no longer in the node's configuration"
                )
            if name in taken_names:
                raise ContainerFailed(f"is assigned {kind} device {name}, which another task's container still holds")
            names[kind] = (*names.get(kind, ()), name)
    return names


def devices_in_use(
    listing: ContainerSnapshot, statuses: Mapping[TaskId, TaskStatus], excluded_task: TaskId
) -> set[str]:
    """Return the devices held by the containers of all tasks except `excluded_task`."""
    device_names: set[str] = set()
    for task, container in listing.containers.items():
        if task != excluded_task and not _has_released_devices(container, statuses.get(task)):
            device_names |= set(container.devices)
    return device_names


def _has_released_devices(container: Container, status: TaskStatus | None) -> bool:
    """Return whether a container has released its devices. A running container never has."""
    # Without a task status, only the container's own state can tell. A created container may still be started.
    if status is None:
        return container.state is ContainerState.EXITED
    return status.phase in FINISHED_PHASES and container.state is not ContainerState.RUNNING


def choose_free_devices(catalog: DeviceCatalog, requested: Mapping[str, int], taken_names: set[str]) -> DeviceNames:
    """Pick the first free devices of each requested kind. Raises `NoDeviceFree`.

    Kinds that are not in the catalog are skipped: the node's configuration gives only their number, not their names.
    """
    chosen: DeviceNames = {}
    for kind, count in sorted(requested.items()):
        if kind not in catalog:
            continue
        names = tuple(catalog[kind].values())
        free_names = [name for name in names if name not in taken_names]
        needed_count = len(names) if count == ALL_DEVICES else count
        if not names or needed_count > len(free_names):
            raise NoDeviceFree(kind, count, names, taken_names)
        chosen[kind] = tuple(free_names[:needed_count])
    return chosen


def _env_suffix(kind: str) -> str:
    """Convert a device kind to an environment variable suffix."""
    return "".join(char if char.isalnum() else "_" for char in kind.upper())
