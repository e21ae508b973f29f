"""Real Podman on a disk that loses its unsynced writes: what stays intact, what is repaired, and what is left alone."""

import asyncio
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lab.loop_disk import LoopDisk, why_no_loop_disks
from lab.scanners import pack_layer
from lab.workspace import Workspace
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.image_cache import BUILD_CACHE_LABEL
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.node.runtime import lease_files
from swarmlet.node.runtime.interface import (
    ContainerFailed,
    ContainerId,
    ContainerRuntimeError,
    ContainerSpec,
    EngineDamaged,
    ImageCleanup,
    RuntimeUnavailable,
)
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from swarmlet.node.runtime.podman.storage import EngineStorage
from tests.network.network_builders import until
from tests.node.node_builders import NODE, a_reconciler, a_task
from tests.node.runtime import podman_service
from tests.node.runtime.podman_service import TEST_IMAGE, PodmanService
from tests.node.runtime.runtime_builders import DEADLINE_S, all_lines, eventually, texts
from tests.node.runtime.test_podman_pulls import WEB, MemoryImages

pytestmark = [pytest.mark.engine, pytest.mark.full]

DISK_MIB = 256
CRASHES_MAX = 30
"""Podman 5.4 panics in about every second pull that fails to unpack a layer (the race of cri-o/cri-o#10179)."""


class PowerFailure(BaseException):
    """Ends a call without letting it handle the failure."""


class Host:
    """Podman and the state of one runtime on a disk of their own, and a registry elsewhere."""

    def __init__(self, workspace: Workspace, monkeypatch: pytest.MonkeyPatch) -> None:
        self.source = MemoryImages()
        self.disk = LoopDisk(workspace, workspace.path / "disk", DISK_MIB)
        self.other_disk = LoopDisk(workspace, workspace.path / "other", DISK_MIB)
        self.service = PodmanService(self.disk.path / "podman")
        self.storage = self.service.folder / "root"
        self._monkeypatch = monkeypatch
        self._boot_id = workspace.path / "boot_id"
        monkeypatch.setattr(lease_files, "BOOT_ID", self._boot_id)
        self.service.start()
        self.service.load_test_image()
        self._start_runtime()

    def _start_runtime(self) -> None:
        self._boot_id.write_text(secrets.token_hex(8))
        self.runtime = PodmanRuntime(self.service.url, "test", NODE, self.disk.path / "state")

    def cut_power(self) -> None:
        # Another program's fsync commits the journal, and with it the names of all new files but not their content.
        marker = self.disk.path / "marker"
        marker.write_text(secrets.token_hex())
        subprocess.run(["sync", marker], check=True)
        self.disk.cut_power()

    async def reboot(self) -> None:
        def remount() -> None:
            self.disk.unmount()
            self.disk.remount()

        await self.runtime.close()
        self.service.lose_power(while_off=remount)
        self._start_runtime()

    async def lose_power(self) -> None:
        self.cut_power()
        await self.reboot()

    @asynccontextmanager
    async def losing_power_at_sync(self) -> AsyncIterator[None]:
        async def cut(_storage: EngineStorage) -> None:
            self.cut_power()
            raise PowerFailure

        with self._monkeypatch.context() as patch, pytest.raises(PowerFailure):
            patch.setattr(EngineStorage, "sync", cut)
            yield
        await self.reboot()

    def publish(self, *layers: bytes) -> str:
        return f"{WEB}@{self.source.add_layers(podman_service.pack_test_image(), *layers)}"

    async def pull(self, image: str) -> None:
        """Pull an image. If Podman crashes, start it again as systemd would, and retry as a task would."""
        for _ in range(CRASHES_MAX):
            try:
                await self.runtime.ensure_image(self.source, image)
                return
            except RuntimeUnavailable:
                if not self.service.has_ended():
                    raise
                self.service.start()
        pytest.fail(f"Podman crashed in each of {CRASHES_MAX} pulls")

    async def start(self, spec: ContainerSpec) -> ContainerId:
        await self.pull(spec.template.image)
        container = await self.runtime.create(spec)
        await self.runtime.start(container)
        return container

    async def read_output(self, container: ContainerId, line_count: int = 1) -> list[str]:
        async def has_exited() -> bool:
            is_running = self.get(f"/containers/{container}/json")["State"]["Running"]
            return not is_running and len(await all_lines(self.runtime, container)) >= line_count

        await eventually(has_exited)
        return texts(await all_lines(self.runtime, container))

    async def read_file(self, image: str, name: str, repairs_max: int = 0) -> str:
        """Read a file in a new container, retrying as a task would."""
        for _ in range(repairs_max):
            with suppress(EngineDamaged):
                return await self.read_file(image, name)
        container = await self.start(a_spec(image, f"echo $(cat /{name})"))
        [content] = await self.read_output(container)
        await self.runtime.remove(container)
        return content

    def empty_files(self, pattern: str) -> None:
        files = list((self.storage / "overlay").glob(pattern))
        assert files
        for file in files:
            file.write_bytes(b"")

    def layer_of(self, name: str) -> str:
        [file] = (self.storage / "overlay").glob(f"*/diff/{name}")
        return file.parents[1].name

    def get(self, path: str) -> Any:
        with self.service.client() as client:
            return client.api.get(path, params={"all": True}).json()

    def podman(self, *arguments: str) -> str:
        command = [*self.service.local_podman(), *arguments]
        environment = os.environ | {"CONTAINERS_CONF": str(self.service.folder / "containers.conf")}
        finished = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert finished.returncode == 0, finished.stderr
        return finished.stdout.strip()

    def run(self, *command: str) -> None:
        """Run a command in Podman's private mount namespace."""
        assert self.service.holder is not None
        subprocess.run(["nsenter", f"--target={self.service.holder.pid}", "--mount", *command], check=True)

    def list_names(self) -> list[str]:
        return [name for image in self.get("/images/json") for name in image.get("Names") or ()]


