"""Tests for pulling from a registry, including pinning by digest so that all nodes get the same image."""

import hashlib
import io
import json
import secrets
import shutil
import tarfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

import lab.registry
from lab.signing import Repository
from swarmlet.features.images.pulling.source import ImageSource
from swarmlet.features.images.services import ImageServices
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import digest_tag_name, pin_image_digest
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.registries.short_names import expand_short_name
from swarmlet.node.runtime.interface import ContainerFailed, ContainerSpec, ImageNotInRegistry, ImageUnavailable
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from tests.features.images.upstream.upstream_builders import a_deployer
from tests.node.runtime import podman_service
from tests.node.runtime.no_images import NO_IMAGES
from tests.node.runtime.podman_service import PodmanService


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    if shutil.which("docker-registry") is None:
        pytest.skip("needs a registry: apt-get install docker-registry")
    with lab.registry.registry(tmp_path_factory.mktemp("registry")) as address_and_settings:
        yield address_and_settings


@pytest.fixture
def registry(started: tuple[str, Path]) -> str:
    """The registry's address."""
    return started[0]


@pytest.fixture(scope="module")
def engine(started: tuple[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[PodmanService]:
    if reason := podman_service.missing():
        pytest.skip(reason)
    address, settings = started
    with pytest.MonkeyPatch.context() as patch:
        settings.write_text(f'{settings.read_text()}[aliases]\nledger = "{address}/bank/ledger"\n')
        patch.setenv("CONTAINERS_REGISTRIES_CONF", str(settings))
        with podman_service.podman_service(tmp_path_factory.mktemp("puller")) as service:
            yield service


@pytest.fixture
async def runtime(engine: PodmanService, tmp_path: Path) -> AsyncIterator[PodmanRuntime]:
    runtime = PodmanRuntime(engine.url, "test", NodeId("00000000000000aa"), tmp_path)
    yield runtime
    await runtime.close()


@pytest.fixture
async def source(tmp_path: Path) -> AsyncIterator[ImageSource]:
    async with a_deployer(tmp_path) as deployer:
        yield ImageSource(deployer.agent.get(ImageServices))


def publish(engine: PodmanService, name: str, content: str) -> None:
    """Push an image with this name to the registry and remove the local copy."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        file = tarfile.TarInfo("content")
        file.size = len(content)
        tar.addfile(file, io.BytesIO(content.encode()))
    with engine.client() as client:
        created = client.api.post("/images/import", params={"reference": name}, data=layer.getvalue(), timeout=60)
        created.raise_for_status()
        client.api.post(f"/images/{name}/push", params={"destination": name}, timeout=60).raise_for_status()
        client.api.delete(f"/images/{name}", params={"force": True}).raise_for_status()


def image_id(engine: PodmanService, name: str) -> str:
    if (parsed := ImageReference.parse(name)) and parsed.digest:
        name = digest_tag_name(parsed.repository, parsed.digest)
    with engine.client() as client:
        found: str = client.api.get(f"/images/{name}/json").json()["Id"]
        return found


@pytest.mark.engine
async def test_digest_pulls_the_original_image_after_the_tag_has_moved(
    engine: PodmanService, runtime: PodmanRuntime, source: ImageSource, registry: str
) -> None:
    name = f"{registry}/app:1"
    publish(engine, name, "old")
    digest = await runtime.ensure_image(source, name)
    old = image_id(engine, name)
    assert digest.startswith("sha256:")
    assert await runtime.ensure_image(source, name) == "", "it was here"
    with engine.client() as client:
        client.api.delete(f"/images/{name}", params={"force": True}).raise_for_status()
    publish(engine, name, "new")

    await runtime.ensure_image(source, pin_image_digest(name, digest))
    await runtime.ensure_image(source, name, PullPolicy.ALWAYS)

    assert image_id(engine, pin_image_digest(name, digest)) == old != image_id(engine, name)


@pytest.mark.engine
async def test_missing_image_and_unreachable_registry_raise_different_errors(
    engine: PodmanService, runtime: PodmanRuntime, source: ImageSource, registry: str
) -> None:
    publish(engine, f"{registry}/kept:1", "kept")
    for unknown in (pin_image_digest(f"{registry}/kept:1", "sha256:" + "0" * 64), f"{registry}/never:1"):
        with pytest.raises(ImageNotInRegistry):
            await runtime.ensure_image(source, unknown)

    with pytest.raises(ImageUnavailable) as refused:
        await runtime.ensure_image(source, "127.0.0.1:1/kept:1")
    assert not isinstance(refused.value, ImageNotInRegistry)


@pytest.mark.engine
async def test_t8_9_podman_never_contacts_a_registry(runtime: PodmanRuntime, registry: str) -> None:
    for name in (Repository(registry).pinned, "ledger:1"):
        with pytest.raises(ImageUnavailable, match=r"no voter could resolve it$"):
            await runtime.ensure_image(NO_IMAGES, name)
    with pytest.raises(ImageUnavailable, match="has no registry"):
        await runtime.ensure_image(NO_IMAGES, "localhost/absent:1")


def a_container_of(image: str) -> ContainerSpec:
    task = secrets.token_hex(6)
    return ContainerSpec(task, "bank.db", f"swarmlet-{task}", TaskTemplate(image=image, command=("/none",)))


@pytest.mark.engine
async def test_t8_7_short_name_does_not_resolve_to_the_image_of_another_stack(
    engine: PodmanService, runtime: PodmanRuntime, source: ImageSource, registry: str
) -> None:
    real, planted = f"{registry}/bank/ledger:1", f"{registry}/thief/ledger:1"
    for name in (real, planted):
        publish(engine, name, name)
    await runtime.ensure_image(source, planted)

    with pytest.raises(ImageUnavailable, match="not on this node"):
        await runtime.ensure_image(source, "ledger:1", PullPolicy.NEVER)
    with pytest.raises(ContainerFailed):
        await runtime.create(a_container_of("ledger:1"))
    await runtime.ensure_image(source, "ledger:1")
    created = await runtime.create(a_container_of("ledger:1"))

    assert [container.image for container in await runtime.list() if container.id == created] == [real]


def test_short_name_expands_using_the_search_registries_of_the_host() -> None:
    settings = [{"unqualified-search-registries": ["old.example"]}, {"unqualified-search-registries": ["a.example"]}]

    assert expand_short_name("db:1", settings) == ["localhost/db:1", "a.example/db:1", "docker.io/library/db:1"]
    assert expand_short_name("shop/db", []) == ["localhost/shop/db", "docker.io/shop/db"]


@pytest.mark.parametrize("name", ["run.oci.seccomp.plugins", "org.systemd.property.DeviceAllow"])
@pytest.mark.engine
async def test_t7_11_image_annotations_cannot_configure_the_oci_runtime(
    engine: PodmanService, runtime: PodmanRuntime, source: ImageSource, registry: str, name: str
) -> None:
    repository = Repository(registry)
    repository.push("2", annotations={name: "planted"})
    repository.push("3", annotations={name: "planted"})
    await runtime.ensure_image(source, f"{repository.name}:2")
    with engine.client() as client:
        assert name not in client.api.get(f"/images/{repository.name}:2/json").text
        client.api.post("/images/pull", params={"reference": f"{repository.name}:3"}).raise_for_status()  # by hand
    created = await runtime.create(a_container_of(f"{repository.name}:3"))
    with engine.client() as client:
        is_copied = name in client.api.get(f"/containers/{created}/json").text

    with pytest.raises(ContainerFailed) as refused:  # the start fails either way, since the image has no program
        await runtime.start(created)

    assert (f"annotation {name!r}" in str(refused.value)) is is_copied


@pytest.mark.engine
async def test_the_variables_of_podman_are_read_from_its_process(runtime: PodmanRuntime, engine: PodmanService) -> None:
    assert runtime.puller.read_engine_environment()["CONTAINERS_CONF"] == str(engine.folder / "containers.conf")


@pytest.mark.engine
@pytest.mark.parametrize(
    ("config", "problem"),
    [
        ({"Env": ["HOME"]}, "variable 'HOME' has no value"),
        ({"Volumes": {"/dev/": {}}}, "a volume at '/dev/'"),
        ({"Volumes": {"/etc": {}}}, "a volume at '/etc'"),
    ],
)
async def test_t9_16_an_image_reads_no_variable_of_the_engine_and_replaces_no_device(
    engine: PodmanService, runtime: PodmanRuntime, config: dict[str, object], problem: str
) -> None:
    name, layer, archive = f"localhost/odd:{secrets.token_hex(4)}", bytes(10_240), io.BytesIO()
    layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    files = {
        "layer.tar": layer,
        "config.json": json.dumps(
            {"architecture": "amd64", "os": "linux", "config": config, "rootfs": layers}
        ).encode(),
        "manifest.json": json.dumps([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]).encode(),
    }
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    with engine.client() as client:
        client.api.post("/images/load", data=archive.getvalue(), timeout=60).raise_for_status()

    with pytest.raises(ContainerFailed, match=problem):
        await runtime.start(await runtime.create(a_container_of(name)))
