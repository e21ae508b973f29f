"""Run a client's build in this node's Podman, and store the layers in the cluster's registry.

The context and the image are streamed, so this process keeps neither in memory or on disk. A Dockerfile can take over
the host through faults of the engine (CVE-2024-9675), so the limits here protect against accidents only.
"""

import asyncio
import json
import os
import platform
import re
import signal
import tarfile
import time
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import aiohttp

from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.images.building.core.cache import format_hold
from swarmlet.features.images.building.core.messages import (
    NODE_ARG,
    PACKED_DOCKERFILE,
    PACKED_SECRET,
    BuildRequest,
    BuiltImage,
)
from swarmlet.features.images.building.node_cache import NodeBuildCache
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.model.images import MANIFEST_BYTES_MAX, ImageDescriptor
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.node.config import Config

if TYPE_CHECKING:
    from swarmlet.node.runtime.podman.build_inputs import BuildInputs
    from swarmlet.node.runtime.podman.streams import EngineStreams

BUILD_TIMEOUT_S = 3600.0
BUILDS_WAITING_MAX = 8
LAYERS_REMEMBERED_MAX = 1024
CPU_PERIOD_US = 100_000
READ_BYTES = 1024 * 1024
COMPRESSION_LEVEL = 3
_SHA256_HEX = "[0-9a-f]{64}"
Show = Callable[[str], Awaitable[None]]


