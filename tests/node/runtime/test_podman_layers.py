"""Real Podman reuses cached layers by digest. A deployer must not get another stack's layer that way."""

import asyncio
import io
import json
import tarfile
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from lab.ports import a_free_port
from lab.registry import INSECURE
from lab.scanners import pack_layer
from swarmlet.features.images.catalog.manifests import OCI_MANIFEST, compute_digest
from swarmlet.features.images.pulling.source import ImageSource
from swarmlet.features.images.services import ImageServices
from swarmlet.model.ids import NodeId
from swarmlet.model.images import DOCKER_LAYER, DOCKER_MANIFEST
from swarmlet.model.service.container import PullPolicy
from swarmlet.node.registries.errors import UpstreamUnavailable
from swarmlet.node.runtime.interface import ImageNotInRegistry, ImageUnavailable
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from tests.api.api_builders import TOKEN
from tests.features.images.oci_builders import a_manifest, an_index, describe
from tests.features.images.registry.registry_builders import Registry
from tests.features.images.upstream.upstream_builders import Deployer, deployer, settings
from tests.node.runtime import podman_service
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.test_podman_registry import a_container_of

__all__ = ["deployer", "settings"]
pytestmark = pytest.mark.engine
SECRET, PUBLIC = pack_layer({"secret": b"the bank's"}), pack_layer({"public": b""})


def a_config(layer: bytes, author: str) -> bytes:
    rootfs = {"type": "layers", "diff_ids": [compute_digest(layer)]}
    return json.dumps({"architecture": "amd64", "os": "linux", "author": author, "rootfs": rootfs}).encode()


class Node:
    """A node that has pulled an image of the stack `bank`, and an upstream registry that serves any files."""

    def __init__(self, deployer: Deployer, engine: PodmanService, runtime: PodmanRuntime, address: str) -> None:
        self.deployer, self.engine, self.runtime, self.address = deployer, engine, runtime, address
        self.source = ImageSource(deployer.agent.get(ImageServices))
        self.files: dict[str, bytes] = {}
        self.serves_only_podman = False

    async def push(self, name: str, layer: bytes, config: bytes) -> str:
        registry = Registry(self.deployer.api.session, TOKEN)
        for blob in (layer, config):
            await registry.push_blob(name, blob)
        return f"swarmlet.internal/{name}@{await registry.push_manifest(name, a_manifest(layer, config=config))}"

    def publish(self, tag: str, layer: bytes) -> str:
        """Publish an image. The registry has its layer only if that is the public one."""
        manifest = a_manifest(layer, config=(config := a_config(layer, tag)))
        self.files |= {f"manifests/{name}": manifest for name in (tag, compute_digest(manifest))}
        self.files |= {f"blobs/{compute_digest(blob)}": blob for blob in (config, PUBLIC)}
        return f"{self.address}/web:{tag}"

    async def list_files(self, image: str) -> set[str]:
        container = await self.runtime.create(a_container_of(image))
        with self.engine.client() as client:
            archive = io.BytesIO(client.api.get(f"/containers/{container}/export").content)
        with tarfile.open(fileobj=archive) as root:
            return {"public", "secret", "other"} & {*root.getnames()}

    async def respond(self, request: web.BaseRequest) -> web.Response:
        if self.serves_only_podman and "aiohttp" in request.headers["User-Agent"]:
            return web.Response(status=400)
        content = b"" if request.path == "/v2/" else self.files.get(request.path.removeprefix("/v2/web/"))
        return web.Response(status=404) if content is None else web.Response(body=content, content_type=OCI_MANIFEST)


