"""Nothing that happens to a project's directory removes content from its volume unasked, unless Git has that."""

import os
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from swarmlet.features.images.bundles import BundleReader
from swarmlet.features.volumes.errors import StorageError
from swarmlet.model.bundles import BUNDLE_BYTES_MAX, BundleIndex
from swarmlet.model.database_files import SQLITE_MAGIC
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import StackName
from swarmlet.model.transaction import build_write
from swarmlet.model.volume_claims import path_label
from swarmlet.model.volumes import Volume
from swarmlet.workloads.seeds import ADOPTION_MESSAGE
from tests.api.api_builders import NODE
from tests.features.deployments.plan.test_project_paths import Project, project  # noqa: F401
from tests.features.projects.test_origins import git
from tests.features.volumes.trees import read_tree, write_tree

# ruff: noqa: F811 (the fixture is imported)

VOLUME = f"shop_{path_label('./data').lstrip('.-')}"
LIVE = {".ocdata": b"marker", "app.log": b"line", "photos/1.jpg": b"1", "photos/2.jpg": b"2"}
HELD_STATUS = 3


def clear_out(data: Path) -> None:
    shutil.rmtree(data / "photos")
    (data / "app.log").unlink()


def rotate_log(data: Path) -> None:
    write_tree(data, {"app.log": b"", "app.log.1": b"line"})


def run_under_docker(data: Path) -> None:
    write_tree(data, {"app.log": b"other", "photos/1.jpg": None, "photos/9.jpg": b"9"})


def take_ownership(data: Path) -> None:
    for path in (data, data / "photos", data / "app.log"):
        path.chmod(0o700)


def grow(data: Path) -> None:
    (data / "video").touch()
    os.truncate(data / "video", BUNDLE_BYTES_MAX)


async def fill_volume(project: Project, files: dict[str, bytes], *, is_adopted: bool) -> Path:
    """Give the directory and its volume the same files before the first deploy, and return the volume's directory."""
    project.mount("./data:/data")
    write_tree(project.folder / "data", files)
    fields = {"id": "0123456789abcdef", "stack": "shop", "node": NODE, "created_at": 0.0, "is_provisioned": True}
    volume = Volume.model_validate({"name": VOLUME, "is_adopted": is_adopted, **fields})
    await project.agent.consensus.submit(build_write(volume, None))
    await project.store.create(volume.ref, volume.volume_class)
    directory = await project.store.mount_path(volume.ref)
    write_tree(directory, files)
    return directory


async def adopt_as_first_release(project: Project) -> Path:
    """Leave the state of an adoption that has sent the service's files as the user's."""
    directory = await fill_volume(project, LIVE, is_adopted=False)
    await project.deploy()
    await project.merge()
    stored = project.state.deployments[StackName("shop")][1]
    await project.agent.consensus.submit(stored.build_update(message=ADOPTION_MESSAGE))
    return directory


@pytest.mark.parametrize("touch", [clear_out, rotate_log, run_under_docker, take_ownership, grow, shutil.rmtree])
@pytest.mark.parametrize("release", ["this", "first"])
async def test_old_copy_does_not_reach_an_adopted_volume(
    project: Project, release: str, touch: Callable[[Path], None]
) -> None:
    if release == "this":
        await fill_volume(project, LIVE, is_adopted=True)
        await project.deploy()
    else:
        await adopt_as_first_release(project)
    before = project.service
    touch(project.folder / "data")

    status, output = await project.run("deploy", "--detach")

    assert status == 0, output
    assert "warning" not in output
    assert "belongs to its services" in output
    assert project.service.spec.template.mounts == before.spec.template.mounts
    assert project.service.revision == before.revision
    assert project.state.volumes[VOLUME].value.is_adopted


async def test_restore_brings_back_no_file_that_the_first_release_has_sent(project: Project) -> None:
    directory = await adopt_as_first_release(project)
    shutil.rmtree(directory / "photos")
    await project.agent.consensus.submit(project.state.volumes[VOLUME].build_update(delivery=None))

    assert await project.merge() == {".ocdata": b"marker", "app.log": b"line"}


@pytest.mark.parametrize("keeps_mark", [True, False], ids=["marked volume", "first release or restored backup"])
async def test_large_directory_stays_ignored_when_it_shrinks(project: Project, keeps_mark: bool) -> None:
    await fill_volume(project, LIVE, is_adopted=False)
    grow(project.folder / "data")
    first = await project.deploy()
    await project.agent.consensus.submit(project.state.volumes[VOLUME].build_update(is_adopted=keeps_mark))
    (project.folder / "data/video").unlink()

    assert (await project.deploy()).revision == first.revision
    assert not project.service.spec.template.mounts[0].seed_value


@pytest.mark.needs("git")
async def test_adopted_volume_gets_only_what_git_has(project: Project) -> None:
    directory = await fill_volume(project, {**LIVE, "a.py": b"1", "old.py": b"1"}, is_adopted=True)
    directory.chmod(0o770)
    data = project.folder / "data"
    git(project.folder, "init")
    git(project.folder, "add", "data/a.py", "data/old.py")
    first = await project.deploy()
    await project.merge()

    # Neither a program's change of a tracked file nor its removal is the user's edit.
    for changes in ({"a.py": b"by a program"}, {"a.py": None}):
        write_tree(data, changes)
        status, output = await project.run("deploy", "--detach")
        assert status == 0 and "has changes that Git lacks, as in a.py" in output
        assert project.service.revision == first.revision

    write_tree(data, {"a.py": b"2", "new/b.py": b"2"})
    git(project.folder, "add", "data/a.py", "data/new")
    git(project.folder, "rm", "--force", "data/old.py")
    for touch in (run_under_docker, take_ownership, grow):
        touch(data)
    await project.deploy()

    assert await project.merge() == {**LIVE, "a.py": b"2", "new/b.py": b"2"}
    assert directory.stat().st_mode & 0o777 == 0o770


