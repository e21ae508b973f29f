"""Measures the automatic repository's share of the nodes' disks, and enforces it on the node that stores the files."""

import asyncio
import shutil
import threading
import time
from collections import OrderedDict
from contextlib import suppress
from math import inf
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.backups.calls import SPACE_RPC, SpaceRequest
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.space import NodeSpace, Spaces
from swarmlet.features.volumes.core.cluster import is_available
from swarmlet.features.volumes.protection.records import records_of
from swarmlet.model.backups import DEFAULT_REPOSITORY
from swarmlet.model.ids import NodeId
from swarmlet.workloads.controllers.outcome import ReconcileInput

MEASUREMENT_AGE_MAX_S = 60.0
TRACKED_PATHS_MAX = 1024
DEMAND_FACTOR = 2
"""A refused backup is assumed to need this many times the bytes that it had written."""


class ShareExhausted(BackupFailed):
    """A node has refused data, because the backups have used up their share of its disk."""


class DiskShare:
    """The size of the automatic repository on this node. The methods block, and may be called from several threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._used_bytes = 0
        self._measured_at = -inf
        self._written = OrderedDict[str, tuple[str, int]]()
        """By restic repository, the last run that has written to it and the bytes that it has sent."""
        self._demands = dict[str, int]()

    def measure(self, directory: Path) -> NodeSpace:
        """Return the present size of the repository in a directory, and the state of its disk."""
        with self._lock:
            self._measured_at = -inf
            return self._describe(directory)

    def admit(self, directory: Path, path: str, run_id: str, size_bytes: int) -> None:
        """Count the bytes that a run is about to write to a restic repository. Raises `ShareExhausted`."""
        with self._lock:
            last_run_id, written_bytes = self._written.pop(path, ("", 0))
            if run_id != last_run_id:
                written_bytes = 0
                self._demands.pop(path, None)
                self._measured_at = -inf  # deletions are not counted, so each run begins with a measurement
            self._written[path] = run_id, written_bytes
            if len(self._written) > TRACKED_PATHS_MAX:
                oldest_path, _ = self._written.popitem(last=False)
                self._demands.pop(oldest_path, None)

            if self._describe(directory).room_bytes < size_bytes:
                self._demands[path] = DEMAND_FACTOR * (written_bytes + size_bytes)
                raise ShareExhausted("its disk has no more room for automatic backups: set a destination for them")
            self._written[path] = run_id, written_bytes + size_bytes
            self._used_bytes += size_bytes

    def _describe(self, directory: Path) -> NodeSpace:
        if time.monotonic() - self._measured_at > MEASUREMENT_AGE_MAX_S:
            self._used_bytes = _sum_file_sizes(directory)
            self._measured_at = time.monotonic()
        nearest_existing = next(path for path in (directory, *directory.parents) if strict_paths.exists(path))
        disk = shutil.disk_usage(nearest_existing)
        has_restic = shutil.which("restic") is not None
        return NodeSpace(self._used_bytes, disk.free, disk.total, has_restic, dict(self._demands))


class SpaceSurvey:
    """The leader's measurements of all nodes, which it repeats once they are old or backups have come or gone."""

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self._spaces = dict[NodeId, NodeSpace]()
        self._measured_at = -inf
        self._basis: object = None

    async def measure(self, inputs: ReconcileInput) -> Spaces:
        """Return measurements that were taken after the last backup and the last deletion in a state."""
        nodes = [node for node in sorted(inputs.state.nodes) if is_available(inputs, node)]
        records = [stored.value for stored in records_of(inputs.state).values()]
        basis = nodes, {record.name: (record.finished_at, len(record.discarded)) for record in records}
        if basis != self._basis or time.monotonic() - self._measured_at > MEASUREMENT_AGE_MAX_S:
            spaces = await asyncio.gather(*map(self._measure_node, nodes))
            self._spaces = {node: space for node, space in zip(nodes, spaces, strict=True) if space is not None}
            self._basis = basis
            self._measured_at = time.monotonic()
        return self._spaces

    async def _measure_node(self, node: NodeId) -> NodeSpace | None:
        try:
            return await self._network.call(node, SPACE_RPC, SpaceRequest(DEFAULT_REPOSITORY))
        except (SwarmletError, TimeoutError):
            return None


def _sum_file_sizes(directory: Path) -> int:
    size_bytes = 0
    for entry in directory.rglob("*"):
        with suppress(FileNotFoundError):  # an upload was renamed, or a file was pruned
            size_bytes += entry.lstat().st_size
    return size_bytes