@pytest.fixture
async def host(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    if reason := podman_service.missing() or why_no_loop_disks():
        pytest.skip(reason)
    workspace = Workspace.create()
    try:
        host = Host(workspace, monkeypatch)
        try:
            await host.runtime.maintain_storage()
            yield host
        finally:
            await host.runtime.close()
            host.service.close()
    finally:
        workspace.close()


def a_layer(name: str) -> bytes:
    return pack_layer({name: name.encode()})


def a_spec(image: str, script: str, **template: Any) -> ContainerSpec:
    task = TaskId(secrets.token_hex(6))
    fields = {"image": image, "command": ("/bin/sh", "-c", script), "options": {"network": "none"}, **template}
    return ContainerSpec(task, ServiceId("shop.web"), f"swarmlet-{task}", TaskTemplate(**fields))


@pytest.mark.cluster
async def test_pulled_image_and_started_container_survive_a_power_cut(host: Host) -> None:
    image = host.publish(a_layer("app"))
    await host.pull(image)
    await host.lose_power()
    container = await host.start(a_spec(image, "echo $(cat /app); exec sleep 600"))

    await host.lose_power()
    await host.runtime.start(container)

    assert (await host.runtime.execute(container, ("cat", "/app"), 30)).output == "app"
    assert host.source.pull_count == 1


async def test_files_that_an_image_gives_to_a_new_volume_survive_a_power_cut(host: Host) -> None:
    directory = host.other_disk.path / "volume"
    directory.mkdir()
    host.other_disk.sync()
    spec = a_spec(TEST_IMAGE, "true", mounts=(Mount(kind=MountKind.VOLUME, source="pages", target="/www"),))
    await host.runtime.create(replace(spec, volume_dirs={"/www": str(directory)}))

    host.other_disk.cut_power()
    host.other_disk.unmount()
    host.other_disk.remount()

    assert (directory / "index.html").read_text() == "hello\n"


@pytest.mark.cluster
async def test_layers_of_a_pull_that_a_cut_interrupts_reach_no_later_release(host: Host) -> None:
    async with host.losing_power_at_sync():
        await host.pull(host.publish(a_layer("libraries"), a_layer("v1")))
    assert (host.storage / "overlay" / host.layer_of("libraries") / "diff/libraries").read_bytes() == b""

    assert await host.read_file(host.publish(a_layer("libraries"), a_layer("v2")), "libraries") == "libraries"
    assert not [name for name in host.list_names() if name.startswith("127.")]


async def test_layers_without_an_image_are_removed_after_a_cut(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    last_layer = a_layer("v1")
    read = host.source._read

    async def has_stored_lower_layers() -> bool:
        layers = json.loads((host.storage / "overlay-layers/layers.json").read_text())
        return len([layer for layer in layers if "diff-digest" in layer and not layer.get("flags")]) == 3

    async def read_until_cut(digest: str) -> AsyncGenerator[bytes, None]:
        if host.source.files[digest] == last_layer:
            await eventually(has_stored_lower_layers)
            host.cut_power()
        async for chunk in read(digest):
            yield chunk

    with monkeypatch.context() as patch, pytest.raises(ContainerRuntimeError):
        patch.setattr(host.source, "_read", read_until_cut)
        # One attempt only: the failing disk may crash Podman, which cannot start again before the reboot.
        await host.runtime.ensure_image(host.source, host.publish(a_layer("libraries"), a_layer("assets"), last_layer))
    await host.reboot()
    assert (host.storage / "overlay" / host.layer_of("libraries") / "diff/libraries").read_bytes() == b""

    assert await host.read_file(host.publish(a_layer("libraries"), a_layer("v2")), "libraries") == "libraries"


async def test_after_a_cut_unsynced_builds_are_removed_and_a_foreign_image_is_only_reported(host: Host) -> None:
    host.service.build("old", f"LABEL {BUILD_CACHE_LABEL}=shop", "ENV A=1")
    host.podman("tag", "localhost/old", f"{WEB}:old")
    host.podman("untag", f"{WEB}:old", "localhost/old")
    await host.runtime.maintain_storage()
    with host.service.client() as client:
        for name, changes in {f"{WEB}:new": [f"LABEL {BUILD_CACHE_LABEL}=shop"], "localhost/theirs:1": []}.items():
            params = {"reference": name, "changes": changes}
            client.api.post("/images/import", params=params, data=a_layer(name[-1])).raise_for_status()
    await host.lose_power()

    [problem] = await host.runtime.maintain_storage()

    assert "localhost/theirs:1 is damaged" in problem
    host.podman("rmi", problem.split("podman rmi ")[1][:12])
    assert not await host.runtime.maintain_storage()
    assert sorted(host.list_names()) == [TEST_IMAGE, f"{WEB}:old"]


@pytest.mark.parametrize("pod", ["", "swarmlet-pod-shop.front-1"], ids=["alone", "in-a-pod"])
async def test_damaged_container_is_made_again_with_its_data(host: Host, pod: str) -> None:
    directory = host.disk.path / "volume"
    directory.mkdir()
    (directory / "rows").write_text("rows")
    host.disk.sync()
    mount = Mount(kind=MountKind.VOLUME, target="/data")
    spec = a_spec(TEST_IMAGE, "echo $(cat /data/rows)", mounts=(mount,), options={})
    spec = replace(spec, volume_dirs={"/data": str(directory)}, pod=pod)
    container = await host.runtime.create(spec)
    await host.lose_power()
    await host.runtime.maintain_storage()

    with pytest.raises(EngineDamaged, match="damaged"):
        await host.runtime.start(container)

    assert await host.read_output(await host.start(spec)) == ["rows"]


@pytest.mark.parametrize("damaged_file", ["lower", "link", "diff/libraries"])
async def test_damaged_layer_is_replaced_although_other_releases_share_it(host: Host, damaged_file: str) -> None:
    old, new = (host.publish(a_layer("libraries"), a_layer(version)) for version in ("v1", "v2"))
    await host.read_output(await host.start(a_spec(old, "echo done")))
    host.empty_files(f"{host.layer_of('libraries')}/{damaged_file}")
    if damaged_file == "diff/libraries":  # nothing shows this until a program crashes
        container = await host.start(a_spec(new, "echo starting; test -s /libraries"))
        await host.read_output(container)
        await host.runtime.list()
        await host.runtime.start(container)
        await host.read_output(container, 2)
        await host.runtime.list()
        with pytest.raises(EngineDamaged, match="pulled again"):
            await host.runtime.start(container)

    assert await host.read_file(new, "libraries", repairs_max=2) == "libraries"
    assert await host.read_file(old, "libraries", repairs_max=2) == "libraries"
    assert not [name for name in host.list_names() if name.startswith("127.")]


@pytest.mark.parametrize("request_name", ["list_containers", "remove_image", "load_image"])
async def test_repair_that_a_crash_of_podman_interrupts_is_finished_by_the_next_pull(
    host: Host, monkeypatch: pytest.MonkeyPatch, request_name: str
) -> None:
    old, new = (host.publish(a_layer("libraries"), a_layer(version)) for version in ("v1", "v2"))
    await host.pull(old)
    host.empty_files(f"{host.layer_of('libraries')}/link")
    send = getattr(PodmanEngine, request_name)

    async def crash_once(*arguments: Any, **keywords: Any) -> Any:
        monkeypatch.setattr(PodmanEngine, request_name, send)
        host.service.kill()
        return await send(*arguments, **keywords)

    monkeypatch.setattr(PodmanEngine, request_name, crash_once)

    assert await host.read_file(new, "libraries", repairs_max=2) == "libraries"
    assert getattr(PodmanEngine, request_name) is send
    assert await host.read_file(old, "libraries", repairs_max=2) == "libraries"


async def test_half_created_container_keeps_no_image_from_its_repair_or_removal(host: Host) -> None:
    """containers/podman#2553: the power fails after Podman has stored a container, and before it has recorded it."""
    image = host.publish(a_layer("app"))
    await host.pull(image)
    database = host.storage / "libpod/bolt_state.db"
    if not database.exists():
        database = host.storage / "db.sql"
    earlier_content = database.read_bytes()
    await host.runtime.create(replace(a_spec(image, "true"), name="swarmlet-shop.web-0123456789ab"))
    host.podman("create", "--name=swarmlet-working-container", TEST_IMAGE, "sh")
    database.write_bytes(earlier_content)
    host.disk.sync()
    await host.lose_power()
    host.empty_files(f"{host.layer_of('app')}/lower")

    assert await host.read_file(image, "app", repairs_max=2) == "app"
    await host.runtime.remove_unused_images(list, ImageCleanup(frozenset(), unused_s_max=0))

    assert host.list_names() == [TEST_IMAGE]
    assert host.podman("ps", "--all", "--external", "--format={{.Names}}") == "swarmlet-working-container"


async def test_image_whose_layer_was_deleted_is_pulled_again(host: Host) -> None:
    image = host.publish(a_layer("libraries"), a_layer("app"))
    await host.pull(image)

    shutil.rmtree(host.storage / "overlay" / host.layer_of("libraries"))

    assert await host.read_file(image, "libraries", repairs_max=2) == "libraries"


async def test_task_returns_without_a_person_when_its_image_and_container_are_damaged(host: Host) -> None:
    image = host.publish(a_layer("app"))
    task = a_task(image=image)
    task = task.model_copy(update={"template": a_spec(image, "test -s /app && exec sleep 600").template})

    async def run_until_ready() -> None:
        node = a_reconciler(NODE, "alpha", host.runtime, lambda _task, _status: None, source=host.source)
        running = asyncio.create_task(node.run())
        node.set_desired_tasks([task])
        try:
            await until(lambda: any(status.ready for status in node.statuses().values()), DEADLINE_S)
        finally:
            running.cancel()
            await asyncio.wait([running])
        assert not node.problems()

    await run_until_ready()
    await host.lose_power()
    host.empty_files("*/lower")
    host.empty_files("*/diff/app")

    await run_until_ready()


@pytest.mark.parametrize("holder", ["tag", "container"])
async def test_damaged_image_that_someone_else_holds_is_reported_and_kept(host: Host, holder: str) -> None:
    image = host.publish(a_layer("app"))
    await host.pull(image)
    [name] = [name for name in host.list_names() if name.startswith(WEB)]
    host.podman(*(("tag", name, "localhost/theirs") if holder == "tag" else ("create", "--name=theirs", name, "sh")))
    host.empty_files(f"{host.layer_of('app')}/lower")

    with pytest.raises(EngineDamaged, match="podman rmi"):
        await host.read_file(image, "app", repairs_max=2)

    host.podman("image" if holder == "tag" else "container", "exists", "theirs")


async def test_documented_reset_removes_damaged_images_and_the_node_pulls_them_again(host: Host) -> None:
    image = host.publish(a_layer("app"))
    await host.read_output(await host.start(a_spec(image, "echo done")))
    host.empty_files("*/lower")

    host.podman("rm", "--force", host.podman("ps", "--all", "--quiet", "--filter", "label=io.swarmlet.task"))
    host.podman("image", "prune", "--all", "--external", "--force")

    assert not host.list_names()
    assert await host.read_file(image, "app") == "app"


async def test_start_that_the_service_itself_prevents_removes_nothing(host: Host, tmp_path: Path) -> None:
    source = tmp_path / "files"
    source.mkdir()
    mount = Mount(kind=MountKind.BIND, source=str(source), target="/files")
    container = await host.start(a_spec(host.publish(), "echo x >>/runs; wc -l </runs", mounts=(mount,)))
    await host.read_output(container)
    shutil.rmtree(source)

    with pytest.raises(ContainerFailed):
        await host.runtime.start(container)

    source.mkdir()
    await host.runtime.start(container)
    assert await host.read_output(container, 2) == ["1", "2"]
    assert len(host.get("/containers/json")) == 1


async def test_broken_oci_runtime_is_the_fault_of_the_node(host: Host) -> None:
    image = host.publish()
    runc = os.environ.get("SWARMLET_TEST_RUNC") or shutil.which("runc") or "runc"
    broken = host.disk.path / "runc"
    shutil.copy(runc, host.disk.path / "real-runc")
    broken.write_text(f'#!/bin/sh\ncase "$*" in *create*) exit 1;; esac\nexec {host.disk.path}/real-runc "$@"\n')
    broken.chmod(0o755)
    host.run("mount", "--bind", str(broken), runc)

    with pytest.raises(EngineDamaged, match="even an empty container"):
        await host.start(a_spec(image, "true"))

    host.run("umount", runc)
    await host.runtime.check_engine(image)
    assert host.source.pull_count == 1
