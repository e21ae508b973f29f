"""Tests for mounting managed volumes with real Podman, and for the volumes that Podman manages itself."""

import asyncio
import os
import stat
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmlet.model.service.container import ContainerOptions, SecurityOptions
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.node.runtime.interface import ContainerFailed, ContainerSpec, ContainerState, VolumeUnavailable
from swarmlet.node.runtime.podman.volumes import SETUP_LABEL
from tests.node.runtime.conftest import NODE
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.runtime_builders import (
    RuntimeHarness,
    a_spec,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    texts,
)

OWN_USERS = ContainerOptions(security=SecurityOptions(private_userns=True))
NOBODY = 65534


@pytest.fixture(scope="module")
def image(podman_engine: PodmanService) -> str:
    """An image with files at its VOLUME /data, and an empty /empty. User 70 owns both."""
    files = "mkdir -m 750 /data /empty && echo image > /data/note && chown -R 70:71 /data /empty"
    return podman_engine.build("with-volume", f"RUN {files}", "VOLUME /data")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """An empty volume directory, inside one that only root may enter, as in the volume store."""
    (tmp_path / "tree").mkdir(mode=0o700)
    (tmp_path / "tree/data").mkdir(mode=0o755)
    return tmp_path / "tree/data"


def with_volume(
    world: RuntimeHarness,
    script: str,
    directory: Path,
    target: str = "/data",
    is_read_only: bool = False,
    **template: Any,
) -> ContainerSpec:
    mount = Mount(kind=MountKind.VOLUME, source="shop_data", target=target, read_only=is_read_only)
    return replace(a_spec(world, script, mounts=(mount,), **template), volume_dirs={target: str(directory)})


async def run(world: RuntimeHarness, spec: ContainerSpec) -> list[str]:
    """Run a container to its end and return its output lines."""
    container_id = await create_and_start(world, spec)

    async def has_ended() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    await eventually(has_ended)
    return texts(await all_lines(world.runtime, container_id))


async def remove_containers(world: RuntimeHarness) -> None:
    for container in await world.runtime.list():
        await world.runtime.remove(container.id)


def ownership(path: Path) -> tuple[int, int, int]:
    found = path.stat()
    return found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)


def engine_objects(engine: PodmanService) -> set[str]:
    """Return the names of the engine's volumes and the ids of its containers."""
    with engine.client() as client:
        containers = client.api.get("/containers/json", params={"all": True}).json()
        return {volume.attrs["Name"] for volume in client.volumes.list()} | {row["Id"] for row in containers}


async def test_empty_volume_gets_the_images_files_and_outlives_every_engine_object(
    podman: RuntimeHarness, podman_engine: PodmanService, image: str, directory: Path
) -> None:
    before = await asyncio.to_thread(engine_objects, podman_engine)
    assert (await podman.runtime.describe_image(image)).volumes == ("/data",)

    script = "cat /data/note; echo task > /data/note; grep ' /data ' /proc/mounts | grep -c nosuid,nodev"
    assert await run(podman, with_volume(podman, script, directory, image=image, user="70")) == ["image", "1"]
    await remove_containers(podman)

    assert await asyncio.to_thread(engine_objects, podman_engine) == before
    assert ownership(directory) == (70, 71, 0o750)
    assert ownership(directory / "note")[:2] == (70, 71)
    assert (directory / "note").read_text() == "task\n"


