"""Podman's own volumes, and the first use of a directory that swarmlet manages.

A task mounts a managed volume with a plain bind mount, which Podman never fills, chowns or deletes. To give an empty
one the image's files, owner and mode, a temporary container mounts it as a Podman volume. That container is
initialised, which is when Podman copies, but never started.

Removing a Podman volume that is still mounted deletes the files behind it. A volume with a device is therefore removed
only by the call that has just seen it unmounted. After a crash its record, which holds no data, is left behind.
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

DISPOSABLE_LABEL = "io.swarmlet.disposable"
SETUP_LABEL = "io.swarmlet.volume-setup"
"""Both have the owning cluster and node as their value."""
ENGINE_OPTIONS = ("copy", "nocopy", "noquota", "timeout")
"""The parts of `o` that Podman interprets and does not store."""
REMEMBERED_MAX = 1000
NEW_MODE = stat.S_IFDIR | 0o755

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
            if (existing := await self._engine.find_volume(mount.source)) is None:
                is_disposable = not mount.driver_options or mount.driver_options.get("type") == "tmpfs"
                labels = {DISPOSABLE_LABEL: self._owner} if is_disposable else {}
                try:
                    await self._engine.create_volume(mount.source, options, labels)
                except EngineRefused:
                    # Another task may have created it concurrently.
                    if (existing := await self._engine.find_volume(mount.source)) is None:
                        raise
            if existing and _device_of(existing.options) != _device_of(options):
                # The options are not quoted, because they may contain a password.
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
        self._containers: set[str] = set()
        """The names of the temporary containers in use."""
        self._may_have_leftovers = True
        self._populated: dict[tuple[str, str, str], None] = {}
        """Directory, image and target of recent calls, so that a volume that stays empty does not slow every task."""
        self._handed_over: dict[str, int] = {}
        """The change time of each directory that is still as `populate` has left it, with a guessed owner."""

    async def populate(
        self, directory: str, mount: Mount, template: TaskTemplate, limits: DefaultLimits, *, is_new: bool = False
    ) -> None:
        """Give an empty directory the files that the image has at a mount's target. Leave any other alone.

        The first writer whose image has a directory there decides the owner and mode, unless a program has set them by
        then. Until then they are guessed from the first container.
        """
        key = directory, template.image, mount.target
        async with self._locks.setdefault(directory, asyncio.Lock()):
            await self._remove_leftovers()
            initial_stat = await asyncio.to_thread(_stat_if_empty, directory)
            if initial_stat is None or (key in self._populated and not is_new):
                return

            # Decide whether this container may set the directory's owner and mode.
            is_owned_by_agent = initial_stat.st_uid == os.geteuid() and initial_stat.st_gid == os.getegid()
            is_untouched = is_owned_by_agent and initial_stat.st_mode == NEW_MODE
            is_guessed = self._handed_over.get(directory) == initial_stat.st_ctime_ns
            has_directory = await self._image_has_directory(mount.target, template, limits)
            is_final = has_directory and not mount.read_only
            sets_owner = is_untouched or (is_guessed and is_final)

            if has_directory or (is_untouched and not mount.read_only):
                try:
                    await self._mount_as_volume(directory, mount.target, template, limits)
                finally:
                    if not sets_owner:
                        await asyncio.to_thread(_restore_access, directory, initial_stat)

            # Any later change of the owner or mode moves the ctime, and so ends the guess.
            if (is_untouched or is_guessed) and not is_final:
                self._handed_over[directory] = (await asyncio.to_thread(os.stat, directory)).st_ctime_ns
            self._populated[key] = None
            if len(self._populated) > REMEMBERED_MAX:
                del self._populated[next(iter(self._populated))]

    async def chown(self, directory: str, template: TaskTemplate, limits: DefaultLimits) -> None:
        """Give a directory and all its files to the container's user, whose name only the image can resolve."""
        await self._remove_leftovers()
        mount = {"type": "bind", "source": directory, "destination": "/volume", "options": ["bind", "rw", "U"]}
        async with self._container(template, limits, mounts=[mount]) as container:
            await self._engine.init_container(container)

    async def _image_has_directory(self, target: str, template: TaskTemplate, limits: DefaultLimits) -> bool:
        async with self._container(template, limits) as container:
            return await self._engine.is_directory(container, target)

    async def _mount_as_volume(
        self, directory: str, target: str, template: TaskTemplate, limits: DefaultLimits
    ) -> None:
        name = _new_name()
        await self._engine.create_volume(name, {"type": "none", "o": "bind", "device": directory}, {})
        try:
            async with self._container(template, limits, volumes=[{"Name": name, "Dest": target}]) as container:
                await self._engine.init_container(container)
        except ContainerFailed:
            with suppress(EngineRefused):  # Podman has responded, so it knows whether the volume is mounted
                await self._engine.remove_volume(name)
            raise
        await self._engine.remove_volume(name)

    @asynccontextmanager
    async def _container(
        self, template: TaskTemplate, limits: DefaultLimits, **mounts: list[dict[str, Any]]
    ) -> AsyncIterator[ContainerId]:
        """Create a container with the template's image and user that is never started, and remove it afterwards."""
        name = _new_name()
        bare_template = TaskTemplate(
            image=template.image,
            user=template.user,
            working_dir="/",
            entrypoint=("/proc/self/exe",),  # the OCI runtime insists on a program that exists
            options=ContainerOptions(network=NetworkMode.NONE, annotations=template.options.annotations),
        )
        spec = ContainerSpec(TaskId(""), ServiceId(""), name, apply_container_defaults(bare_template, limits))
        # Blank the identity labels, or the image's could make it pass for a task's container.
        labels = {
            CLUSTER_LABEL: "",
            NODE_LABEL: "",
            SETUP_LABEL: self._owner,
            **declared_annotations_label(bare_template),
        }
        payload = container_payload(spec, "", NodeId(""), "") | {"labels": labels, "image_volume_mode": "ignore"}

        self._containers.add(name)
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
            self._containers.discard(name)

    async def _remove_leftovers(self) -> None:
        """Remove the containers of interrupted calls. This also waits until Podman has finished copying for them."""
        async with self._locks.setdefault("", asyncio.Lock()):
            if self._may_have_leftovers:
                for container in await self._engine.list_containers([f"{SETUP_LABEL}={self._owner}"]):
                    if not container.labels.get(NODE_LABEL) and self._containers.isdisjoint(container.names):
                        with suppress(NoSuchContainer):
                            await self._engine.remove_container(container.id)
                self._may_have_leftovers = False


