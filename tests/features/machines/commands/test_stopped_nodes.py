"""`machine rm` for a node that has no SSH destination, and whose agent does not run."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from swarmlet.main.cli import app
from swarmlet.model.objects import Node
from tests.api.api_builders import TOKEN
from tests.api.populated_cluster import PopulatedCluster, a_cluster_with_workloads


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[PopulatedCluster]:
    async with a_cluster_with_workloads(tmp_path) as populated:
        yield populated


async def remove(cluster: PopulatedCluster, arguments: str) -> Result:
    runner = CliRunner(env={"SWARMLET_ADDR": str(cluster.api.address), "SWARMLET_TOKEN": TOKEN})
    return await asyncio.to_thread(runner.invoke, app, f"machine rm {arguments}")


async def test_a_node_that_has_shut_down_is_removed_without_a_drain(cluster: PopulatedCluster) -> None:
    await cluster.store(Node(id="node5", name="node5", status="left", status_since=0))

    planned = await remove(cluster, "node5 --dry-run")
    removed = await remove(cluster, "node5 --yes")

    assert planned.stdout.endswith("\ndry run: remove node5, and leave its host as it is\n")
    assert removed.exception is None and "node5" not in cluster.state.nodes


async def test_the_last_replica_of_a_volume_keeps_its_node(cluster: PopulatedCluster) -> None:
    await cluster.store(Node(id="node2", name="node2", status="down", status_since=0))

    refused = await remove(cluster, "node2")

    texts = [loss.text for loss in refused.exception.losses if loss.is_only_copy]
    assert texts == ["The cluster loses the replica of volume bank_copied on node2, whose primary is unavailable."]
    assert "node2" in cluster.state.nodes
