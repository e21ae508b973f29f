"""A tool call that ends early also ends its command, and lets the command clean up first."""

import gc
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import anyio
import pytest
from mcp.server.mcpserver import Context
from mcp.server.mcpserver.exceptions import ToolError

from swarmlet.client import ApiClient
from swarmlet.features.mcp.commands import tools

pytestmark = pytest.mark.timeout(60)
CLEANS_UP = "trap 'head -c 1000000 /dev/zero && touch cleaned; exit 1' TERM"
"""The cleanup prints more than a pipe holds, so it ends only if the output is still being read."""
IGNORES_SIGTERM = "trap '' TERM"


@pytest.fixture(autouse=True)
def in_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "command"))
    monkeypatch.setattr(tools, "fetch_stored_variables", lambda _client, _stack: {})
    yield
    gc.collect()  # an unclosed pipe or transport warns now, and warnings fail the test


def install_command(trap: str) -> None:
    """Replace the CLI with a script that prints a line once its trap is set, and then keeps running."""
    script = Path("command")
    script.write_text(f"#!/bin/sh\n{trap}\necho $$ > pid\necho started\nwhile :; do sleep 0.05; done\n")
    script.chmod(0o700)


async def run_command(on_output: Callable[[], None]) -> None:
    class Caller:
        async def report_progress(self, _progress: float) -> None:
            on_output()

    server_tools = tools.Tools(ApiClient("unix:///none"), clones_only=False)
    await server_tools._run(cast("Context[Any, Any]", Caller()), "shop")


def assert_reaped() -> None:
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)  # this succeeds for a zombie


def has_cleaned_up() -> bool:
    return Path("cleaned").exists()


async def test_a_cancelled_call_lets_its_command_clean_up() -> None:
    install_command(CLEANS_UP)

    # The server cancels a call's scope when the client asks for that, and when its standard input closes.
    with anyio.CancelScope() as call:
        await run_command(on_output=call.cancel)

    assert call.cancelled_caught
    assert has_cleaned_up()
    assert_reaped()


async def test_a_cancelled_call_kills_a_command_that_ignores_sigterm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tools, "CLEANUP_TIMEOUT_S", 0.05)
    install_command(IGNORES_SIGTERM)

    with anyio.CancelScope() as call:
        await run_command(on_output=call.cancel)

    assert call.cancelled_caught
    assert_reaped()


async def test_a_call_that_cannot_report_progress_ends_its_command() -> None:
    def disconnect() -> None:
        raise anyio.BrokenResourceError

    install_command(CLEANS_UP)

    with pytest.raises(anyio.BrokenResourceError):
        await run_command(on_output=disconnect)

    assert has_cleaned_up()
    assert_reaped()


async def test_a_command_that_times_out_fails_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tools, "COMMAND_TIMEOUT_S", 0.05)
    monkeypatch.setattr(tools, "CLEANUP_TIMEOUT_S", 0.05)
    install_command(IGNORES_SIGTERM)

    with pytest.raises(ToolError):
        await run_command(on_output=lambda: None)
