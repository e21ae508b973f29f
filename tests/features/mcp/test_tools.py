"""The arguments that a tool refuses."""

from pathlib import Path

import pytest
from mcp.server.mcpserver.exceptions import ToolError

from swarmlet.client import ApiClient
from swarmlet.features.mcp.commands.tools import build_server


async def test_logs_cannot_leave_the_redacted_archive_by_omitting_every_filter(tmp_path: Path) -> None:
    server = build_server(ApiClient(f"unix://{tmp_path}/none"), writes=False, clones_only=False)

    with pytest.raises(ToolError, match="at least 1 character"):
        await server.call_tool("logs", {"stack": "shop", "since": ""})
