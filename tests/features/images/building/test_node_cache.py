"""The collectors of the build cache, on what a real Podman leaves behind."""

import asyncio
import json
import os
import secrets
import shlex
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from swarmlet._util.child_process import start_child
from swarmlet.compose import BuildSpec
from swarmlet.features.images.building.context import BuildContext
from swarmlet.features.images.building.core import cache
from swarmlet.features.images.building.core.dockerfile import label_stages
from swarmlet.features.images.building.core.references import Platforms
from swarmlet.features.images.building.local import find_local_engine
from swarmlet.features.images.building.node_cache import NodeBuildCache
from swarmlet.node.runtime.podman.engine import PodmanEngine
from tests.node.runtime import podman_service
from tests.node.runtime.podman_service import TEST_IMAGE, PodmanService

pytestmark = [pytest.mark.engine, pytest.mark.full]
NEWEST = "swarmlet.internal/shop/web:linux-amd64"


@pytest.fixture
def service(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[PodmanService]:
    """A Podman service, and a `podman` on the path that shares its storage, as on a server."""
    if reason := podman_service.missing():
        pytest.skip(reason)
    monkeypatch.setattr(cache, "DISK_USED_MAX", 1.0)  # this machine's disk may be under pressure
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))  # where Podman keeps cache mounts
    with podman_service.podman_service(tmp_path_factory.mktemp("cache")) as started:
        command = shlex.join(started.local_podman()).replace(" podman ", f" {shutil.which('podman')} ")
        script = f'[ "$1" = build ] && shift && set -- build --network=none "$@"\nexec {command} "$@"\n'
        (tmp_path / "podman").write_text(f"#!/bin/sh\n{script}")
        (tmp_path / "podman").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        monkeypatch.setenv("CONTAINERS_CONF", str(started.folder / "containers.conf"))
        monkeypatch.setenv("SWARMLET_BUILD_ENGINE", "podman")
        yield started


@pytest.fixture
async def node_cache(service: PodmanService) -> AsyncIterator[NodeBuildCache]:
    engine = PodmanEngine(service.url, workers=1)
    yield NodeBuildCache(engine)
    await engine.close()


def podman(*arguments: str) -> str:
    return subprocess.run(["podman", *arguments], capture_output=True, text=True, check=True).stdout.strip()


def list_image_ids() -> set[str]:
    return set(podman("images", "--all", "--quiet").split())


def build_locally(folder: Path, dockerfile: str) -> str:
    """Build as `swarmlet deploy` does, and return the image's id."""
    folder.mkdir(exist_ok=True)
    (folder / "Dockerfile").write_text(dockerfile)
    (folder / "payload").write_text(secrets.token_hex())
    context = BuildContext(BuildSpec("swarmlet.internal/shop/web"), folder, {}, ())
    engine = find_local_engine()
    assert engine is not None
    with closing(engine):
        platforms = Platforms(engine.platform, engine.platform)
        rendered = context.render_dockerfile(platforms, lambda name, _: name, is_podman=True)
        return engine.build(context, rendered, engine.platform, print)


def build_as_operator(folder: Path, dockerfile: str, *options: str) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "Dockerfile").write_text(dockerfile)
    podman("build", "--layers", "--format=docker", *options, str(folder))


async def test_node_removes_local_builds_and_nothing_of_the_operator(
    node_cache: NodeBuildCache, tmp_path: Path
) -> None:
    mount = "RUN --mount=type=cache,target=/cache,uid=7 touch /cache/{}"
    build_as_operator(tmp_path / "theirs", f"FROM {TEST_IMAGE}\n{mount.format('theirs')}\n")
    build_as_operator(tmp_path / "theirs", f"FROM {TEST_IMAGE}\nONBUILD RUN touch /on\n", "--tag=localhost/base:1")
    ids_before = list_image_ids()
    stages = f"FROM localhost/base:1 AS first\n{mount.format('ours')}\nCOPY payload /\n"
    stages += f"FROM {TEST_IMAGE}\nCOPY --from=first /payload /\n"
    for _ in range(2):
        await asyncio.to_thread(build_locally, tmp_path / "ours", stages)
    podman("untag", "localhost/base:1")  # as after a pull of a newer version
    built_ids = list_image_ids() - ids_before
    assert list((tmp_path / "tmp").glob("*/*/ours"))

    assert await node_cache.collect() == 0
    assert await node_cache.collect(0, is_dry_run=True) == len(built_ids)
    assert list_image_ids() == ids_before | built_ids
    await node_cache.collect(0)

    assert list_image_ids() == ids_before
    assert [path.name for path in (tmp_path / "tmp").glob("buildah-cache*/*/*") if "lock" not in str(path)] == [
        "theirs"
    ]


async def test_build_that_the_operator_has_tagged_or_built_on_stays(node_cache: NodeBuildCache, tmp_path: Path) -> None:
    dockerfile = f"FROM {TEST_IMAGE}\nCOPY payload /\n"
    podman("tag", await asyncio.to_thread(build_locally, tmp_path / "ours", dockerfile), "localhost/kept:1")
    await asyncio.to_thread(build_locally, tmp_path / "ours", dockerfile)
    for version in "12":  # the second takes the tag from the first
        build_as_operator(tmp_path / "theirs", f"FROM {NEWEST}\nENV VERSION={version}\n", "--tag=localhost/derived:1")
    ids_before = list_image_ids()

    assert await node_cache.collect(0) == 0
    assert list_image_ids() == ids_before


@pytest.mark.usefixtures("service")
def test_local_build_removes_earlier_ones_without_an_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "DISK_SHARE_MAX", 0.0)
    dockerfile = f"FROM {TEST_IMAGE}\nCOPY payload /\n"
    build_locally(tmp_path / "ours", dockerfile)
    image_count = len(list_image_ids())

    newest_id = build_locally(tmp_path / "ours", dockerfile)

    assert len(list_image_ids()) == image_count and newest_id[:12] in list_image_ids()


async def test_container_of_a_killed_build_is_removed_once_it_is_abandoned(
    node_cache: NodeBuildCache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_container_images() -> list[str]:
        return [container["Image"] for container in json.loads(podman("ps", "--all", "--external", "--format=json"))]

    ids_before = list_image_ids()
    (tmp_path / "ours").mkdir()
    (tmp_path / "ours/Dockerfile").write_text(label_stages(f"FROM {TEST_IMAGE}\nRUN echo running; sleep 60\n", "shop"))
    command = ("podman", "build", "--layers", str(tmp_path / "ours"))
    async with start_child(command, stdout=subprocess.PIPE) as build:  # kills it at the end
        await build.stdout.readuntil(b"\nrunning\n")
        assert await node_cache.collect(0) == 0
    assert len(list_container_images()) == 2

    monkeypatch.setattr(cache, "HOLD_S", 0.0)
    await node_cache.collect(0)

    assert list_container_images() == [TEST_IMAGE] and list_image_ids() == ids_before
