"""Real Podman pulls from the loopback endpoint: naming, isolation of cached images, and garbage collection."""

import asyncio
import json
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import aiohttp
import pytest

from lab.scanners import pack_layer
from lab.workspace import run
from swarmlet.features.images.blob_errors import BlobUnavailable
from swarmlet.features.images.catalog.manifests import compute_digest, parse_manifest
from swarmlet.features.images.pulling.endpoint import PullEndpoint
from swarmlet.features.images.pulling.engine_image import convert_for_engine
from swarmlet.features.images.signing.signatures import ImageUnverified
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import digest_tag_name, image_name_hash
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest
from swarmlet.model.service.container import PullPolicy
from swarmlet.node.runtime.interface import ContainerFailed, ImageCleanup, ImageUnavailable
from swarmlet.node.runtime.podman import pulled_images, pulls
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from tests.node.runtime import podman_service
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.test_podman_registry import a_container_of, image_id

OCI = "application/vnd.oci.image"
WEB = "swarmlet.internal/shop/web"


class MemoryImages:
    """A source of images for the runtime, in place of a cluster."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.newest = self.layer = self.signer = ""
        self.pull_count = 0

    def add(self) -> str:
        """Add an image with random content and return its digest."""
        return self.add_layers(pack_layer({secrets.token_hex(8): b""}))

    def add_layers(self, *contents: bytes) -> str:
        """Add an image with these layers and return its digest."""
        layers = [self._store("layer.v1.tar", content) for content in contents]
        diff_ids = [str(layer["digest"]) for layer in layers]
        self.layer = diff_ids[-1]
        config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}}
        top = self._store_manifest(
            "manifest", config=self._store("config.v1+json", json.dumps(config).encode()), layers=layers
        )
        self.newest = str(top["digest"])
        return self.newest

    async def verify_signature(self, _image: ImageReference, key_pem: str) -> None:
        if key_pem != self.signer:
            raise ImageUnverified("no signature matches the key")

    def serve(self, image: ImageReference) -> AbstractAsyncContextManager[PullEndpoint]:
        self.pull_count += 1
        manifest = self._parse(image.digest or self.newest)
        converted = convert_for_engine(manifest, self.files[manifest.blobs[0].digest])
        return PullEndpoint(manifest.digest, converted, self._read).listen()

    def _store_manifest(self, kind: str, **fields: object) -> dict[str, object]:
        content = json.dumps({"schemaVersion": 2, "mediaType": f"{OCI}.{kind}.v1+json", **fields})
        return self._store(f"{kind}.v1+json", content.encode())

    def _store(self, kind: str, content: bytes) -> dict[str, object]:
        self.files[compute_digest(content)] = content
        return {"mediaType": f"{OCI}.{kind}", "digest": compute_digest(content), "size": len(content)}

    def _parse(self, digest: str) -> ImageManifest:
        if digest not in self.files:
            raise BlobUnavailable("no such image")
        return parse_manifest(WEB, self.files[digest], "", 0.0)

    async def _read(self, digest: str) -> AsyncGenerator[bytes, None]:
        if digest not in self.files:
            raise BlobUnavailable("its holders are down")
        yield self.files[digest]


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PodmanService]:
    if reason := podman_service.missing():
        pytest.skip(reason)
    with podman_service.podman_service(tmp_path_factory.mktemp("pulls")) as service:
        yield service


@pytest.fixture
def source() -> MemoryImages:
    return MemoryImages()


@pytest.fixture
async def runtime(engine: PodmanService, tmp_path: Path) -> AsyncIterator[PodmanRuntime]:
    runtime = PodmanRuntime(engine.url, "test", NodeId("00000000000000aa"), tmp_path)
    yield runtime
    await runtime.close()


async def has(runtime: PodmanRuntime, name: str) -> bool:
    return image_name_hash(name) in map(image_name_hash, (await runtime.image_cache()).images)


async def test_endpoint_needs_the_password_and_serves_only_its_image(source: MemoryImages) -> None:
    other, other_layer, digest = source.add(), source.layer, source.add()
    async with source.serve(ImageReference("", "", "", digest)) as endpoint, aiohttp.ClientSession() as session:

        async def status(path: str, password: str = endpoint.password, method: str = "GET") -> int:
            url = f"http://{endpoint.name.partition('/')[0]}/v2/swarmlet-pull/{path}"
            headers = {"Authorization": aiohttp.encode_basic_auth("podman", password)}
            async with session.request(method, url, headers=headers) as response:
                return response.status

        assert await status("manifests/latest", "guess") == 401
        assert await status("manifests/latest", method="PUT") == 405
        assert [await status("manifests/latest"), await status(f"blobs/{source.layer}")] == [200, 200]
        assert [await status(f"manifests/{other}"), await status(f"blobs/{other_layer}")] == [404, 404]


@pytest.mark.engine
async def test_pulled_image_runs_under_its_own_name_and_is_pulled_once(
    runtime: PodmanRuntime, source: MemoryImages, caplog: pytest.LogCaptureFixture
) -> None:
    digest = source.add()
    name = f"{WEB}:1@{digest}"

    assert await runtime.ensure_image(source, name) == digest
    await runtime.ensure_image(source, name, PullPolicy.ALWAYS)
    await runtime.create(a_container_of(name))

    assert source.pull_count == 1
    assert await has(runtime, name)
    assert not [name for name in (await runtime.image_cache()).images if name.startswith("127.")]
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.engine
async def test_failed_pull_reports_the_agents_reason(runtime: PodmanRuntime, source: MemoryImages) -> None:
    digest = source.add()
    del source.files[source.layer]

    with pytest.raises(ImageUnavailable, match=r"can't be pulled: its holders are down$"):
        await runtime.ensure_image(source, f"{WEB}@{digest}")


@pytest.mark.engine
async def test_t8_2_cached_image_needs_a_signature_that_this_host_has_verified(
    runtime: PodmanRuntime, source: MemoryImages
) -> None:
    name = f"{WEB}:1@{source.add()}"
    await runtime.ensure_image(source, name)
    with pytest.raises(ImageUnavailable, match="no signature matches"):
        await runtime.ensure_signed_image(source, name, "key")

    source.signer = "key"
    await runtime.ensure_signed_image(source, name, "key")
    source.signer = ""

    await runtime.ensure_signed_image(source, name, "key")
    with pytest.raises(ImageUnavailable, match="no signature matches"):
        await runtime.ensure_signed_image(source, name, "other key")


@pytest.mark.engine
@pytest.mark.full
async def test_host_that_rejects_by_default_is_told_which_scope_to_accept(
    source: MemoryImages, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy, name = tmp_path / ".config/containers/policy.json", f"{WEB}@{source.add()}"
    policy.parent.mkdir(parents=True)
    policy.write_text(json.dumps({"default": [{"type": "insecureAcceptAnything"}]}))
    monkeypatch.setenv("HOME", str(tmp_path))
    with podman_service.podman_service(tmp_path_factory.mktemp("strict")) as service:
        policy.write_text(json.dumps({"default": [{"type": "reject"}]}))
        runtime = PodmanRuntime(service.url, "test", NodeId("00000000000000aa"), tmp_path)
        try:
            with pytest.raises(ImageUnavailable, match=r"must accept the docker scope '\*\.0\.0\.1'"):
                await runtime.ensure_image(source, name)
            scopes = {"*.0.0.1": [{"type": "insecureAcceptAnything"}]}
            policy.write_text(json.dumps({"default": [{"type": "reject"}], "transports": {"docker": scopes}}))
            await runtime.ensure_image(source, name)
        finally:
            await runtime.close()


@pytest.mark.engine
async def test_pushed_image_in_the_cache_is_not_reachable_by_another_name(
    engine: PodmanService, runtime: PodmanRuntime, source: MemoryImages
) -> None:
    digest = source.add()
    await runtime.ensure_image(source, f"{WEB}@{digest}")
    found = image_id(engine, f"{WEB}@{digest}")
    with engine.client() as client:
        digest = client.api.get(f"/images/{found}/json").json()["Digest"]  # of the converted manifest
    leftover = "127.0.0.1:1234/swarmlet-pull"
    with engine.client() as client:  # as after a crash during the pull
        client.api.post(f"/images/{found}/tag", params={"repo": leftover, "tag": "latest"}).raise_for_status()
    by_digest = (f"{name}@{digest}" for name in ("web", "localhost/x", "swarmlet.internal/thief/web", leftover))

    for name in (found, found[:12], found[:5], f"sha256:{found}", f"containers-storage:{found}", leftover, *by_digest):
        with pytest.raises(ImageUnavailable, match="not on this node"):
            await runtime.ensure_image(source, name, PullPolicy.NEVER)
        with pytest.raises((ImageUnavailable, ContainerFailed), match=r"not on this node|not known"):
            await runtime.create(a_container_of(name))


@pytest.mark.engine
async def test_only_old_unused_images_that_swarmlet_pulled_are_removed(
    engine: PodmanService, runtime: PodmanRuntime, source: MemoryImages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    needed, used, tagged, unused = names = [f"{WEB}:1@{source.add()}" for _ in range(4)]
    for name in names:
        await runtime.ensure_image(source, name)
    source.add()
    await runtime.ensure_image(source, by_tag := "scanner.example/syft:1")
    await runtime.create(a_container_of(used))
    with engine.client() as client:
        params = {"repo": "localhost/operator", "tag": "1"}
        client.api.post(f"/images/{image_id(engine, tagged)}/tag", params=params).raise_for_status()
    monkeypatch.setattr(pulled_images, "DISK_USED_MAX", 0.0)
    cleanup = ImageCleanup(stored=frozenset(digest_tag_name(WEB, name.partition("@")[2]) for name in names))
    await runtime.remove_unused_images(list, cleanup)
    assert await has(runtime, unused), "it is new"

    monkeypatch.setattr(pulled_images, "UNUSED_S_MIN", 0.0)
    restarted = PodmanRuntime(engine.url, "test", NodeId("00000000000000aa"), tmp_path)
    await restarted.remove_unused_images(lambda: [needed.replace(":1@", ":2@")], cleanup)
    await restarted.close()

    kept = [name for name in (*names, by_tag, "localhost/operator:1") if await has(runtime, name)]
    assert kept == [needed, used, "localhost/operator:1"]


@pytest.mark.engine
@pytest.mark.full
async def test_image_goes_with_its_copy_in_the_registry_unless_it_is_a_base(
    engine: PodmanService, runtime: PodmanRuntime, source: MemoryImages, tmp_path: Path
) -> None:
    digests = [source.add() for _ in range(3)]
    stored, deleted, base = names = [f"{WEB}@{digest}" for digest in digests]
    names.append(upstream := f"registry.example/web@{source.add()}")
    for name in names:
        await runtime.ensure_image(source, name)
    (tmp_path / "Dockerfile").write_text(f"FROM {image_id(engine, base)}\nENV A=1\n")
    await asyncio.to_thread(run, "podman", "--remote", "--url", engine.url, "build", str(tmp_path))
    stored_names = frozenset({digest_tag_name(WEB, digests[0])})

    assert await runtime.remove_unused_images(list, ImageCleanup(stored_names, is_dry_run=True)) == 1
    assert await has(runtime, deleted)
    await runtime.remove_unused_images(list, ImageCleanup(stored_names))

    assert [name for name in names if await has(runtime, name)] == [stored, base, upstream]
    assert await runtime.remove_unused_images(list, ImageCleanup(stored_names, unused_s_max=0)) == 2


@pytest.mark.engine
async def test_a_tag_cannot_take_the_name_of_a_digest(runtime: PodmanRuntime, source: MemoryImages) -> None:
    name = digest_tag_name("registry.example/web", source.add())

    with pytest.raises(ImageUnavailable, match="reserved"):
        await runtime.ensure_image(source, name)


@pytest.mark.engine
async def test_a_pull_ends_only_if_it_makes_no_progress(
    runtime: PodmanRuntime, source: MemoryImages, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def trickle(digest: str) -> AsyncGenerator[bytes, None]:
        for start in range(0, len(source.files[digest]), 1024):
            yield source.files[digest][start : start + 1024]
            await asyncio.sleep(pause_s)

    monkeypatch.setattr(source, "_read", trickle)
    monkeypatch.setattr(pulls, "STALL_TIMEOUT_S", 4.0)
    pause_s = 0.5
    await runtime.ensure_image(source, f"{WEB}@{source.add()}")

    pause_s = 600.0
    monkeypatch.setattr(pulls, "STALL_TIMEOUT_S", 0.5)
    with pytest.raises(ImageUnavailable, match="no progress"):
        await runtime.ensure_image(source, f"{WEB}@{source.add()}")
