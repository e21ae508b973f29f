"""The defences against a tool that a hostile image has taken over, or that behaves differently."""

import asyncio
import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools
from lab.scanners import NEWER_ROWS, write_database
from swarmlet.features.scanning import tools
from swarmlet.features.scanning.reports import UNSUPPORTED_DISTRIBUTION_LOG
from swarmlet.features.scanning.tools import (
    DatabaseTooNew,
    NoRoom,
    RunTool,
    ScanFailed,
    ScannerUnavailable,
    ScanTools,
    ToolRun,
)

MIB = 1 << 20


def some_tools(directory: Path, run: RunTool, free_memory: Callable[[], int] = lambda: 4096 * MIB) -> ScanTools:
    return ScanTools(directory, run, "syft", "grype", free_memory)


@pytest.mark.parametrize("plant", [lambda path: path.symlink_to("/etc/passwd"), os.mkfifo])
async def test_only_regular_files_are_read_from_the_output(tmp_path: Path, plant: Callable[[Path], None]) -> None:
    async def run(tool: ToolRun) -> str:
        for name in ("cyclonedx.json", "syft.json"):
            plant(tool.writable["/output"] / name)
        return ""

    await (scan := some_tools(tmp_path, run)).reset()

    with pytest.raises((ScanFailed, OSError)):
        await scan.catalog("web", "sha256:0")


async def test_tool_is_stopped_when_the_disk_fills(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stopped = asyncio.Event()

    async def run(_tool: ToolRun) -> str:
        monkeypatch.setattr(tools, "FREE_BYTES_MIN", shutil.disk_usage(tmp_path).total)
        try:
            return await asyncio.Future()
        finally:
            stopped.set()

    await (scan := some_tools(tmp_path, run)).reset()

    with pytest.raises(ScanFailed, match="free some space"):
        await scan.catalog("web", "sha256:0")
    assert stopped.is_set()


async def test_tool_gets_the_spare_memory_and_yields_when_a_task_needs_it(tmp_path: Path) -> None:
    free_bytes, limits = 500 * MIB, []

    async def run(tool: ToolRun) -> str:
        nonlocal free_bytes
        free_bytes = 0
        try:
            return await asyncio.Future()
        finally:
            limits.append(tool.memory_bytes)

    await (scan := some_tools(tmp_path, run, lambda: free_bytes)).reset()

    for _ in range(2):  # the second does not start
        with pytest.raises(NoRoom, match="384 MiB of memory"):
            await scan.catalog("web", "sha256:0")
    assert limits == [436 * MIB]


async def test_disk_needs_room_for_a_database_unless_it_has_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tools, "DATABASE_BYTES", shutil.disk_usage(tmp_path).total)
    scan = some_tools(tmp_path, lambda _: asyncio.Future())

    with pytest.raises(NoRoom, match=r"free in images\.dir"):
        await scan.check_room()
    (tmp_path / "databases").mkdir()
    await scan.check_room()
    with pytest.raises(ScanFailed, match="free some space"):  # only this image is too large
        await scan.check_free_space(tools.DATABASE_BYTES)


SOURCE = {"type": "directory", "metadata": {"path": "/"}}


def an_inventory(type_: str, **distribution: str) -> bytes:
    schema = {"version": "16.0.0", "url": "https://raw.githubusercontent.com/anchore/syft/main/schema/json/a.json"}
    package = {"id": "1", "name": "libc", "version": "1", "type": type_}
    return json.dumps({"artifacts": [package], "distro": distribution, "source": SOURCE, "schema": schema}).encode()


async def test_grype_that_does_not_log_unsupported_distributions_gives_no_result(tmp_path: Path) -> None:
    async def run(tool: ToolRun) -> str:
        (tool.writable["/output"] / "grype.json").write_text('{"matches": [], "distro": {"name": "debian"}}')
        (tool.writable["/output"] / "log").write_text("DEBUG a new wording")
        return ""

    await (scan := some_tools(tmp_path, run)).reset()

    with pytest.raises(ScannerUnavailable, match="unsupported distribution"):
        await scan.match(an_inventory("deb", id="debian", versionID="9"), "sha256:0", "")


