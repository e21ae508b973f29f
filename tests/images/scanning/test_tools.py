"""The defences against a tool that a hostile image has taken over, or that behaves differently."""

import asyncio
import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from lab import conda_tools
from lab.scanners import write_database
from swarmlet.images.scanning import tools
from swarmlet.images.scanning.tools import ScanFailed, ScannerUnavailable, ScanTools, ToolRun


@pytest.mark.parametrize("plant", [lambda path: path.symlink_to("/etc/passwd"), os.mkfifo])
async def test_only_regular_files_are_read_from_the_output(tmp_path: Path, plant: Callable[[Path], None]) -> None:
    async def run(tool: ToolRun) -> str:
        for name in ("cyclonedx.json", "syft.json"):
            plant(tool.writable["/output"] / name)
        return ""

    await (scan := ScanTools(tmp_path, run, "syft", "grype")).reset()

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

    await (scan := ScanTools(tmp_path, run, "syft", "grype")).reset()

    with pytest.raises(ScanFailed, match="free some space"):
        await scan.catalog("web", "sha256:0")
    assert stopped.is_set()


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

    await (scan := ScanTools(tmp_path, run, "syft", "grype")).reset()

    with pytest.raises(ScannerUnavailable, match="unsupported distribution"):
        await scan.match(an_inventory("deb", id="debian", versionID="9"), "sha256:0", "")


@pytest.mark.full
async def test_real_grype_reports_a_gap_unless_the_database_covers_the_distribution(tmp_path: Path) -> None:
    """anchore/grype#918."""
    if reason := conda_tools.why_unavailable("grype"):
        pytest.skip(reason)

    async def run(tool: ToolRun) -> str:
        def on_host(text: str) -> str:
            return re.sub("/(input|output|db)", lambda path: str({**tool.read_only, **tool.writable}[path[0]]), text)

        environment = {name: on_host(value) for name, value in tool.environment.items()} | {"HOME": str(tmp_path)}
        command = [conda_tools.install("grype"), *map(on_host, tool.arguments)]
        return await asyncio.to_thread(subprocess.check_output, command, env=environment, text=True)

    await (scan := ScanTools(tmp_path, run, "syft", "grype")).reset()
    await scan.unpack_database(write_database(scan.input / "archive", []), "sha256:0")
    await scan.reset()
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

    reports = {name: await scan.match(inventory, "sha256:0", "") for name, inventory in inventories.items()}

    assert [name for name, report in reports.items() if not report.gap] == ["covered"]
