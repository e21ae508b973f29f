"""The volumes directory: each volume's state file (marker), its versions of files (trees), and the btrfs pool.

    ID/marker.json              the state of the copy
    ID/TREE/data/               a tree of a local volume
    ID/data                     a link to the live data, for administrators
    ID/TREE/index.json          for a snapshot: the state of each live file that it holds
    copy.rate                   the measured speed of snapshots, in bytes per second
    btrfs.pool/ID/TREE/data/    a tree of a btrfs volume
    btrfs.img                   the pool's loop file, unless the directory is on btrfs
    stack.copies/COPY/disk/     the file system of a clone or test restore, with its plain trees in ID/TREE/data/
    stack.copies/COPY/disk.img  its loop file

Markers are outside the pool, so they can be read and written when the pool is full or not mounted.
"""

import asyncio
import errno
import os
import re
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import structlog
from pydantic import ValidationError

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import open_atomic_replacement, sync_directory
from swarmlet.features.volumes.copying import check_space
from swarmlet.features.volumes.errors import CopyMissing, StorageError
from swarmlet.features.volumes.storage.helper import CONFINED_MOUNT_NAME, CONFINED_NAME, NAME_PATTERN, POOL_NAME
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S, HelperClient
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.model.ids import VolumeId

log = structlog.get_logger()
T = TypeVar("T")
MARKER_NAME = "marker.json"
# Space that is released when the disk is full, so that a volume can still be moved away or deleted.
RESERVE_NAME = "marker.reserve"
RESERVE_BYTES = 256 * 1024
TREE_PATTERN = r"[0-9a-f]{12}"


def new_tree(kind: TreeKind, *, is_btrfs: bool, **fields: Any) -> Tree:
    """Describe a tree in a directory that has never been used."""
    # Host clock: snapshots expire by it, also on a node that is cut off.
    fields = {"created_at": time.time(), **fields}
    return Tree(directory=secrets.token_hex(6), kind=kind, is_btrfs=is_btrfs, **fields)


