"""Podman's own volumes, and the first use of a directory that swarmlet manages.

A task mounts a managed volume with a plain bind mount, which Podman never fills, chowns or deletes. To give an empty
one the image's files, owner and mode, a temporary container mounts it as a Podman volume. That container is
initialised, which is when Podman copies, but never started.

Removing a Podman volume that is still mounted deletes the files behind it. A temporary volume is therefore removed
only by the call that created it, once it is unmounted. After a crash, Podman's record of it, without data, remains.
"""

import asyncio
import mmap
import os
import re
import secrets
import stat
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any
from weakref import WeakValueDictionary

import structlog

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    NODE_LABEL,
    ContainerFailed,
    ContainerId,
    ContainerSpec,
    NoSuchContainer,
    VolumeUnavailable,
)
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.defaults import DefaultLimits, apply_container_defaults
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.image_checks import check_created_container, declared_annotations_label
from swarmlet.node.runtime.podman.storage import sync_file_system

DISPOSABLE_LABEL = "io.swarmlet.disposable"
"""Marks a volume that may be removed when no task uses it. The value is the owning cluster and node."""
SETUP_LABEL = "io.swarmlet.volume-setup"
"""Marks a temporary container that prepares a directory. The value is the owning cluster and node."""
ENGINE_OPTIONS = ("copy", "nocopy", "noquota", "timeout")
"""The flags in a volume's driver option `o` that Podman interprets itself and does not store."""
RECENTLY_POPULATED_MAX = 1000
NEW_DIRECTORY_MODE = stat.S_IFDIR | 0o755

log = structlog.get_logger()


class EngineVolumes:
    """The volumes that Podman manages: those with `driver_opts`, and disposable ones. Raises `EngineRefused`."""

    def __init__(self, engine: PodmanEngine, owner: str) -> None:
        self._engine = engine
        self._owner = owner

    async def ensure(self, mounts: Iterable[Mount]) -> None:
        """Create the missing named volumes. Raises `VolumeUnavailable` if one exists with other options."""
        for mount in mounts:
            if mount.kind is not MountKind.VOLUME or not mount.source:
                continue
            options = _to_engine_options(mount.driver_options)
            # As an option of the mount, Podman before 5.6 would pass this on to runc, which refuses it since 1.2.
            if mount.no_copy:
                options = {**options, "nocopy": ""}
            if (existing := await self._engine.find_volume(mount.source)) is None:
                # Lasting data is in swarmlet's own directories, or on a device that `driver_opts` names.
                is_disposable = not mount.driver_options or mount.driver_options.get("type") == "tmpfs"
                labels = {DISPOSABLE_LABEL: self._owner} if is_disposable else {}
                try:
                    await self._engine.create_volume(mount.source, options, labels)
                except EngineRefused:
                    # Another task may have created it concurrently.
                    if (existing := await self._engine.find_volume(mount.source)) is None:
                        raise
            if existing and _device_settings(existing.options) != _device_settings(options):
                # The message does not show the options, because they may contain a password.
                raise VolumeUnavailable(
                    f"Podman's volume {mount.source} on this node has other 'driver_opts': "
                    f"use a new volume name, or run 'podman volume rm {mount.source}' there"
                )

    async def remove_disposable(self, keep: Collection[str]) -> None:
        """Remove this node's disposable volumes, except those in `keep`. Podman refuses while a container has one."""
        for volume in await self._engine.list_volumes(f"{DISPOSABLE_LABEL}={self._owner}"):
            if volume.name not in keep and volume.labels.get(DISPOSABLE_LABEL) == self._owner:
                await self._engine.remove_volume(volume.name)
                log.info("podman.disposable_volume_removed", volume=volume.name)