def _new_name() -> str:
    return f"swarmlet-volume-setup-{secrets.token_hex(6)}"


def _stat_if_empty(directory: str) -> os.stat_result | None:
    """Return the status of an empty directory. One that a rootless agent may not read belongs to a task already."""
    with suppress(PermissionError, NotADirectoryError), os.scandir(directory) as entries:
        return None if any(entries) else os.stat(directory)  # noqa: PTH116
    return None


def _restore_access(directory: str, before: os.stat_result) -> None:
    with suppress(PermissionError):  # a rootless agent cannot
        os.chown(directory, before.st_uid, before.st_gid)
        os.chmod(directory, stat.S_IMODE(before.st_mode))  # noqa: PTH101


def _device_of(options: Mapping[str, str]) -> tuple[str, str, frozenset[str]]:
    flags = (flag for flag in options.get("o", "").split(",") if flag and flag.partition("=")[0] not in ENGINE_OPTIONS)
    return options.get("type", ""), options.get("device", ""), frozenset(flags)


def _to_engine_options(options: Mapping[str, str]) -> Mapping[str, str]:
    """Give the size of a tmpfs in pages, because Podman 4 takes `size` for a project quota and refuses it."""

    def count_pages(match: re.Match[str]) -> str:
        power = " kmg".index(match[2].lower() or " ")
        size_bytes = int(match[1]) * 1024**power
        page_count = (size_bytes + mmap.PAGESIZE - 1) // mmap.PAGESIZE
        return f"nr_blocks={page_count}"

    if options.get("type") != "tmpfs" or "o" not in options:
        return options
    return {**options, "o": re.sub(r"(?<![^,])size=(\d+)([kmgKMG]?)(?![^,])", count_pages, options["o"])}