class Disk:
    """Reads and changes the volumes directory."""

    def __init__(self, directory: Path, helper: HelperClient, pool_size_bytes: int) -> None:
        self.directory = directory
        self.helper = helper
        self._pool_size_bytes = pool_size_bytes
        self._marker_lock = threading.Lock()  # a thread outlives a cancelled caller, so an asyncio lock would not do
        self._pool_lock = asyncio.Lock()
        self._pool_device: int | None = None
        """The device number of the mounted pool. Another number at that path means that it must be mounted again."""
        self._use_counts: Counter[str] = Counter()
        """The number of jobs that use each tree, by the tree's directory name. A tree in use is not deleted."""

    def path_of(self, volume: VolumeId, tree: Tree) -> Path:
        """Return the directory with a tree's files."""
        return self.directory / self.locate(volume, tree) / "data"

    def locate(self, volume: VolumeId, tree: Tree) -> str:
        """Return the name by which the helper knows a tree."""
        if tree.confined_to:
            return f"{CONFINED_NAME}/{tree.confined_to}/{CONFINED_MOUNT_NAME}/{volume}/{tree.directory}"
        return f"{POOL_NAME}/{volume}/{tree.directory}" if tree.is_btrfs else f"{volume}/{tree.directory}"

    def confined_path(self, copy: str) -> Path:
        """Return the mount point of the file system of a stack's copy."""
        return self.directory / CONFINED_NAME / copy / CONFINED_MOUNT_NAME

    async def list_confined(self) -> list[str]:
        """List the ids of the stacks' copies that have a directory."""
        return await self.call(_list_names, self.directory / CONFINED_NAME, NAME_PATTERN)

    async def list_confined_volumes(self, copy: str) -> list[VolumeId]:
        """List the volumes that may have a tree in the file system of a stack's copy."""
        volumes = []
        for volume in await self.list_ids():
            try:
                has_tree = any(tree.confined_to == copy for tree in (await self.read(volume)).trees)
            except CopyMissing:  # its marker is damaged
                await self.mount_confined(copy)
                has_tree = await self.call(strict_paths.exists, self.confined_path(copy) / volume)
            if has_tree:
                volumes.append(volume)
        return volumes

    async def mount_confined(self, copy: str, *, may_create: bool = False) -> bool:
        """Mount the file system of a stack's copy unless that has been done, and return whether it has one."""
        if await self.call(strict_paths.is_mount, self.confined_path(copy)):
            return True
        return await self.helper.run("mount-confined", copy=copy, may_create=may_create) == "mounted"

    async def list_ids(self) -> list[VolumeId]:
        """List the volumes that have a directory."""
        return [VolumeId(name) for name in await self.call(_list_names, self.directory, NAME_PATTERN)]

    async def read(self, volume: VolumeId) -> Marker:
        """Read a marker, which is empty if the node has no copy. Raises `StorageError` if it is damaged."""
        return await self.call(self._read_locked, volume)

    async def update(self, volume: VolumeId, change: Callable[[Marker], Marker]) -> Marker:
        """Apply a change to the current marker, atomically and durably."""
        return await self.call(self._update, volume, change)

    async def require_files(self, volume: VolumeId, tree: Tree) -> Path:
        """Return the path of a tree after checking that it exists. Raises `CopyMissing`."""
        if tree.is_btrfs:
            await self.mount_pool()
        elif tree.confined_to:
            await self.mount_confined(tree.confined_to)
        path = self.path_of(volume, tree)
        if not await self.call(strict_paths.is_dir, path):
            raise CopyMissing(f"the volume's directory {path} is missing: mount its disk, or restore a backup")
        return path

    async def create_files(self, volume: VolumeId, tree: Tree) -> None:
        """Create the empty directory or subvolume of a recorded tree, unless it exists."""
        if tree.is_btrfs:
            await self.mount_pool(may_create=True)
            await self.helper.run("create-subvolume", tree=self.locate(volume, tree))
            return
        if tree.confined_to:
            if not await self.mount_confined(tree.confined_to):
                raise CopyMissing(f"the file system {self.confined_path(tree.confined_to)} was deleted")
            await self.call(lambda: (self.confined_path(tree.confined_to) / volume).mkdir(exist_ok=True))
        await self.call(_create_directory, self.path_of(volume, tree))

    async def clone(
        self, volume: VolumeId, source: Tree, tree: Tree, *, is_writable: bool = False, origin: VolumeId | None = None
    ) -> None:
        """Fill a recorded tree with a btrfs snapshot of another, replacing the result of an interrupted attempt.

        `origin` is the volume of `source`, if that is another one.
        """
        await self.require_files(origin or volume, source)
        source_name = self.locate(origin or volume, source)
        name = self.locate(volume, tree)
        await self.helper.run("snapshot", source=source_name, tree=name, is_writable=is_writable)

    async def measure(self, volume: VolumeId, tree: Tree, *, timeout_s: float = JOB_TIMEOUT_S) -> int:
        """Return the bytes that a tree takes on disk. This visits every file."""
        return int(await self.helper.run("measure", timeout_s=timeout_s, tree=self.locate(volume, tree)))

    async def count_files(self, volume: VolumeId, tree: Tree) -> int:
        """Return the inodes that a tree takes. This visits every file."""
        return int(await self.helper.run("count-files", timeout_s=JOB_TIMEOUT_S, tree=self.locate(volume, tree)))

    async def is_empty(self, volume: VolumeId, tree: Tree) -> bool:
        """Return whether a tree has no file or directory."""
        return await self.helper.run("is-empty", tree=self.locate(volume, tree)) == "true"

    async def find_last_write(self, marker: Marker) -> float:
        """Return the Unix time of the last change to a copy's live data, or the present if that cannot be read."""
        # Host clock: it has also dated the files.
        now = time.time()
        if data := marker.find(TreeKind.DATA):
            with suppress(StorageError), self.using(data):
                tree = self.locate(marker.id, data)
                return float(await self.helper.run("find-last-write", timeout_s=JOB_TIMEOUT_S, tree=tree, now=now))
        return now

    def directory_for(self, *, is_btrfs: bool) -> Path:
        """Return a directory on the file system that holds one kind of tree."""
        return self.directory / POOL_NAME if is_btrfs else self.directory

    async def is_pool_on_same_disk(self) -> bool:
        """Return whether btrfs and plain trees take their space from one file system."""
        return await self.call(lambda: self._find_pool_device() == self.directory.stat().st_dev)

    async def require_space(self, needed_bytes: int, *, is_btrfs: bool) -> None:
        """Raise `NotEnoughSpace` unless a new tree of that size leaves the reserve free."""
        await self.call(check_space, self.directory_for(is_btrfs=is_btrfs), needed_bytes)

    async def remove_files(self, volume: VolumeId, tree: Tree) -> None:
        """Delete the files of a tree."""
        if tree.is_btrfs:
            await self.mount_pool()
        elif tree.confined_to:
            await self.mount_confined(tree.confined_to)
        await self.helper.run("remove", timeout_s=JOB_TIMEOUT_S, tree=self.locate(volume, tree))

    @contextmanager
    def using(self, *trees: Tree | None) -> Iterator[None]:
        """Postpone the deletion of trees while a job reads or writes them."""
        directories = Counter(tree.directory for tree in trees if tree)
        self._use_counts += directories
        try:
            yield
        finally:
            self._use_counts -= directories

    async def empty_trash(self, volume: VolumeId) -> None:
        """Delete discarded trees and the remains of interrupted replication. Remove the marker with the last tree."""
        for tree in (await self.read(volume)).trees:
            is_abandoned = tree.kind is TreeKind.SYNC and not tree.is_complete
            if (tree.kind is TreeKind.TRASH or is_abandoned) and not self._use_counts[tree.directory]:
                with self.using(tree):  # makes a concurrent call skip this tree
                    await self._delete_tree(volume, tree, is_abandoned)

    async def tidy(self, volume: VolumeId) -> None:
        """Empty the trash after a change that has already succeeded. A later call retries what fails."""
        try:
            await self.empty_trash(volume)
        except StorageError as error:
            log.warning("volume_cleanup_failed", volume=volume, error=str(error))

    async def discard_all(self, volume: VolumeId) -> None:
        """Turn every tree into trash, even if the marker is damaged."""
        try:
            await self.update(volume, lambda marker: Marker(id=volume, name=marker.name, trees=_as_trash(marker)))
        except CopyMissing:
            await self.mount_pool()
            await self.call(self._replace_damaged_marker, volume)

    async def mount_pool(self, *, may_create: bool = False) -> None:
        """Mount the btrfs pool, and grow it to the configured size, unless that has been done."""
        async with self._pool_lock:
            # Another device number at the pool's path means that the pool is no longer mounted there.
            if self._pool_device is None or self._pool_device != await self.call(self._find_pool_device):
                state = await self.helper.run("mount-pool", size_bytes=self._pool_size_bytes, may_create=may_create)
                self._pool_device = await self.call(self._find_pool_device) if state == "mounted" else None

    async def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run blocking file operations in a thread. Raises `StorageError` instead of `OSError`."""
        try:
            return await asyncio.to_thread(function, *arguments)
        except OSError as error:
            raise StorageError(f"cannot use the volumes directory {self.directory}: {error}") from error

    async def _delete_tree(self, volume: VolumeId, tree: Tree, is_abandoned: bool) -> None:
        """Delete a tree's files, and then remove the tree from the marker.

        `is_abandoned` means that the tree is an incomplete sync snapshot, which must become trash first.
        """
        if is_abandoned:
            # `without` turns the tree into trash. If the snapshot has been completed since the marker was read, it no
            # longer equals `tree`, and must stay.
            marker = await self.update(volume, lambda marker: marker.without(tree) if tree in marker.trees else marker)
            trash_directories = {other.directory for other in marker.trees if other.kind is TreeKind.TRASH}
            if tree.directory not in trash_directories:
                return
        await self.remove_files(volume, tree)

        def forget(marker: Marker) -> Marker:
            return marker.changed(trees=tuple(other for other in marker.trees if other.directory != tree.directory))

        await self.update(volume, forget)

    def _find_pool_device(self) -> int | None:
        pool = self.directory / POOL_NAME
        return pool.stat().st_dev if strict_paths.exists(pool) else None

    def _volume_directory(self, volume: VolumeId) -> Path:
        if not re.fullmatch(NAME_PATTERN, volume):
            raise StorageError(f"{volume!r} is not a volume id")
        return self.directory / volume

    def _read_locked(self, volume: VolumeId) -> Marker:
        with self._marker_lock:  # a marker that is visible but not yet durable must not be reported
            return self._read(volume)

    def _read(self, volume: VolumeId) -> Marker:
        """Parse a volume's marker file. Raises `CopyMissing` if it is invalid, or absent although trees exist."""
        path = self._volume_directory(volume) / MARKER_NAME
        try:
            marker = Marker.model_validate_json(path.read_bytes(), extra="ignore")
            if marker.id == volume:
                return marker
        except FileNotFoundError:
            if not _list_names(path.parent, TREE_PATTERN):
                return Marker(id=volume)
        except ValidationError as error:
            # Only a well-formed object has an error in a field, and a failing disk does not produce one.
            if error.errors()[0]["loc"]:
                raise CopyMissing(f"{path} is in another version's format: run the version that wrote it") from None
        # The marker is invalid, belongs to another volume, or is missing although there are trees.
        raise CopyMissing(f"{path} is missing or damaged: move its directory away, then import or restore the volume")

    def _update(self, volume: VolumeId, change: Callable[[Marker], Marker]) -> Marker:
        """Read, change and write a marker as one step, and return the new marker. Blocks."""
        with self._marker_lock:
            before = self._read(volume)
            marker = change(before)
            # A marker without trees has no file, so nothing is written if it had none before either.
            if marker != before and (marker.trees or before.trees):
                self._write(marker)
            return marker

    def _replace_damaged_marker(self, volume: VolumeId) -> None:
        """Write a new marker that lists every tree directory of the volume as trash."""
        directory_by_is_btrfs = {False: self._volume_directory(volume), True: self.directory / POOL_NAME / volume}
        with self._marker_lock:
            trees = []
            for is_btrfs, directory in directory_by_is_btrfs.items():
                for name in _list_names(directory, TREE_PATTERN):
                    trees.append(Tree(directory=name, kind=TreeKind.TRASH, is_btrfs=is_btrfs))
            self._write(Marker(id=volume, trees=tuple(trees)))

    def _write(self, marker: Marker) -> None:
        """Store a marker durably. A marker without trees is deleted instead, together with its directory."""
        volume_directory = self._volume_directory(marker.id)
        reserve_file = self.directory / RESERVE_NAME
        if not marker.trees:
            # These are the link to the live data, a half-written marker, and the marker itself.
            for name in ("data", f"{MARKER_NAME}.new", MARKER_NAME):
                (volume_directory / name).unlink(missing_ok=True)
            with suppress(OSError):  # somebody else's files are left alone
                volume_directory.rmdir()
            sync_directory(self.directory)
            return

        if not strict_paths.exists(volume_directory):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.directory.chmod(0o700)
            volume_directory.mkdir(mode=0o700)
            sync_directory(self.directory)
            sync_directory(self.directory.parent)

        # On a full disk, delete the reserve file to make room for the marker.
        try:
            _write_marker(volume_directory, marker)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            reserve_file.unlink(missing_ok=True)
            _write_marker(volume_directory, marker)

        # The link and a new reserve file are optional, so a failure to write them does not fail the update.
        with suppress(OSError):
            self._link_data(marker)
            # Set space aside for the next full disk, once there is room to spare. Random bytes cannot be compressed.
            if not strict_paths.exists(reserve_file) and _free_bytes(self.directory) > 4 * RESERVE_BYTES:
                reserve_file.write_bytes(os.urandom(RESERVE_BYTES))

    def _link_data(self, marker: Marker) -> None:
        """Point the symbolic link `ID/data` at the live data, or remove the link if there is no live data."""
        link = self._volume_directory(marker.id) / "data"
        data = marker.find(TreeKind.DATA)
        target = Path(os.path.relpath(self.path_of(marker.id, data), link.parent)) if data else None
        present_target = link.readlink() if strict_paths.is_symlink(link) else None
        if target != present_target:
            link.unlink(missing_ok=True)
            if target:
                link.symlink_to(target)


