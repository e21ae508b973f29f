"""Read an image's configuration, accounts and programs from the cluster's registry, without running it.

Layers are untrusted, so a child process with limits reads them, and nothing is extracted. Source: the OCI image
specification, for the configuration and for whiteouts.
"""

import asyncio
import json
import re
import tarfile
import zlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from posixpath import normpath, split
from typing import TYPE_CHECKING

from msgspec.structs import replace

from swarmlet._util.limited_process import LimitedProcess, ProcessLimits
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.queries import find_manifest
from swarmlet.model.image_facts import ImageFacts
from swarmlet.model.images import ImageManifest
from swarmlet.model.spec import parse_declared_health_check
from swarmlet.node.registries.errors import ImageNotFound

if TYPE_CHECKING:
    from swarmlet.features.images.services import ImageServices

ACCOUNT_FILES = ("/etc/passwd", "/etc/group")
PROGRAM_DIRECTORIES = ("/bin", "/usr/bin")
FILE_BYTES_MAX = 1 << 20
CACHED_IMAGES_MAX = 32
"""The number of cached inspections. One can take minutes, and a migration repeats them during its downtime."""
_PROCESS = LimitedProcess(
    ProcessLimits(cpu_s=120, memory_bytes=512 << 20, result_bytes=4 << 20, timeout_s=240, idle_s=5)
)


async def inspect_image(images: "ImageServices", name: str, *, needs_files: bool, deadline: float) -> ImageFacts:
    """Inspect a pinned image, or the first recorded platform of an index. Failures become the result's `problem`.

    Args:
        needs_files: Read the layers even if the image declares no VOLUME.
        deadline: On the event loop's clock.
    """
    if "@" not in name:
        return ImageFacts(problem="it is not pinned to a digest: push it to a registry, and deploy again")
    facts = ImageFacts()
    distributor = images.distributor
    try:
        async with asyncio.timeout_at(deadline):
            manifest = await _resolve_one_platform(images, name)
            repository = manifest.repository
            config, *layers = manifest.blobs  # the first blob is the configuration
            content = await distributor.read_bytes(repository, config.digest, FILE_BYTES_MAX)
            facts = await asyncio.to_thread(_parse_config, content)
            if not needs_files and not facts.volumes:
                return facts

            cache_key = tuple(blob.digest for blob in (config, *layers))
            cache = images.inspected
            if cache_key in cache:
                return cache[cache_key]

            paths = await _fetch_layers_of(images, manifest)
            facts = await _PROCESS.call(repository, partial(read_layers, facts, paths))
            if not facts.problem:
                cache[cache_key] = facts
                if len(cache) > CACHED_IMAGES_MAX:
                    del cache[next(iter(cache))]  # the oldest entry
            return facts
    except (SwarmletError, TimeoutError) as error:
        return replace(facts, problem=str(error) or "reading it took too long: try again")
    except (ValueError, TypeError, AttributeError, RecursionError):
        return ImageFacts(problem="its configuration is missing or malformed")


async def fetch_layers(images: "ImageServices", name: str) -> list[Path]:
    """Bring a pinned image's layers to this node, and return their files. Raises `SwarmletError`."""
    # A tag may have moved since the image was deployed.
    if "@" not in name:
        raise ImageNotFound("it is not pinned to a digest")
    return await _fetch_layers_of(images, await _resolve_one_platform(images, name))


