"""Merge a seed, which is the deployed content of a project's relative directory, into its volume on this node."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.features.images.bundles import BundleReader, InvalidBundle
from swarmlet.features.images.catalog.health import is_bundle_lost
from swarmlet.features.volumes.core.merge_plan import MergePlanner
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.helper.merge import UNFINISHED_FILL_NAME
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.bundles import BundleIndex
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.secrets import SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import Delivery, Volume
from swarmlet.workloads.seeds import find_failed_seeds, is_adopted, list_bundle_versions


class SeedMerger:
    """Merges seeds into this node's volumes."""

    def __init__(
        self,
        state: Callable[[], ClusterState],
        store: VolumeStore,
        reader: BundleReader,
        value_keys: Callable[[TaskId], Awaitable[Mapping[str, bytes]]],
    ) -> None:
        self._state = state
        self._store = store
        self._reader = reader
        self._value_keys = value_keys

    async def merge(
        self, task: Task, volume: Volume, seed: SecretValue, give_to_user: Callable[[Path], Awaitable[None]]
    ) -> Delivery:
        """Merge a version of a seed into one of a task's volumes, and return the result. Raises `SwarmletError`.

        Args:
            give_to_user: Called for a new volume if the directory came from a system without owners.
        """
        keys = await self._value_keys(task.id)
        state = self._state()
        # Decrypt the index of every deployed version that is still available, oldest first.
        _kind, _, bundle_name = seed.secret.partition("/")  # the id of a stored secret is KIND/NAME
        versions = list_bundle_versions(state, bundle_name)
        indexes = {}
        for id_, value in sorted(versions.items(), key=lambda item: item[1].version):
            if id_ in keys and value.bundle and not is_bundle_lost(state, value.bundle):
                encoded_index = SecretEnvelope(value.text, keys[id_]).decrypt()
                indexes[id_] = BundleIndex.model_validate_json(encoded_index)
        if seed.id not in indexes:
            raise StorageError("the files that were sent for it are not available: deploy the stack again")

        listing = await self._reader.read_listing(indexes[seed.id])
        planner = MergePlanner()
        last_delivery = volume.delivery
        directory = await self._store.mount_path(volume.ref)
        belongs_to_services = is_adopted(state, volume)
        failed_ids = find_failed_seeds(state, volume.stack)
        for id_, index in indexes.items():
            # Skip an invalid version, which must not block the later ones. None of its files was ever delivered.
            with suppress(InvalidBundle):
                version_listing = listing if id_ == seed.id else await self._reader.read_listing(index)
                is_last = last_delivery is not None and id_ == last_delivery.value
                await asyncio.to_thread(
                    planner.add_sent, version_listing, is_last=is_last, has_failed=id_ in failed_ids
                )

        # A new, empty or half-filled volume gets all files. Any other gets a three-way merge.
        is_fill = last_delivery is None and not belongs_to_services
        is_fill = is_fill and (not volume.is_provisioned or await asyncio.to_thread(_awaits_fill, directory))
        if is_fill:
            # If the files bring no owner of their own, a new volume belongs to the task's user.
            if listing.owner is None and not volume.is_provisioned:
                await give_to_user(directory)
            steps = await asyncio.to_thread(planner.plan_first, listing, is_unused=not volume.is_provisioned)
        else:
            # A delivery's `value` is the id of the version that it merged.
            delivered_seed = versions.get(last_delivery.value) if last_delivery else None
            is_rollback = delivered_seed is not None and seed.version < delivered_seed.version
            conflicts = last_delivery.conflicts if last_delivery else ()
            steps = await asyncio.to_thread(planner.plan_update, listing, conflicts, is_rollback=is_rollback)
        if belongs_to_services:
            steps = planner.select_tracked(steps)

        contents = self._reader.read_contents(indexes[seed.id])
        result = await self._store.merge(volume.ref, steps, contents, is_fill=is_fill) if steps else {}
        return Delivery(value=seed.id, **result)


def _awaits_fill(directory: Path) -> bool:
    """Return whether a volume is empty, or its fill was interrupted."""
    with suppress(PermissionError):  # a rootless agent cannot read what a task owns
        return not any(directory.iterdir()) or strict_paths.lexists(directory / UNFINISHED_FILL_NAME)
    return False