@pytest.mark.needs("git")
async def test_git_deletes_nothing_else_from_a_volume_that_the_first_release_has_adopted(project: Project) -> None:
    await adopt_as_first_release(project)
    clear_out(project.folder / "data")
    project.write("data/a.py", b"1")
    git(project.folder, "init")
    git(project.folder, "add", "data/a.py")

    await project.deploy()

    assert await project.merge() == {**LIVE, "a.py": b"1"}


async def deploy_plainly(project: Project) -> None:
    project.mount("./data:/data")
    write_tree(project.folder / "data", LIVE)
    await project.deploy()
    await project.merge()


@pytest.mark.parametrize("touch", [clear_out, rotate_log, run_under_docker])
async def test_loss_of_files_from_a_plain_directory_is_held(project: Project, touch: Callable[[Path], None]) -> None:
    await deploy_plainly(project)
    touch(project.folder / "data")

    status, output = await project.run("deploy", "--detach", "--yes")

    assert status == HELD_STATUS and f"deletes-files:{VOLUME}" in output
    assert await project.merge() == LIVE
    assert (await project.run("deploy", "--detach", "--accept-risk", f"deletes-files:{VOLUME}"))[0] == 0
    assert await project.merge() == read_tree(project.folder / "data")


async def test_another_copy_replaces_a_file_of_the_first_fill_only_after_an_approval(project: Project) -> None:
    await deploy_plainly(project)
    project.move_to_copy()
    project.write("data/.ocdata", b"from a developer's computer")

    status, output = await project.run("deploy", "--detach")

    assert status == HELD_STATUS and "OVERWRITES 1 file that Git cannot bring back: .ocdata" in output
    assert await project.merge() == LIVE


async def test_changes_of_a_program_that_has_run_on_the_directory_are_held(project: Project) -> None:
    project.write("data/app.db", SQLITE_MAGIC)
    await deploy_plainly(project)
    write_tree(project.folder / "data", {"app.db": SQLITE_MAGIC + b"rows", ".ocdata": b"rewritten"})

    status, output = await project.run("deploy", "--detach")

    assert status == HELD_STATUS and "OVERWRITES 1 file that Git cannot bring back: .ocdata" in output


async def test_file_that_its_author_edits_is_replaced_from_any_copy(project: Project) -> None:
    await deploy_plainly(project)
    project.write("data/.ocdata", b"edited")
    await project.deploy()
    await project.merge()
    project.move_to_copy()
    project.write("data/.ocdata", b"edited elsewhere")

    await project.deploy()

    assert (await project.merge())[".ocdata"] == b"edited elsewhere"


@pytest.mark.needs("git")
@pytest.mark.parametrize("command", [("rm", "--force", "data/orders"), ("checkout", "data/orders")])
async def test_tracked_name_does_not_stand_for_content_that_git_lacks(
    project: Project, command: tuple[str, ...]
) -> None:
    project.write("data/orders", b"")
    git(project.folder, "init")
    git(project.folder, "add", ".")
    project.write("data/orders", b"written under Docker")
    await deploy_plainly(project)
    git(project.folder, *command)

    status, output = await project.run("deploy", "--detach")

    assert status == HELD_STATUS, output


@pytest.mark.parametrize(("status", "is_kept"), [(DeploymentStatus.HEALTHY, True), (DeploymentStatus.FAILED, False)])
async def test_rollback_deletes_an_added_file_only_if_its_deployment_has_failed(
    project: Project, status: DeploymentStatus, is_kept: bool
) -> None:
    await deploy_plainly(project)
    first = project.service
    project.write("data/added", b"1")
    await project.deploy()
    await project.merge()
    stored = project.state.deployments[StackName("shop")][2]
    await project.agent.consensus.submit(build_write(stored.value.with_status(status, 1.0), stored))

    await project.agent.consensus.submit(build_write(first, project.state.services[first.id]))

    assert ("added" in await project.merge()) is is_kept


async def interrupt_fill(project: Project, patch: pytest.MonkeyPatch) -> None:
    """Let the merge get the contents of the first two files, and no more."""
    read_contents = BundleReader.read_contents

    async def read_beginning(reader: BundleReader, index: BundleIndex) -> AsyncIterator[bytes]:
        async for content in read_contents(reader, index):
            yield content[: len(SQLITE_MAGIC) + 1]

    with patch.context() as interruption, pytest.raises(StorageError, match="incomplete"):
        interruption.setattr(BundleReader, "read_contents", read_beginning)
        await project.merge()


@pytest.mark.parametrize("is_provisioned", [False, True], ids=["new volume", "empty volume"])
@pytest.mark.parametrize("next_files", [None, {}, {"a.db": SQLITE_MAGIC + b"2", "x": b"2"}], ids=str)
async def test_interrupted_fill_is_completed(
    project: Project, monkeypatch: pytest.MonkeyPatch, is_provisioned: bool, next_files: dict[str, bytes] | None
) -> None:
    files = {"a.db": SQLITE_MAGIC, "a.db-wal": b"\0", "b.db": SQLITE_MAGIC}
    project.mount("./data:/data")
    write_tree(project.folder / "data", files)
    await project.deploy()
    await project.provision()
    await project.agent.consensus.submit(project.state.volumes[VOLUME].build_update(is_provisioned=is_provisioned))
    await interrupt_fill(project, monkeypatch)

    if next_files is not None:
        shutil.rmtree(project.folder / "data")
        write_tree(project.folder / "data", next_files)
        await project.deploy()

    assert project.service.spec.template.mounts[0].seed_value
    assert await project.merge() == (next_files or files)
