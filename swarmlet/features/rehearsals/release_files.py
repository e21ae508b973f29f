"""Find the changed files of a clone that were only copies from the old image. A voter does this.

Only a whole content identifies a copy. A profile has the digest of a small file's whole content, but only samples of a
large file, and the clone no longer has that file. So it is read in the stack that was cloned, whose data is at stake.

Nothing is read unless files raise a risk. A failure is never raised: the files then count as data.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from msgspec import DecodeError

from swarmlet._util.limited_process import LimitedProcess, ProcessLimits
from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.features.images.inspection import fetch_layers
from swarmlet.features.images.services import ImageServices
from swarmlet.features.rehearsals.calls import PROFILE_TIMEOUT_S, MeasurementFailed, describe_cause
from swarmlet.features.rehearsals.core.comparison import Measurement, list_suspect_files
from swarmlet.features.rehearsals.core.files import FileId, ReleaseFiles, count_unlisted_losses
from swarmlet.features.rehearsals.core.profiles import FileProfile
from swarmlet.features.rehearsals.disk.files import WHOLE_FILE_BYTES_MAX
from swarmlet.features.rehearsals.disk.layers import hash_layers
from swarmlet.features.rehearsals.disk.messages import FindCopies
from swarmlet.features.rehearsals.profiler import Profiler
from swarmlet.model.clones import Clone
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.stack_isolation.derivation import Isolation

FetchLayers = Callable[[str], Awaitable[Sequence[Path]]]
SearchVolume = Callable[[Volume, FindCopies], Awaitable[Sequence[FileProfile]]]
Contents = dict[bytes, int]
"""The sizes of files in bytes, by the digests of their whole contents."""

_READ_ERRORS = (SwarmletError, OSError, DecodeError)  # which include timeouts
_PROCESS = LimitedProcess(
    ProcessLimits(cpu_s=300, memory_bytes=512 << 20, result_bytes=32 << 20, timeout_s=900, idle_s=5)
)


class VolumeOrigins(NamedTuple):
    """A clone's volume, and the places that its files may have come from."""

    volume: Volume | None
    """None if it is gone."""
    original: Volume | None
    """The volume that it was copied from, if that still exists."""
    copied_at: float
    old_images: Collection[str]
    new_images: Collection[str]


class ReleaseFileFinder:
    """Tells the files that images have copied to a clone's volumes from its data."""

    def __init__(self, agent: AgentContext) -> None:
        self._consensus = agent.consensus
        self._fetch_layers = partial(fetch_layers, agent.get(ImageServices))
        self._search_volume = agent.get_or_create(Profiler).find_copies

    async def mark(
        self,
        clone: Clone,
        labels: Mapping[str, str],
        old_specs: Mapping[str, ServiceSpec],
        first: Measurement,
        second: Measurement,
        after: Measurement,
    ) -> Measurement:
        """Return `after` with its `release_files`, for `compare_data`. Call this while the clone is as in `after`.

        Args:
            labels: The name in the report of each of the clone's volumes.
            old_specs: The services of the clone's parent, by name.
        """
        origins = _trace_volumes(self._consensus.replica.state, clone, labels, old_specs)
        return await ReleaseFileSearch(self._fetch_layers, self._search_volume).run(origins, first, second, after)

    async def mark_beside_control(
        self,
        clone: Clone,
        labels: Mapping[str, str],
        control: Clone,
        control_labels: Mapping[str, str],
        first: Measurement,
        second: Measurement,
        after: Measurement,
    ) -> Measurement:
        """Do as `mark`, but take the old files from a clone of the old release. The parent may no longer have them."""
        state = self._consensus.replica.state
        old_images = _map_images(state, control)
        new_images = _map_images(state, clone)
        control_names = {label: name for name, label in control_labels.items()}
        origins = {}
        for name, label in labels.items():
            original_name = control_names.get(label, "")
            volumes = _find_volume(state, name), _find_volume(state, original_name)
            origins[label] = VolumeOrigins(*volumes, clone.data_at, old_images[original_name], new_images[name])
        return await ReleaseFileSearch(self._fetch_layers, self._search_volume).run(origins, first, second, after)