def _as_trash(marker: Marker) -> tuple[Tree, ...]:
    """Return all of a marker's trees as trash. `Marker.without` keeps them listed, with the kind `TRASH`."""
    return marker.without(*marker.trees).trees


def _free_bytes(path: Path) -> int:
    status = os.statvfs(path)
    return status.f_bavail * status.f_frsize


def _write_marker(volume_directory: Path, marker: Marker) -> None:
    with open_atomic_replacement(volume_directory / MARKER_NAME, volume_directory / f"{MARKER_NAME}.new") as file:
        file.write(marker.model_dump_json(indent=1).encode())


def _list_names(directory: Path, pattern: str) -> list[str]:
    """Return the sorted names of the subdirectories that match a pattern. A missing directory has none."""
    try:
        names = []
        for path in directory.iterdir():
            if re.fullmatch(pattern, path.name) and strict_paths.is_dir(path):
                names.append(path.name)
        return sorted(names)
    except FileNotFoundError:
        return []


def _create_directory(path: Path) -> None:
    """Create a tree's `data` directory with its final mode atomically, and sync it and its parents."""
    if not strict_paths.exists(path):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        staging = path.with_name("data.new")
        staging.mkdir(exist_ok=True)
        staging.chmod(0o755)  # whatever the agent's umask, a container's user must be able to enter its volume
        staging.rename(path)
    tree_directory = path.parent
    volume_directory = tree_directory.parent
    for directory in (path, tree_directory, volume_directory):
        sync_directory(directory)