@pytest.fixture
async def node(deployer: Deployer, settings: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    if reason := podman_service.missing():
        pytest.skip(reason)
    port = a_free_port()
    await asyncio.to_thread((settings / "registries.conf").write_text, INSECURE.format(address=f"127.0.0.1:{port}"))
    with podman_service.podman_service(tmp_path_factory.mktemp("layers")) as service:
        runtime = PodmanRuntime(service.url, "test", NodeId("00000000000000aa"), settings)
        node = Node(deployer, service, runtime, f"127.0.0.1:{port}")
        async with RawTestServer(node.respond, port=port):
            await runtime.ensure_image(node.source, await node.push("bank/api", SECRET, a_config(SECRET, "bank")))
            yield node
        await runtime.close()


@pytest.mark.parametrize("serves_only_podman", [False, True])
async def test_t8_8_upstream_manifest_cannot_borrow_a_cached_layer(node: Node, serves_only_podman: bool) -> None:
    name, node.serves_only_podman = node.publish("thief", SECRET), serves_only_podman
    before = await node.runtime.image_cache()

    for policy in (PullPolicy.MISSING, PullPolicy.NEVER):
        with pytest.raises(ImageUnavailable):
            await node.runtime.ensure_image(node.source, name, policy)

    assert await node.runtime.image_cache() == before


async def test_t8_8_configuration_cannot_borrow_a_cached_layer_or_image(node: Node) -> None:
    for author in ("bank", "thief"):
        name = await node.push(f"thief/{author}", PUBLIC, a_config(SECRET, author))
        with suppress(ImageUnavailable):  # a newer Podman compares the layers with the configuration
            await node.runtime.ensure_image(node.source, name)
            assert await node.list_files(name) == {"public"}


async def test_t8_10_a_stack_cannot_block_or_alter_an_image_by_using_its_configuration(node: Node) -> None:
    name, other = node.publish("popular", PUBLIC), pack_layer({"other": b""})
    with suppress(ImageUnavailable):
        await node.runtime.ensure_image(
            node.source, await node.push("thief/squatter", other, a_config(PUBLIC, "popular"))
        )

    await node.runtime.ensure_image(node.source, name)

    assert await node.list_files(name) == {"public"}


async def test_an_oci_image_keeps_its_health_check(node: Node) -> None:
    config = json.loads(a_config(PUBLIC, "shop")) | {"config": {"Healthcheck": {"Test": ["CMD", "/false"]}}}
    name = await node.push("shop/web", PUBLIC, json.dumps(config).encode())

    await node.runtime.ensure_image(node.source, name)

    assert (await node.runtime.describe_image(name)).health_check.probe.argv == ("/false",)


async def test_an_old_image_in_an_incomplete_index_is_pulled(node: Node) -> None:
    """moby/moby#48361. The index also has a null variant, and lacks its part for another node."""
    config = a_config(PUBLIC, "2016")
    parts = {"config": describe(config, "application/octet-stream"), "layers": [describe(PUBLIC, DOCKER_LAYER)]}
    manifest = json.dumps({"schemaVersion": 2, "mediaType": DOCKER_MANIFEST, **parts}).encode()
    index = an_index(manifest, b"absent").replace(b'"os"', b'"variant": null, "os"')
    node.files |= {f"manifests/{compute_digest(manifest)}": manifest, "manifests/old": index}
    node.files |= {f"blobs/{compute_digest(blob)}": blob for blob in (config, PUBLIC)}
    node.deployer.report(architecture="aarch64")

    await node.runtime.ensure_image(node.source, f"{node.address}/web:old")

    assert await node.list_files(f"{node.address}/web:old") == {"public"}


async def test_node_fetches_for_podman_when_no_voter_resolves_the_name(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise UpstreamUnavailable("no voter could resolve it")

    monkeypatch.setattr(node.deployer.agent.get(ImageServices).resolver, "resolve", fail)

    for tag in ("first", "with-a-cached-layer"):
        assert await node.runtime.ensure_image(node.source, node.publish(tag, PUBLIC))
    with pytest.raises(ImageNotInRegistry, match="no voter"):
        await node.runtime.ensure_image(node.source, f"{node.address}/web:none")
