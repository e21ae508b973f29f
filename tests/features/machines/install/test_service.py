"""The agent's systemd units."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.loop_disk import LoopDisk, why_no_loop_disks
from lab.workspace import Workspace, run
from swarmlet.features.machines.install.service import write_release_units


@pytest.fixture
def disk() -> Iterator[LoopDisk]:
    if reason := why_no_loop_disks():
        pytest.skip(reason)
    workspace = Workspace.create()
    try:
        yield LoopDisk(workspace, workspace.path / "etc", 64)
    finally:
        workspace.close()


def read_files(directory: Path) -> dict[Path, tuple[str, int]]:
    return {file: (file.read_text(), file.stat().st_mode & 0o777) for file in directory.rglob("*") if file.is_file()}


@pytest.mark.root
def test_units_survive_a_power_cut_right_after_the_installation(disk: LoopDisk) -> None:
    write_release_units(Path("/var/lib/swarmlet-volumes"), disk.path)
    units = read_files(disk.path)
    run("sync", str(disk.path))  # any program's next sync saves the files' names, but not their content

    disk.cut_power()
    disk.unmount()
    disk.remount()

    assert read_files(disk.path) == units
    assert {mode for _text, mode in units.values()} == {0o644}
