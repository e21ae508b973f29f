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
from swarmlet.model.spec import parse_declared_health_check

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
    blobs = images.distributor
    try:
        async with asyncio.timeout_at(deadline):
            manifest = (await images.resolver.resolve(name)).manifest
            repository = manifest.repository
            children = (find_manifest(blobs.calls.state, repository, child.digest) for child in manifest.children)
            config, *layers = next(filter(None, children), manifest).blobs
            content = await blobs.read_bytes(repository, config.digest, FILE_BYTES_MAX)
            facts = await asyncio.to_thread(_parse_config, content)
            if not needs_files and not facts.volumes:
                return facts
            key = tuple(blob.digest for blob in (config, *layers))
            cache = images.inspected
            if key in cache:
                return cache[key]
            for layer in layers:
                await blobs.ensure(repository, layer.digest)
            paths = [images.store.path_of(layer.digest) for layer in layers]
            facts = await _PROCESS.call(repository, partial(read_layers, facts, paths))
            if not facts.problem:
                cache[key] = facts
                if len(cache) > CACHED_IMAGES_MAX:
                    del cache[next(iter(cache))]
            return facts
    except (SwarmletError, TimeoutError) as error:
        return replace(facts, problem=str(error) or "reading it took too long: try again")
    except (ValueError, TypeError, AttributeError, RecursionError):
        return ImageFacts(problem="its configuration is missing or malformed")


def read_layers(facts: ImageFacts, layers: Sequence[Path]) -> ImageFacts:
    """Add the accounts and programs of an image's layers, the lowest first, to its facts."""
    files: dict[str, str] = {}
    try:
        for layer in layers:
            files = _apply_layer(files, layer, facts.volumes)
    except (tarfile.TarError, OSError, EOFError, zlib.error):
        return replace(facts, problem="a layer is damaged, or compressed with zstd")
    passwd, group = (files.get(path, "") for path in ACCOUNT_FILES)
    # The first entry for a name wins.
    users = reversed(re.findall(r"(?m)^([^:\n]+):[^:\n]*:([0-9]{1,10}):([0-9]{1,10}):", passwd))
    groups = reversed(re.findall(r"(?m)^([^:\n]+):[^:\n]*:([0-9]{1,10}):", group))
    return replace(
        facts,
        # A numeric name must not redefine an ID.
        users={key: (int(uid), int(gid)) for name, uid, gid in users if not name.isdecimal() for key in (name, uid)},
        groups={name: int(gid) for name, gid in groups if not name.isdecimal()},
        programs=frozenset(split(path)[1] for path in files if split(path)[0] in PROGRAM_DIRECTORIES),
        missing_volumes=frozenset(facts.volumes).difference(files),
    )


def _parse_config(content: bytes) -> ImageFacts:
    config = json.loads(content).get("config") or {}
    check = parse_declared_health_check(config.get("Healthcheck") or {})
    volumes = tuple(normpath("/" + path.lstrip("/")) for path in config.get("Volumes") or ())
    return ImageFacts(user=str(config.get("User") or ""), health_check=check, volumes=volumes)


def _apply_layer(lower: dict[str, str], layer: Path, volumes: Sequence[str]) -> dict[str, str]:
    """Return the account files with their content, and the programs and volumes without it, after a layer's changes."""
    added = {}
    removed = []
    with tarfile.open(layer) as archive:
        for entry in archive:
            directory, name = split(path := normpath("/" + entry.name.lstrip("/")))
            if name.startswith(".wh."):
                removed.append(f"{directory.rstrip('/')}/" + ("" if name == ".wh..wh..opq" else f"{name[4:]}/"))
            elif path in ACCOUNT_FILES or directory in PROGRAM_DIRECTORIES:
                file = archive.extractfile(entry) if path in ACCOUNT_FILES and entry.isfile() else None
                added[path] = file.read(FILE_BYTES_MAX).decode(errors="replace") if file else ""
            for volume in volumes:
                if f"{path}/".startswith(f"{volume}/") or (entry.issym() and volume.startswith(f"{path}/")):
                    added.setdefault(volume, "")
    hidden = tuple(removed)
    return {path: text for path, text in lower.items() if not f"{path}/".startswith(hidden)} | added
