"""Copy Docker's directories into new volumes on this host, in passes of the mechanism that takes plain snapshots."""

import time
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.cli.output import ProgressPrinter, heartbeat
from swarmlet.cli.waiting import STALL_TIMEOUT_S, poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.adoption.commands.journal import Journal, Step
from swarmlet.features.adoption.core.planning import Copy, Plan
from swarmlet.features.adoption.endpoints import HostView
from swarmlet.features.deployments.commands.docker_volumes import ADOPTION_LOCK
from swarmlet.features.volumes.commands.operations import wait_for_operation
from swarmlet.features.volumes.copying import check_space
from swarmlet.features.volumes.endpoints import CREATE_VOLUME, GET_VOLUME, SET_VOLUME_LOCK
from swarmlet.features.volumes.schema import VolumeCreateRequest, VolumeLockRequest
from swarmlet.features.volumes.storage.helper import Refused
from swarmlet.features.volumes.storage.helper.digest import TIMESTAMP_RESOLUTION_NS
from swarmlet.features.volumes.storage.helper.linux import TMPFS_MAGIC, read_file_system_type, sync_file_system
from swarmlet.features.volumes.storage.helper.mirror import Mirror
from swarmlet.model.quantities import format_size

CHECK_EVERY_BYTES = 32 << 20


def measure_directory(path: str) -> int:
    """Return the space that a copy of a directory needs."""
    return Mirror.between(Path(path).resolve(), None, None).estimate().size_bytes


def lock_volumes(client: ApiClient, stack: str) -> None:
    """Keep all tasks from using a stack's volumes."""
    client.call(SET_VOLUME_LOCK, stack, body=VolumeLockRequest(lock=ADOPTION_LOCK, expected=""))


def unlock_volumes(client: ApiClient, stack: str) -> None:
    """Let tasks use the volumes that `lock_volumes` has locked."""
    client.call(SET_VOLUME_LOCK, stack, body=VolumeLockRequest(lock="", expected=ADOPTION_LOCK))


class VolumeCopier:
    """Fills a stack's new volumes. They are locked meanwhile, so that no deploy can start on a partial copy."""

    def __init__(self, client: ApiClient, host: HostView, journal: Journal, progress: ProgressPrinter) -> None:
        self._client = client
        self._host = host
        self._journal = journal
        self._progress = progress
        self._targets: dict[Copy, Path] = {}

    def create_volumes(self, plan: Plan) -> None:
        """Create and lock an empty volume on this node for each copy."""
        client = self._client
        journal = self._journal
        operations = {}
        for copy in sorted(plan.copies):
            request = VolumeCreateRequest(name=copy.volume, stack=journal.stack, node=self._host.node, is_adopted=True)
            request.host_names = plan.host_names.get(copy.volume, {})
            operations[copy] = client.call(CREATE_VOLUME, body=request)
            journal.volume_ids[copy.volume] = client.latest.call(GET_VOLUME, copy.volume).id
            journal.record(Step.COPYING)
        for copy, operation in operations.items():
            wait_for_operation(client, operation, self._progress)
            self._targets[copy] = self._wait_for_directory(copy.volume)
        lock_volumes(client, journal.stack)

    def copy(self, *, is_final: bool) -> None:
        """Run one pass over all directories, and flush it to the disk. Only a final pass gives an exact copy."""
        for copy, target in self._targets.items():
            with heartbeat(f"copying {copy.source}"):
                try:
                    self._copy_directory(copy, target, is_final=is_final)
                except (OSError, Refused) as error:
                    raise ActionFailed("NotCopied", f"{copy.source} was not copied: {error}") from error
        with heartbeat("flushing the copies to the disk"):
            for target in self._targets.values():
                sync_file_system(target)

    def _wait_for_directory(self, volume: str) -> Path:
        """Return a new volume's directory. The node makes it the live data shortly after the operation has ended."""
        link = Path(self._host.volumes_directory, self._journal.volume_ids[volume], "data")
        for exists in poll_until_timeout(lambda: strict_paths.is_dir(link), None, self._progress, STALL_TIMEOUT_S):
            if exists:
                return link.resolve()
        raise ActionFailed("NotCopied", f"{link} was not created: see 'swarmlet volume inspect {volume}'")

    def _copy_directory(self, copy: Copy, target: Path, *, is_final: bool) -> None:
        source = Path(copy.source).resolve()
        index = self._journal.scratch_directory / copy.volume
        index.mkdir(exist_ok=True)
        # A write through a memory mapping sets the ctime only if the page is clean, so only a sync settles a file.
        settled_before_ns = 0
        if not is_final and read_file_system_type(source) != TMPFS_MAGIC:
            settled_before_ns = time.time_ns() - TIMESTAMP_RESOLUTION_NS
            sync_file_system(source)
        read_bytes = 0

        def count(size_bytes: int) -> None:
            nonlocal read_bytes
            read_bytes += size_bytes
            if read_bytes % CHECK_EVERY_BYTES < size_bytes:
                check_space(target)  # Docker's project may share this disk
                self._progress.update_row(f"{copy.volume}:", "copying", format_size(read_bytes))

        Mirror.between(source, target, index).run(is_final=is_final, settled_before_ns=settled_before_ns, count=count)