class DirectorySetup:
    """Prepares the directories of managed volumes for an image's user. Raises `EngineRefused`."""

    def __init__(self, engine: PodmanEngine, owner: str) -> None:
        self._engine = engine
        self._owner = owner
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._active_container_names: set[str] = set()
        """The names of the temporary containers in use."""
        self._may_have_leftovers = True
        self._recently_populated: dict[tuple[str, str, str], None] = {}
        """The (directory, image, target) of recent `populate` calls, oldest first.

        Without this, a volume that stays empty would slow the creation of every task.
        """
        self._ctime_with_guessed_owner: dict[str, int] = {}
        """For each directory to which `populate` gave a provisional owner, its ctime just afterwards.

        While the ctime is unchanged, no program has set the owner or mode, so `populate` may still replace them.
        """

    async def populate(
        self, directory: str, mount: Mount, template: TaskTemplate, limits: DefaultLimits, *, is_new: bool = False
    ) -> None:
        """Copy the image's files at a mount's target into a directory, if that directory is empty.

        The directory's owner and mode come from the first container that mounts it writable and whose image has a
        directory at the target. Until then they are guessed from the first container of any kind. An owner or mode that
        a program has set is never replaced.

        `is_new` says that the directory was just created, so that an earlier call for the same path does not count.
        """
        key = directory, template.image, mount.target
        async with self._locks.setdefault(directory, asyncio.Lock()):
            await self._remove_leftovers()
            initial_stat = await asyncio.to_thread(_stat_if_empty, directory)
            was_just_populated = key in self._recently_populated and not is_new
            if initial_stat is None or was_just_populated:  # without a status, the directory is not empty
                return

            # Decide whether this container may set the directory's owner and mode. An untouched directory takes them
            # from any container. They are only a guess until a container can give the final ones.
            is_owned_by_agent = initial_stat.st_uid == os.geteuid() and initial_stat.st_gid == os.getegid()
            is_untouched = is_owned_by_agent and initial_stat.st_mode == NEW_DIRECTORY_MODE
            has_guessed_owner = self._ctime_with_guessed_owner.get(directory) == initial_stat.st_ctime_ns
            image_has_directory = await self._image_has_directory(mount.target, template, limits)
            can_give_final_owner = image_has_directory and not mount.read_only
            may_change_owner = is_untouched or (has_guessed_owner and can_give_final_owner)

            # Mounting makes Podman copy the image's files, if any, and also set the owner and mode. The latter is
            # undone if they must be kept.
            needs_first_owner = is_untouched and not mount.read_only
            if image_has_directory or needs_first_owner:
                try:
                    await self._mount_as_volume(directory, mount.target, template, limits)
                finally:
                    if not may_change_owner:
                        await asyncio.to_thread(_restore_owner_and_mode, directory, initial_stat)
                # A power cut would leave empty files, and a directory with files is never filled again.
                await sync_file_system(directory)

            # Remember that the owner is only a guess. Any later change of the owner or mode updates the ctime.
            if (is_untouched or has_guessed_owner) and not can_give_final_owner:
                self._ctime_with_guessed_owner[directory] = (await asyncio.to_thread(os.stat, directory)).st_ctime_ns
            self._recently_populated[key] = None
            if len(self._recently_populated) > RECENTLY_POPULATED_MAX:
                oldest_key = next(iter(self._recently_populated))
                del self._recently_populated[oldest_key]

    async def chown(self, directory: str, template: TaskTemplate, limits: DefaultLimits) -> None:
        """Give a directory and all its files to the container's user, whose name only the image can resolve."""
        await self._remove_leftovers()
        # The option "U" makes Podman chown the source recursively when the container is initialised.
        mount = {"type": "bind", "source": directory, "destination": "/volume", "options": ["bind", "rw", "U"]}
        async with self._temporary_container(template, limits, mounts=[mount]) as container:
            await self._engine.init_container(container)

    async def _image_has_directory(self, target: str, template: TaskTemplate, limits: DefaultLimits) -> bool:
        async with self._temporary_container(template, limits) as container:
            return await self._engine.is_directory(container, target)

    async def _mount_as_volume(
        self, directory: str, target: str, template: TaskTemplate, limits: DefaultLimits
    ) -> None:
        """Make Podman fill a directory from the image, by mounting it as a volume in a temporary container."""
        name = _new_temporary_name()
        await self._engine.create_volume(name, {"type": "none", "o": "bind", "device": directory}, {})
        try:
            async with self._temporary_container(
                template, limits, volumes=[{"Name": name, "Dest": target}]
            ) as container:
                await self._engine.init_container(container)
        except ContainerFailed:
            # Removing a volume that is still mounted would delete its files. Podman has reported this failure itself,
            # so it knows what is mounted, and removal is safe. After any other failure, the volume is left in place.
            with suppress(EngineRefused):
                await self._engine.remove_volume(name)
            raise
        await self._engine.remove_volume(name)

    @asynccontextmanager
    async def _temporary_container(
        self, template: TaskTemplate, limits: DefaultLimits, **mounts: list[dict[str, Any]]
    ) -> AsyncIterator[ContainerId]:
        """Create a container with the template's image and user that is never started, and remove it afterwards."""
        name = _new_temporary_name()
        bare_template = TaskTemplate(
            image=template.image,
            user=template.user,
            working_dir="/",
            entrypoint=("/proc/self/exe",),  # the OCI runtime insists on a program that exists
            options=ContainerOptions(network=NetworkMode.NONE, annotations=template.options.annotations),
        )
        spec = ContainerSpec(TaskId(""), ServiceId(""), name, apply_container_defaults(bare_template, limits))
        # Blank the identity labels, or labels in the image could make this container look like a task's.
        labels = {
            CLUSTER_LABEL: "",
            NODE_LABEL: "",
            SETUP_LABEL: self._owner,
            **declared_annotations_label(bare_template),
        }
        payload = container_payload(spec, "", NodeId(""), "") | {"labels": labels, "image_volume_mode": "ignore"}

        self._active_container_names.add(name)
        try:
            container = await self._engine.create_container(payload | mounts)
            try:
                await check_created_container(self._engine, container)
                yield container
            finally:
                await self._engine.remove_container(container)
        except BaseException:
            self._may_have_leftovers = True
            raise
        finally:
            self._active_container_names.discard(name)

    async def _remove_leftovers(self) -> None:
        """Remove the containers of interrupted calls. This also waits until Podman has finished copying for them."""
        async with self._locks.setdefault("", asyncio.Lock()):  # the key "" cannot clash with a directory's lock
            if self._may_have_leftovers:
                for container in await self._engine.list_containers([f"{SETUP_LABEL}={self._owner}"]):
                    # A task's container can have the setup label too, from its image or its service.
                    is_task = bool(container.labels.get(NODE_LABEL))
                    is_in_use = not self._active_container_names.isdisjoint(container.names)
                    if not is_task and not is_in_use:
                        with suppress(NoSuchContainer):
                            await self._engine.remove_container(container.id)
                self._may_have_leftovers = False


