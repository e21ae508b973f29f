"""`swarmlet preview`, against a real agent's API."""

import asyncio
from pathlib import Path

import pytest

from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.clones.commands.clone import fetch_preview
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api


async def test_preview_that_is_removed_while_it_starts_points_to_the_cause(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        client = ApiClient(f"127.0.0.1:{api.port}", TOKEN)

        with pytest.raises(ActionFailed, match="the preview copy was removed: see 'swarmlet events copy'"):
            await asyncio.to_thread(fetch_preview, client, "copy")