class ReleaseFileSearch:
    """One search, which reads each image at most once."""

    def __init__(self, fetch_layers: FetchLayers, search_volume: SearchVolume) -> None:
        self._fetch_layers = fetch_layers
        self._search_volume = search_volume
        self._sizes: frozenset[int] | None = None
        """The sizes of the images' files that matter. None means all."""
        self._contents_by_image: dict[str, Contents | None] = {}
        self._not_checked: list[str] = []

    async def run(
        self, origins: Mapping[str, VolumeOrigins], first: Measurement, second: Measurement, after: Measurement
    ) -> Measurement:
        """Return `after` with its `release_files`. `origins` is by the volumes' names in the report."""
        files_by_label = await asyncio.to_thread(list_suspect_files, first, second, after)
        # The sizes of the files that were only counted are unknown.
        counted_labels = count_unlisted_losses(first.volumes, after.volumes).keys() & files_by_label.keys()
        if not counted_labels:
            self._sizes = frozenset(file.size_bytes for file in chain(*files_by_label.values()))

        replaced = set[FileId]()
        decreases = {}
        for label in sorted(files_by_label.keys() & origins.keys()):
            contents = await self._read_images(origins[label].old_images)
            files = files_by_label[label]
            replaced.update(FileId(label, file.path) for file in files if file.digest in contents)
            try:
                large_files = await self._verify_large_files(origins[label], files, contents)
                replaced.update(FileId(label, file.path) for file in large_files)
                if label in counted_labels and contents:
                    decreases[label] = await self._count_decrease(origins[label], contents)
            except _READ_ERRORS as error:
                self._record_failure(f"whether more files of {label} came from the old image", error)
        return after._replace(release_files=ReleaseFiles(frozenset(replaced), decreases, tuple(self._not_checked)))

    async def _verify_large_files(
        self, origins: VolumeOrigins, files: Sequence[FileProfile], contents: Contents
    ) -> list[FileProfile]:
        """Return the large files whose originals have the same samples, and a whole content that an image has."""
        image_sizes = set(contents.values())
        large_files = [file for file in files if file.size_bytes > WHOLE_FILE_BYTES_MAX]
        candidates = [file for file in large_files if file.size_bytes in image_sizes]
        if not candidates:
            return []
        sizes = {file.size_bytes for file in candidates}
        wanted_contents = {digest: size_bytes for digest, size_bytes in contents.items() if size_bytes in sizes}
        copies = await self._search(origins.original, wanted_contents, tuple(file.path for file in candidates))
        digests_by_path = {copy.path: copy.digest for copy in copies}
        return [file for file in candidates if digests_by_path.get(file.path) == file.digest]

    async def _count_decrease(self, origins: VolumeOrigins, old_contents: Contents) -> int:
        """Return by how many the copies of the images' files on a volume have become fewer."""
        # The new image's files must be known too, or each of them would make up for a lost file of a user.
        new_contents = await self._read_images(origins.new_images)
        if any(self._contents_by_image[image] is None for image in origins.new_images):
            return 0
        old_copies = await self._search(origins.original, old_contents)
        new_copies = await self._search(origins.volume, old_contents | new_contents)
        # The clone never had the copies that its parent has made since.
        cloned_count = sum(copy.modified_ns / 1e9 <= origins.copied_at for copy in old_copies)
        return cloned_count - len(new_copies)

    async def _search(
        self, volume: Volume | None, contents: Contents, paths: tuple[str, ...] | None = None
    ) -> Sequence[FileProfile]:
        if volume is None:
            raise MeasurementFailed("the volume is gone")
        sizes = set(contents.values())
        return await self._search_volume(volume, FindCopies(tuple(contents), tuple(sizes), paths))

    async def _read_images(self, images: Collection[str]) -> Contents:
        """Return the contents of the images that can be read."""
        contents: Contents = {}
        for image in sorted(images):
            if image not in self._contents_by_image:
                self._contents_by_image[image] = await self._read_image(image)
            contents |= self._contents_by_image[image] or {}
        return contents

    async def _read_image(self, image: str) -> Contents | None:
        name = image.partition("@")[0]
        try:
            async with asyncio.timeout(PROFILE_TIMEOUT_S):
                layers = await self._fetch_layers(image)
                contents = await _PROCESS.call(name, partial(hash_layers, layers, self._sizes))
            if contents is None or not layers:
                raise MeasurementFailed("its layers cannot be read")
        except _READ_ERRORS as error:
            self._record_failure(f"whether changed files came from the image {name}", error)
            return None
        return contents

    def _record_failure(self, subject: str, error: Exception) -> None:
        self._not_checked.append(f"{subject} ({describe_cause(error)})")


def _trace_volumes(
    state: ClusterState, clone: Clone, labels: Mapping[str, str], old_specs: Mapping[str, ServiceSpec]
) -> dict[str, VolumeOrigins]:
    """Return the origins of a clone's volumes, by their names in the report."""
    isolation = Isolation(state, clone.parent, clone.name)
    original_names = {}
    old_images = defaultdict[str, set[str]](set)
    for name, spec in old_specs.items():
        for original_name, copy in isolation.map_volumes(old_specs, {name: spec}):
            original_names[copy.name] = original_name
            old_images[copy.name].add(spec.template.image)
    new_images = _map_images(state, clone)

    origins = {}
    for name, label in labels.items():
        volumes = _find_volume(state, name), _find_volume(state, original_names.get(name, ""))
        origins[label] = VolumeOrigins(*volumes, clone.data_at, old_images[name], new_images[name])
    return origins


def _map_images(state: ClusterState, clone: Clone) -> defaultdict[str, set[str]]:
    """Return the images of the services that write to each of a clone's volumes."""
    images = defaultdict[str, set[str]](set)
    for service in list_services(state, clone.name):
        for name in list_written_volumes(state, service):
            images[name].add(service.spec.template.image)
    return images


def _find_volume(state: ClusterState, name: str) -> Volume | None:
    return state.volumes[name].value if name in state.volumes else None