def _new_temporary_name() -> str:
    return f"swarmlet-volume-setup-{secrets.token_hex(6)}"


def _stat_if_empty(directory: str) -> os.stat_result | None:
    """Return the status of a directory if it is empty, and otherwise None.

    A directory that a rootless agent may not read already belongs to a task, and counts as not empty.
    """
    with suppress(PermissionError, NotADirectoryError), os.scandir(directory) as entries:
        return None if any(entries) else os.stat(directory)  # noqa: PTH116
    return None


def _restore_owner_and_mode(directory: str, original_stat: os.stat_result) -> None:
    with suppress(PermissionError):  # a rootless agent may not change a task's files
        os.chown(directory, original_stat.st_uid, original_stat.st_gid)
        os.chmod(directory, stat.S_IMODE(original_stat.st_mode))  # noqa: PTH101


def _device_settings(options: Mapping[str, str]) -> tuple[str, str, frozenset[str]]:
    """Return the type, device and mount flags in a volume's options, in a form that can be compared."""
    flags = (flag for flag in options.get("o", "").split(",") if flag and flag.partition("=")[0] not in ENGINE_OPTIONS)
    return options.get("type", ""), options.get("device", ""), frozenset(flags)


def _to_engine_options(options: Mapping[str, str]) -> Mapping[str, str]:
    """Give the size of a tmpfs in pages, because Podman 4 takes `size` for a project quota and refuses it."""

    def count_pages(match: re.Match[str]) -> str:
        # The suffixes k, m and g stand for the first, second and third power of 1024.
        number, suffix = match.groups()
        power = ("", "k", "m", "g").index(suffix.lower())
        size_bytes = int(number) * 1024**power
        page_count = (size_bytes + mmap.PAGESIZE - 1) // mmap.PAGESIZE
        return f"nr_blocks={page_count}"

    if options.get("type") != "tmpfs" or "o" not in options:
        return options
    # The lookarounds match `size=` only as a whole item of the comma-separated list.
    return {**options, "o": re.sub(r"(?<![^,])size=(\d+)([kmgKMG]?)(?![^,])", count_pages, options["o"])}