async def test_volume_with_data_is_neither_chowned_nor_filled(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    (directory / "rows").write_text("moved here")
    os.chown(directory, 999, 998)

    assert await run(podman, with_volume(podman, "ls /data", directory, image=image, user="70")) == ["rows"]
    assert ownership(directory) == (999, 998, 0o755)


async def test_empty_volume_gets_the_owner_of_an_empty_image_directory(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    await run(podman, with_volume(podman, "true", directory, "/empty", image=image))

    assert ownership(directory) == (70, 71, 0o750)


async def test_shared_empty_volume_stays_with_its_first_user_until_an_image_has_files_for_it(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    await run(podman, with_volume(podman, "true", directory, "/absent", user="nobody"))
    await run(podman, with_volume(podman, "true", directory, "/elsewhere"))
    assert ownership(directory)[0] == NOBODY

    reader = with_volume(podman, "cat /data/note; touch /data/x", directory, is_read_only=True, image=image)

    assert await run(podman, reader) == ["image", "touch: /data/x: Read-only file system"]


async def test_owner_and_mode_that_a_program_gave_an_empty_volume_are_kept(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    await run(podman, with_volume(podman, "chown 1000:1000 /absent; chmod 770 /absent", directory, "/absent"))

    await run(podman, with_volume(podman, "true", directory, "/empty", image=image))

    assert ownership(directory) == (1000, 1000, 0o770)


async def test_reader_does_not_take_an_empty_volume_from_its_writer(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    await run(podman, with_volume(podman, "true", directory, "/absent", user="nobody"))
    await run(podman, with_volume(podman, "true", directory, "/empty", is_read_only=True, image=image))
    assert ownership(directory)[0] == NOBODY

    await run(podman, with_volume(podman, "true", directory, "/data", image=image))
    assert ownership(directory) == (70, 71, 0o750)


async def test_volume_of_a_relative_directory_gets_nothing_from_the_image(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    mount = Mount(kind=MountKind.VOLUME, source="shop_data", target="/data", seed="shop:path~data")
    spec = replace(a_spec(podman, "ls -A /data", mounts=(mount,), image=image), volume_dirs={"/data": str(directory)})

    assert (await run(podman, spec), ownership(directory)) == ([], (0, 0, 0o755))


async def test_image_volume_inside_a_named_volume_has_its_own_directory(
    podman: RuntimeHarness, directory: Path, tmp_path: Path
) -> None:
    (inner := tmp_path / "inner").mkdir()
    mounts = tuple(Mount(kind=MountKind.VOLUME, target=target) for target in ("/lib/db/data", "/lib/db"))
    spec = a_spec(podman, "touch /lib/db/data/rows", mounts=mounts, pod="db")
    directories = {"/lib/db/data": str(inner), "/lib/db": str(directory)}

    assert await run(podman, replace(spec, volume_dirs=directories, pod="swarmlet-pod-db")) == []
    assert (inner / "rows").exists() and not (directory / "data/rows").exists()


async def test_task_in_a_user_namespace_can_write_the_files_of_its_predecessor(
    podman: RuntimeHarness, image: str, directory: Path
) -> None:
    script = "echo x >> /data/note; cat /data/note"
    first, second = (with_volume(podman, script, directory, image=image, options=OWN_USERS) for _ in range(2))

    assert await run(podman, first) == ["image", "x"]
    assert await run(podman, second) == ["image", "x", "x"]


async def test_seeded_files_go_to_the_containers_user(podman: RuntimeHarness, directory: Path) -> None:
    (directory / "sub").mkdir(mode=0o700)
    (directory / "sub/seed").write_text("seed\n")

    await podman.runtime.chown_to_user(str(directory), TaskTemplate(image=podman.image, user="nobody"))

    script = "echo more >> /data/sub/seed; touch /data/new; cat /data/sub/seed"
    assert await run(podman, with_volume(podman, script, directory, user="nobody")) == ["seed", "more"]


async def test_container_of_an_interrupted_setup_is_removed(
    podman: RuntimeHarness, podman_engine: PodmanService, directory: Path
) -> None:
    with podman_engine.client() as client:
        leftover = client.containers.create(podman.image, labels={SETUP_LABEL: f"test/{NODE}"})

    await podman.runtime.create(with_volume(podman, "true", directory))

    assert leftover.id not in await asyncio.to_thread(engine_objects, podman_engine)


async def test_disposable_volumes_do_not_leak(
    podman: RuntimeHarness, podman_engine: PodmanService, image: str, directory: Path
) -> None:
    before = await asyncio.to_thread(engine_objects, podman_engine)
    device = {"type": "none", "o": "bind", "device": str(directory)}
    mounts = (
        Mount(kind=MountKind.VOLUME, target="/anonymous"),
        Mount(kind=MountKind.VOLUME, source="demo_cache", target="/cache"),
        Mount(kind=MountKind.VOLUME, source="demo_cache_kept", target="/kept"),
        Mount(kind=MountKind.VOLUME, source="demo_device", target="/device", driver_options=device),
    )
    await run(podman, a_spec(podman, "touch /device/rows", image=image, mounts=mounts[::-1]))
    await remove_containers(podman)

    await podman.runtime.remove_disposable_volumes({"demo_cache_kept"})

    assert await asyncio.to_thread(engine_objects, podman_engine) - before == {"demo_cache_kept", "demo_device"}
    assert (directory / "rows").exists()


async def test_engine_volume_with_other_options_is_refused(podman: RuntimeHarness) -> None:
    def spec(device: str) -> ContainerSpec:
        options = {"type": "none", "o": "bind,nocopy", "device": device}
        mount = Mount(kind=MountKind.VOLUME, source="demo_changed", target="/data", driver_options=options)
        return a_spec(podman, mounts=(mount,))

    await podman.runtime.create(spec("/srv"))
    await podman.runtime.create(spec("/srv"))

    with pytest.raises(VolumeUnavailable, match=r"has other 'driver_opts'.*podman volume rm demo_changed"):
        await podman.runtime.create(spec("/opt"))


async def test_engine_volume_in_memory_has_its_size(podman: RuntimeHarness) -> None:
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=5m"}
    mount = Mount(kind=MountKind.VOLUME, source="demo_sized", target="/data", driver_options=options)

    (_, usage) = await run(podman, a_spec(podman, "df -Pk /data", mounts=(mount,)))

    assert usage.split()[1] == "5120"


async def test_missing_read_only_host_path_is_not_created(podman: RuntimeHarness, tmp_path: Path) -> None:
    mount = Mount(kind=MountKind.BIND, source=str(tmp_path / "html"), target="/html", read_only=True)

    with pytest.raises(ContainerFailed, match="does not exist on this node"):
        await podman.runtime.create(a_spec(podman, mounts=(mount,)))
    assert not (tmp_path / "html").exists()


@pytest.mark.parametrize("no_copy", [True, False])
async def test_an_engine_volume_gets_the_files_of_the_image_unless_it_says_nocopy(
    podman: RuntimeHarness, no_copy: bool
) -> None:
    options = {"type": "tmpfs", "device": "tmpfs"}
    name = f"demo_copy-{no_copy}"
    mount = Mount(kind=MountKind.VOLUME, source=name, target="/etc", driver_options=options, no_copy=no_copy)

    assert (
        await run(podman, a_spec(podman, "test -e /etc/passwd || echo empty", mounts=(mount,))) == ["empty"] * no_copy
    )
