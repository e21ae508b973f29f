"""The feed's listing and its filters. Its permissions are in tests/api/access/test_other_stack.py."""

import asyncio
import os
import sys
import time
from pathlib import Path
from subprocess import PIPE

from swarmlet._util.child_process import start_child
from swarmlet.features.activity.unstored import UnstoredEvents, create_witnessed_change
from swarmlet.model.activity import build_activity
from swarmlet.model.objects import NodeStatus
from swarmlet.model.transaction import build_write
from tests.api.api_builders import NODE, TOKEN, a_single_node_agent, an_api


async def test_entries_are_selected_by_stack_time_and_revision(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        for at, stack in ((20, "shop"), (30, "bank"), (10, "shop")):
            await agent.consensus.submit(build_activity(at, stack, "it happened"))

        async def read(query: str, field: str = "at") -> list[float]:
            return [item[field] for item in (await (await api.get(f"/v1/activity?{query}")).json())["items"]]

        assert await read("") == [10, 20, 30]
        assert await read("stack=shop") == [10, 20]
        assert await read("since=20") == [20, 30]
        assert await read(f"after={(await read('', 'revision'))[-1]}") == [10]


async def test_follow_prints_each_entry_once_even_if_it_is_dated_earlier(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        command = (Path(sys.executable).with_name("swarmlet"), "events", "--follow")
        environment = {**os.environ, "SWARMLET_ADDR": f"{api.host}:{api.port}", "SWARMLET_TOKEN": TOKEN}
        async with start_child(command, stdout=PIPE, env=environment) as child, asyncio.timeout(30):
            for age_s in (1, 2, 3):
                await agent.consensus.submit(build_activity(time.time() - age_s, "shop", f"event {age_s}"))
                assert (await child.stdout.readline()).decode().endswith(f"deploy   event {age_s}\n")


async def test_follow_prints_the_event_of_an_outage_at_once_and_not_again_when_it_is_stored(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        command = (Path(sys.executable).with_name("swarmlet"), "events", "--follow")
        environment = {**os.environ, "SWARMLET_ADDR": f"{api.host}:{api.port}", "SWARMLET_TOKEN": TOKEN}
        async with start_child(command, stdout=PIPE, env=environment) as child, asyncio.timeout(30):
            await agent.consensus.submit(build_activity(time.time(), "shop", "before"))
            assert (await child.stdout.readline()).endswith(b"before\n")

            witnessed = create_witnessed_change(NODE, "node2", NodeStatus.DOWN, time.time())
            agent.get(UnstoredEvents).replace([witnessed])
            assert (await child.stdout.readline()).endswith(b"node node2 has stopped responding\n")

            await agent.consensus.submit(build_write(witnessed, None))
            await agent.consensus.submit(build_activity(time.time(), "shop", "afterwards"))
            assert (await child.stdout.readline()).endswith(b"afterwards\n")
