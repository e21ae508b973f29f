"""The defences against a tool that a hostile image has taken over."""

import asyncio
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet.images.scanning import tools
from swarmlet.images.scanning.tools import ScanFailed, ScanTools, ToolRun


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