async def test_failure_caused_by_an_image_does_not_cost_others_the_unpacked_database(tmp_path: Path) -> None:
    hostile, is_damaged = an_inventory("apk"), False

    async def run(tool: ToolRun) -> str:
        if is_damaged or (tool.read_only["/input"] / "syft.json").read_bytes() == hostile:
            raise ScanFailed("it crashed")
        (tool.writable["/output"] / "grype.json").write_text('{"matches": [], "distro": {"name": "debian"}}')
        (tool.writable["/output"] / "log").write_bytes(UNSUPPORTED_DISTRIBUTION_LOG)
        return ""

    await (scan := some_tools(tmp_path, run)).reset()
    (unpacked := tmp_path / "databases/1").mkdir(parents=True)

    for is_damaged in (False, True):
        with pytest.raises(ScanFailed):
            await scan.match(hostile, "sha256:0", "")
        assert unpacked.exists() is not is_damaged


@pytest.fixture
async def grype(tmp_path: Path) -> ScanTools:
    """Tools that run the real grype without a container."""
    if reason := conda_tools.why_unavailable("grype"):
        pytest.skip(reason)

    async def run(tool: ToolRun) -> str:
        def on_host(text: str) -> str:
            return re.sub("/(input|output|db)", lambda path: str({**tool.read_only, **tool.writable}[path[0]]), text)

        environment = {name: on_host(value) for name, value in tool.environment.items()} | {"HOME": str(tmp_path)}
        command = [conda_tools.install("grype"), *map(on_host, tool.arguments)]
        try:
            return await asyncio.to_thread(
                subprocess.check_output, command, env=environment, text=True, stderr=subprocess.STDOUT
            )
        except subprocess.CalledProcessError as error:
            raise ScanFailed(error.output) from error

    await (scan := some_tools(tmp_path, run)).reset()
    return scan


@pytest.mark.full
@pytest.mark.parametrize(
    ("schema", "has_note", "has_problem"),
    [((6, 0, 9), False, False), ((6, 1, 4), False, False), ((6, 1, 10), True, False), ((6, 2, 0), False, True)],
)
async def test_real_grype_loads_a_newer_schema_which_is_a_problem_unless_it_only_adds(
    grype: ScanTools, schema: tuple[int, int, int], has_note: bool, has_problem: bool
) -> None:
    unpacked = await grype.unpack_database(write_database(grype.input / "archive", [], schema=schema), "sha256:0")

    assert (bool(unpacked.version_problem), bool(unpacked.version_note)) == (has_problem, has_note)
    assert ("schema 6.1.4, not 6.1.10" in unpacked.version_note) is has_note
    assert ("schema 6.1.4, not 6.2.0" in unpacked.version_problem) is has_problem
    assert ("scanning.grype_image" in unpacked.version_problem) is has_problem


@pytest.mark.full
@pytest.mark.parametrize("change", [{"schema": (7, 0, 0)}, {"statement": NEWER_ROWS}])
async def test_real_grype_that_cannot_load_a_database_is_too_old(grype: ScanTools, change: dict[str, Any]) -> None:
    with pytest.raises(DatabaseTooNew, match=r"scanning\.grype_image"):
        await grype.unpack_database(write_database(grype.input / "archive", [], **change), "sha256:0")


@pytest.mark.full
async def test_real_grype_is_not_blamed_for_a_damaged_archive(grype: ScanTools) -> None:
    (archive := grype.input / "archive").write_bytes(b"\x1f\x8b" + bytes(1000))

    with pytest.raises(ScanFailed) as caught:
        await grype.unpack_database(archive, "sha256:0")
    assert not isinstance(caught.value, DatabaseTooNew)


@pytest.mark.full
async def test_real_grype_reports_a_gap_unless_the_database_covers_the_distribution(grype: ScanTools) -> None:
    """anchore/grype#918."""
    await grype.unpack_database(write_database(grype.input / "archive", []), "sha256:0")
    await grype.reset()
    inventories = {
        "covered": an_inventory("deb", id="debian", versionID="12"),
        "old": an_inventory("deb", id="debian", versionID="9"),
        "sid": an_inventory("deb", id="debian", versionCodename="forky", prettyName="Debian GNU/Linux forky/sid"),
        "unheard of": an_inventory("deb", id="acme", versionID="1"),
        "alpine": an_inventory("apk", id="alpine"),
        "arch": an_inventory("alpm", id="arch"),
        "gentoo": an_inventory("portage", id="gentoo", versionID="2.17"),
        "fedora": an_inventory("rpm", id="fedora", versionID="43"),
    }

    reports = {name: await grype.match(inventory, "sha256:0", "") for name, inventory in inventories.items()}

    assert [name for name, report in reports.items() if not report.gap] == ["covered"]
