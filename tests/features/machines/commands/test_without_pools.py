"""The machine commands on a cluster that lacks the pools feature."""

import asyncio
from pathlib import Path

from aiohttp.test_utils import TestServer
from typer.testing import CliRunner

from swarmlet.features.nodes.feature import NODES
from swarmlet.main.cli import app
from swarmlet.model.objects import Node
from swarmlet.model.transaction import build_write
from tests.api.api_builders import NODE, TOKEN, a_single_node_agent, an_api_app


async def test_ls_and_rm_find_no_pool_machines(tmp_path: Path) -> None:
    async with (
        a_single_node_agent(tmp_path) as agent,
        TestServer(an_api_app(agent, TOKEN, NODES.load().routes)) as server,
    ):
        await agent.consensus.submit(build_write(Node(id=NODE, name="node1", status="up", status_since=0), None))
        runner = CliRunner(env={"SWARMLET_ADDR": f"127.0.0.1:{server.port}", "SWARMLET_TOKEN": TOKEN})

        listed = await asyncio.to_thread(runner.invoke, app, "machine ls -o name")
        removed = await asyncio.to_thread(runner.invoke, app, "machine rm node1")

    assert (listed.exception, listed.stdout) == (None, "node1\n")
    assert "node1 is the last live voter" in str(removed.exception)