class ImageBuilder:
    """Runs builds on this node, one at a time."""

    def __init__(self, config: Config, distributor: Distributor, inputs: "BuildInputs", cache: NodeBuildCache) -> None:
        self.cache = cache
        self._config = config
        self._distributor = distributor
        self._inputs = inputs
        self._lock = asyncio.Lock()
        self._build_count = 0
        """The number of running and waiting builds."""
        self._blob_by_diff_id: dict[str, str] = {}
        """The digests of recently stored gzip layers, by the digest of their uncompressed content, oldest first."""

    async def build(
        self, repository: str, request: BuildRequest, context: AsyncIterator[bytes], show: Show
    ) -> BuiltImage:
        """Build a packed context, pass the engine's output to `show`, and store the layers. Raises `SwarmletError`."""
        from swarmlet.node.runtime.podman.client import socket_path_of
        from swarmlet.node.runtime.podman.streams import EngineStreams

        if self._build_count > BUILDS_WAITING_MAX:  # the count includes the one build that is running
            raise self._failure(f"{BUILDS_WAITING_MAX} other builds are waiting: try again later")
        engine = EngineStreams(socket_path_of(self._config.runtime.podman_socket))
        self._build_count += 1
        try:
            if self._lock.locked():
                await show(f"waiting for another build on {self._config.name}\n")
            async with self._lock, asyncio.timeout(BUILD_TIMEOUT_S) as deadline:
                await self.cache.try_collect()
                # Host clock: the collectors of this machine read the tag.
                hold = format_hold(time.time(), os.urandom(8).hex())
                try:
                    image_id = await self._run(engine, request, hold, context, show)
                except BaseException:
                    await asyncio.to_thread(_kill_steps, self._distributor.calls.node_id)
                    raise
                if not request.is_stored:  # an additional build context, which keeps its hold for the next build
                    return BuiltImage(id=image_id)
                async with engine.export_image(image_id) as archive:
                    image = await self._store_image(repository, image_id, archive)
                await self._inputs.release_hold(image_id, hold)
                return image
        except TimeoutError:
            problem = f"it took more than {BUILD_TIMEOUT_S:g} s" if deadline.expired() else "a transfer stalled"
            raise self._failure(f"{problem}: try again, or build on your machine") from None
        except (asyncio.IncompleteReadError, tarfile.TarError):
            raise self._failure("Podman's export of the image is incomplete: check the node's free space") from None
        finally:
            self._build_count -= 1
            await engine.close()

    async def _run(
        self, engine: "EngineStreams", request: BuildRequest, hold: str, context: AsyncIterator[bytes], show: Show
    ) -> str:
        """Run the build, tag the image with `hold`, and return its id, which is the last line of the output."""
        image_id = ""
        base_images = {}
        for name in request.images:
            await show(f"getting {name}\n")
            base_images[name] = await self._inputs.ensure_base(name, checks_for_newer=request.pull)

        network = await self._inputs.ensure_network()
        parameters = self._encode_build_parameters(request, base_images, network) | {"t": hold}
        # Podman streams one JSON object per line, with either build output (`stream`) or an `error`.
        async with engine.build(parameters, context) as output:
            while line := await output.readline():
                message = json.loads(line)
                if error := message.get("error"):
                    # The error may quote a secret build argument. It goes into the output, which the client masks.
                    await show(error)
                    raise self._failure("see its output above")
                text = message.get("stream", "")
                if id_match := re.search(rf"(?m)^({_SHA256_HEX})\n\Z", text):
                    image_id = id_match[1]
                await show(text)
        if not image_id:
            raise self._failure("Podman ended without an image: see its log on the node")
        return image_id

    def _encode_build_parameters(self, request: BuildRequest, bases: dict[str, str], network: str) -> dict[str, str]:
        """Return the query parameters for Podman's build API. Options with empty values are left out."""
        settings = self._config.images
        is_native = request.platform == f"linux/{normalize_architecture(platform.machine())}"
        secrets = [f"id={id_},src={PACKED_SECRET.format(index)}" for index, id_ in enumerate(request.secrets)]
        labels = [f"{name}={value}" for name, value in request.labels.items()]
        query = {
            "dockerfile": PACKED_DOCKERFILE,
            "outputformat": "application/vnd.docker.distribution.manifest.v2+json",  # OCI has no HEALTHCHECK
            **dict.fromkeys(("layers", "rm", "forcerm"), "true"),
            **dict.fromkeys(("memory", "memswap"), settings.build_memory),
            "cpuperiod": CPU_PERIOD_US,
            "cpuquota": round(settings.build_cpus * CPU_PERIOD_US),
            # A build through Podman's API would use the host's network by default, so it is given another.
            "networkmode": 2,  # Buildah's NetworkEnabled
            "nsoptions": json.dumps([{"Name": "network", "Host": False, "Path": network}]),
            "platform": "" if is_native else request.platform,
            # This argument marks the build's processes for `_kill_steps`.
            "buildargs": json.dumps({NODE_ARG: self._distributor.calls.node_id}),
            "target": request.target,
            "labels": json.dumps(labels) if labels else "",
            "secrets": json.dumps(secrets) if secrets else "",
            "nocache": "true" if request.no_cache else "",
            "pullpolicy": "never",  # `_run` has fetched the base images
            "additionalbuildcontexts": json.dumps({name: {"IsImage": True, "Value": bases[name]} for name in bases}),
        }
        return {name: str(value) for name, value in query.items() if value}

    async def _store_image(self, repository: str, image_id: str, archive: aiohttp.StreamReader) -> BuiltImage:
        """Store the layers of a Docker archive, in which Podman names each file after its digest."""
        config = b""
        layers = {}
        while True:
            header = await archive.readexactly(tarfile.BLOCKSIZE)
            if not header.strip(b"\0"):  # a block of zeros ends the archive
                break
            member = tarfile.TarInfo.frombuf(header, "utf-8", "replace")
            content = _read_member(archive, member.size)
            if re.fullmatch(rf"{_SHA256_HEX}\.tar", member.name):
                diff_id = f"sha256:{member.name.removesuffix('.tar')}"
                layers[diff_id] = await self._store_layer(repository, diff_id, content)
            elif member.name == f"{image_id}.json" and member.size <= MANIFEST_BYTES_MAX:
                config = b"".join([chunk async for chunk in content])
            async for _ in content:  # skip what is left of the member, to reach the next header
                pass

        # The export is incomplete if the configuration, or a layer that it lists, is missing.
        if not config:
            raise tarfile.ReadError
        diff_ids = json.loads(config)["rootfs"].get("diff_ids") or ()
        if not layers.keys() >= set(diff_ids):
            raise tarfile.ReadError
        return BuiltImage(id=image_id, config=config.decode(), layers=layers)

    async def _store_layer(self, repository: str, diff_id: str, content: AsyncIterator[bytes]) -> ImageDescriptor:
        """Compress a layer and store it in the registry, unless a recent build has already stored it."""
        blob = None
        distributor = self._distributor
        # A diff id is the digest of the uncompressed layer. Popping it makes the entry the newest when it is put back.
        if digest := self._blob_by_diff_id.pop(diff_id, ""):
            with suppress(SwarmletError):  # garbage collection may have deleted the blob since
                blob = await distributor.commit(repository, digest)
        if blob is None:
            upload = distributor.start_upload(repository)
            compressor = zlib.compressobj(COMPRESSION_LEVEL, wbits=31)  # 31 selects the gzip format
            try:
                async for chunk in content:
                    await upload.write(await asyncio.to_thread(compressor.compress, chunk))
                await upload.write(compressor.flush())
                blob = await distributor.finish_upload(upload)
            finally:
                await upload.discard()

        # Remember the blob for later builds, and evict the least recently used entry.
        self._blob_by_diff_id[diff_id] = blob.digest
        if len(self._blob_by_diff_id) > LAYERS_REMEMBERED_MAX:
            del self._blob_by_diff_id[next(iter(self._blob_by_diff_id))]
        return ImageDescriptor(digest=blob.digest, size_bytes=blob.size_bytes)

    def _failure(self, problem: str) -> ActionFailed:
        return ActionFailed("BuildFailed", f"the build failed on {self._config.name}: {problem}")


def _kill_steps(node: str) -> None:
    """Kill the running step of this node's build, which Podman leaves running when its client disconnects.

    The step's processes are recognized by a build argument in their environment.
    """
    marker = f"{NODE_ARG}={node}".encode()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if marker in (process / "environ").read_bytes().split(b"\0"):
                os.kill(int(process.name), signal.SIGKILL)


async def _read_member(archive: aiohttp.StreamReader, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield the content of a tar member, and then skip its padding up to the next block."""
    for start in range(0, size_bytes, READ_BYTES):
        yield await archive.readexactly(min(READ_BYTES, size_bytes - start))
    padding_bytes = -size_bytes % tarfile.BLOCKSIZE
    await archive.readexactly(padding_bytes)
