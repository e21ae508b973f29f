"""The files that a deploy has sent for read-only bind mounts (bundles), unpacked once per node.

A directory is named `VALUE-BOOT-BYTES`: the id of the bundle's version, the id of the boot, and the size. Nothing is
synced to disk, so a directory from an earlier boot is not trusted, and is removed.
"""

import asyncio
import secrets
import shutil
import tempfile
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from posixpath import relpath

from swarmlet._util import strict_paths
from swarmlet._util.trees import remove_tree
from swarmlet.features.images.bundles import BundleReader, InvalidBundle
from swarmlet.features.volumes.core.merge_plan import MergePlanner
from swarmlet.features.volumes.storage.helper import Refused
from swarmlet.features.volumes.storage.helper.merge import Merge
from swarmlet.model.bundles import SINGLE_FILE, BundleIndex
from swarmlet.model.quantities import format_size
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import FILE_NAME_PATTERN, TaskTemplate
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.lease_files import BOOT_ID

NODE_BYTES_MAX = 2 << 30
DISK_RESERVE_BYTES = 256 << 20


class BundleCache:
    """Unpacks the bundles that tasks mount read-only, and removes the unused ones."""

    def __init__(self, folder: Path, reader: BundleReader, bytes_max: int = NODE_BYTES_MAX) -> None:
        self._folder = folder
        self._reader = reader
        self._bytes_max = bytes_max
        self._boot_id = BOOT_ID.read_text()[:8]
        self._lock = asyncio.Lock()
        """Makes the check for space and the unpacking one step."""
        self._pinned: Counter[str] = Counter()

    async def unpack_all(self, template: TaskTemplate, indexes: Mapping[str, bytes]) -> list[tuple[FileMount, Path]]:
        """Return the file or directory to mount for each of a template's relative paths.

        `indexes` has each bundle's encoded `BundleIndex`, by `FileMount.value`.

        Raises:
            ContainerFailed: If a bundle is invalid.
            OSError: If this node has no room for one.
            BlobError: If one cannot be fetched now.
        """
        sources = []
        for file in template.files:
            if file.path:  # a bundle, as opposed to a secret or a config
                source = await self._unpack(file, indexes[file.value])
                sources.append((file, source))

        for file, source in sources:
            await asyncio.to_thread(_create_mount_points, source, file, template)
        return sources

    async def _unpack(self, file: FileMount, encoded_index: bytes) -> Path:
        """Return the path to mount for a bundle, and download and unpack the bundle first if it is not cached."""
        index = BundleIndex.model_validate_json(encoded_index)
        # The name has the boot id, because files are not synced and may be damaged after a reboot. It has the size, so
        # that the cache's total can be computed from the names alone.
        directory = self._folder / f"{file.value}-{self._boot_id}-{index.disk_bytes}"
        # The lock waits for any removal that began before this task arrived.
        async with self._lock:
            exists = await asyncio.to_thread(strict_paths.exists, directory)
        if not exists:
            try:
                await self._download_and_unpack(directory, index)
            except (InvalidBundle, Refused) as error:
                raise ContainerFailed(f"cannot unpack {file.path}: {error}; deploy the stack again") from None

        source = directory if file.is_directory else directory / SINGLE_FILE
        # A link is refused, because the container engine would follow it and mount a path of this host.
        if await asyncio.to_thread(strict_paths.is_symlink, source):
            raise ContainerFailed(f"cannot unpack {file.path}: it is a link; deploy the stack again")
        return source

    @contextmanager
    def pin(self, values: Collection[str]) -> Iterator[None]:
        """Protect bundles from removal during the block, even if no task mounts them."""
        self._pinned += Counter(values)
        try:
            yield
        finally:
            self._pinned -= Counter(values)

    async def remove_all_except(self, values: Collection[str]) -> None:
        """Remove the bundles that are neither named nor pinned, and the possibly damaged ones of earlier boots."""
        async with self._lock:
            needed_bundles = {(value, self._boot_id) for value in (*values, *self._pinned)}
            for path in await asyncio.to_thread(self._list_directories):
                # The name is VALUE-BOOT-BYTES. Temporary directories have other names, so they are removed too.
                value_and_boot = tuple(path.name.split("-")[:-1])
                if value_and_boot not in needed_bundles:
                    # Rename first, so that a partly removed directory cannot be taken for a complete bundle.
                    # `_list_directories` sees only names that end with a size. With the suffix `-0`, a later call still
                    # finds this directory if its removal is interrupted.
                    trash = await asyncio.to_thread(path.rename, self._folder / f"{secrets.token_hex(8)}-0")
                    await asyncio.to_thread(remove_tree, trash)

    async def _download_and_unpack(self, directory: Path, index: BundleIndex) -> None:
        """Download a bundle into a temporary file, unpack it into a temporary directory, and rename that into place."""
        # Unpacking is a merge of the bundle into an empty directory.
        steps = MergePlanner().plan_first(await self._reader.read_listing(index), is_unused=True)
        await asyncio.to_thread(self._check_space, index.disk_bytes)

        # Downloading first keeps a slow peer from holding the lock.
        with tempfile.TemporaryFile(dir=self._folder) as contents:
            async for content in self._reader.read_contents(index):
                await asyncio.to_thread(contents.write, content)

            def unpack() -> None:
                if strict_paths.exists(directory):  # another task has unpacked the same bundle during the download
                    return
                self._check_space(index.disk_bytes)
                staging = self._folder / f"{secrets.token_hex(8)}-{index.disk_bytes}"
                staging.mkdir()
                try:
                    contents.seek(0)
                    Merge(staging, contents).run(steps)
                    staging.rename(directory)
                finally:
                    remove_tree(staging)

            async with self._lock:
                await asyncio.to_thread(unpack)

    def _check_space(self, needed_bytes: int) -> None:
        """Raise `OSError` if a bundle would exceed the cache's limit or fill the disk."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        used_bytes = sum(int(path.name.rpartition("-")[2]) for path in self._list_directories())
        if used_bytes + needed_bytes > self._bytes_max:
            raise OSError(f"relative paths may take {format_size(self._bytes_max)} per node: build some into images")
        # The size counts twice: for the downloaded temporary file, and for the unpacked files.
        if shutil.disk_usage(self._folder).free < 2 * needed_bytes + DISK_RESERVE_BYTES:
            raise OSError(f"{self._folder} has too little free space for {format_size(needed_bytes)}")

    def _list_directories(self) -> list[Path]:
        """Return the cache's directories, whose names end with their size in bytes."""
        with suppress(FileNotFoundError):
            return [path for path in self._folder.iterdir() if path.name.rpartition("-")[2].isdigit()]
        return []


def _create_mount_points(source: Path, bundle: FileMount, template: TaskTemplate) -> None:
    """Create the mount points of a task's other mounts inside a bundle, which is unpacked at `source`.

    The container engine cannot create them, because the bundle is mounted read-only.
    """
    is_directory_by_target = {}
    for mount in template.mounts:
        # A mount does not say whether it is a file, so guess that from a name such as `nginx.conf`.
        is_directory_by_target[mount.target] = not FILE_NAME_PATTERN.search(mount.target)
    for file in template.files:
        is_directory_by_target[file.target] = file.is_directory

    # For each mount below the bundle, create the missing components of its path.
    for target, is_directory in is_directory_by_target.items():
        remaining_names = relpath(target, bundle.target).split("/")
        is_inside_bundle = bundle.is_directory and remaining_names[0] not in (".", "..")
        if not is_inside_bundle:
            continue
        path = source
        while remaining_names:
            path /= remaining_names.pop(0)
            if strict_paths.is_symlink(path) or strict_paths.is_file(path):  # a link must not be followed on the host
                break
            if not strict_paths.exists(path):
                create = path.mkdir if remaining_names or is_directory else path.touch
                create(exist_ok=True)
                path.chmod(0o755)