def read_layers(facts: ImageFacts, layers: Sequence[Path]) -> ImageFacts:
    """Add the accounts and programs of an image's layers, the lowest first, to its facts."""
    files: dict[str, str] = {}
    try:
        for layer in layers:
            files = _apply_layer(files, layer, facts.volumes)
    except (tarfile.TarError, OSError, EOFError, zlib.error):
        return replace(facts, problem="a layer is damaged, or compressed with zstd")

    # The entries are read backwards, so that the first entry for a name wins. Numeric names are skipped, so that they
    # cannot redefine an ID.
    passwd, group = (files.get(path, "") for path in ACCOUNT_FILES)
    # A line of /etc/passwd starts with `NAME:PASSWORD:UID:GID:`, and one of /etc/group with `NAME:PASSWORD:GID:`.
    users = {}
    for name, uid, gid in reversed(re.findall(r"(?m)^([^:\n]+):[^:\n]*:([0-9]{1,10}):([0-9]{1,10}):", passwd)):
        if not name.isdecimal():
            ids = (int(uid), int(gid))
            users[name] = ids
            users[uid] = ids  # an image's USER may be a name or a numeric ID
    groups = {}
    for name, gid in reversed(re.findall(r"(?m)^([^:\n]+):[^:\n]*:([0-9]{1,10}):", group)):
        if not name.isdecimal():
            groups[name] = int(gid)

    programs = frozenset(name for directory, name in map(split, files) if directory in PROGRAM_DIRECTORIES)
    missing_volumes = frozenset(facts.volumes).difference(files)
    return replace(facts, users=users, groups=groups, programs=programs, missing_volumes=missing_volumes)


async def _resolve_one_platform(images: "ImageServices", name: str) -> ImageManifest:
    """Return an image's manifest, or for an index its first recorded child."""
    manifest = (await images.resolver.resolve(name)).manifest
    state = images.distributor.calls.state
    children = (find_manifest(state, manifest.repository, child.digest) for child in manifest.children)
    recorded_children = filter(None, children)
    return next(recorded_children, manifest)


async def _fetch_layers_of(images: "ImageServices", manifest: ImageManifest) -> list[Path]:
    layers = manifest.blobs[1:]  # the first blob is the configuration
    for layer in layers:
        await images.distributor.ensure(manifest.repository, layer.digest)
    return [images.store.path_of(layer.digest) for layer in layers]


def _parse_config(content: bytes) -> ImageFacts:
    """Return the user, the health check and the volumes that an image's configuration declares."""
    config = json.loads(content).get("config") or {}
    check = parse_declared_health_check(config.get("Healthcheck") or {})
    volumes = tuple(normpath("/" + path.lstrip("/")) for path in config.get("Volumes") or ())
    return ImageFacts(user=str(config.get("User") or ""), health_check=check, volumes=volumes)


def _apply_layer(lower_files: dict[str, str], layer: Path, volumes: Sequence[str]) -> dict[str, str]:
    """Apply one layer to the files of interest from the lower layers, and return the result by path.

    Only the account files have their content. Programs and volume directories map to "".
    """
    added = {}
    removed_prefixes = []
    with tarfile.open(layer) as archive:
        for entry in archive:
            path = normpath("/" + entry.name.lstrip("/"))
            directory, name = split(path)
            if name.startswith(".wh."):
                # A whiteout `.wh.NAME` deletes NAME from the lower layers. An opaque whiteout deletes everything in its
                # directory.
                hidden_name = "" if name == ".wh..wh..opq" else f"{name.removeprefix('.wh.')}/"
                removed_prefixes.append(f"{directory.rstrip('/')}/{hidden_name}")
            elif path in ACCOUNT_FILES or directory in PROGRAM_DIRECTORIES:
                file = archive.extractfile(entry) if path in ACCOUNT_FILES and entry.isfile() else None
                added[path] = file.read(FILE_BYTES_MAX).decode(errors="replace") if file else ""
            # A volume's path counts as existing if a layer has anything at or below it, or a link above it.
            for volume in volumes:
                is_in_volume = f"{path}/".startswith(f"{volume}/")
                is_link_above_volume = entry.issym() and volume.startswith(f"{path}/")
                if is_in_volume or is_link_above_volume:
                    added.setdefault(volume, "")

    whiteout_prefixes = tuple(removed_prefixes)
    return {path: text for path, text in lower_files.items() if not f"{path}/".startswith(whiteout_prefixes)} | added
