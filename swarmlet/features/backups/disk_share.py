"""Measures the automatic repository's share of the nodes' disks, and enforces it on the node that stores the files."""

import asyncio
import shutil
import threading
import time
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import records_of
from swarmlet.features.backups.calls import SPACE_RPC, SpaceRequest
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.space import NodeSpace, Spaces
from swarmlet.model.backups import DEFAULT_REPOSITORY
from swarmlet.model.ids import NodeId
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available

MEASUREMENT_AGE_MAX_S = 60.0
TRACKED_PATHS_MAX = 1024
DEMAND_FACTOR = 2
"""The margin with which the next backup's size is estimated from earlier ones."""


class ShareExhausted(BackupFailed):
    """A node has refused data, because the backups have used up their share of its disk."""


@dataclass
class _Uploads:
    """What the last two runs have sent to one restic repository."""

    run_id: str = ""
    sent_bytes: int = 0
    earlier_bytes: int = 0
    was_refused: bool = False

    @property
    def demand_bytes(self) -> int:
        """The room that the next run probably needs. One large backup, such as the first, predicts nothing."""
        return DEMAND_FACTOR * (self.sent_bytes if self.was_refused else min(self.sent_bytes, self.earlier_bytes))


class DiskShare:
    """The size of the automatic repository on this node. The methods block, and may be called from several threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._used_bytes = 0
        self._measured_at = -inf
        self._uploads = OrderedDict[str, _Uploads]()

    def measure(self, directory: Path) -> NodeSpace:
        """Return the present size of the repository in a directory, and the state of its disk."""
        with self._lock:
            self._measured_at = -inf
            return self._describe(directory)

    def admit(self, directory: Path, path: str, run_id: str, size_bytes: int) -> None:
        """Count the bytes that a run is about to write to a restic repository. Raises `ShareExhausted`."""
        with self._lock:
            uploads = self._uploads.pop(path, _Uploads())
            if uploads.run_id != run_id:
                uploads = _Uploads(run_id, earlier_bytes=uploads.sent_bytes)
                self._measured_at = -inf  # deletions are not counted, so each run begins with a measurement
            self._uploads[path] = uploads
            if len(self._uploads) > TRACKED_PATHS_MAX:
                self._uploads.popitem(last=False)

            # restic repeats a refused upload, which must be counted only once.
            if not uploads.was_refused:
                uploads.sent_bytes += size_bytes
                uploads.was_refused = self._describe(directory).room_bytes < size_bytes
            if uploads.was_refused:
                raise ShareExhausted("its disk has no more room for automatic backups: set a destination for them")
            self._used_bytes += size_bytes

    def _describe(self, directory: Path) -> NodeSpace:
        if time.monotonic() - self._measured_at > MEASUREMENT_AGE_MAX_S:
            self._used_bytes = _sum_file_sizes(directory)
            self._measured_at = time.monotonic()
        nearest_existing = next(path for path in (directory, *directory.parents) if strict_paths.exists(path))
        disk = shutil.disk_usage(nearest_existing)
        has_restic = shutil.which("restic") is not None
        demands = {path: uploads.demand_bytes for path, uploads in self._uploads.items()}
        return NodeSpace(self._used_bytes, disk.free, disk.total, has_restic, demands)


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
