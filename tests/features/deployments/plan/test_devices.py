"""A deploy is refused if no node can have a service's device."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.observed import FACTS_KEY, HOST_PATHS_KEY, HostPathReport
from swarmlet.model.policy import SecurityLevel, SecurityPolicy
from swarmlet.model.transaction import build_write
from tests.api.api_builders import NODE, a_single_node_agent, an_api
from tests.workloads.controllers.controllers_builders import facts

PLAN = "/v1/dry-run/stacks/shop"
DEPLOY = "/v1/stacks/shop"


class Host:
    """The only node of a cluster."""

    def __init__(self, agent: Any, api: Any) -> None:
        self.agent = agent
        self.api = api

    def report(self, *paths: str) -> None:
        self.agent.membership.publish(HOST_PATHS_KEY, HostPathReport(has_content=dict.fromkeys(paths, True)))

    async def store(self, value: Any) -> None:
        assert (await self.agent.consensus.submit(build_write(value, None))).succeeded

    async def list_refusals(self, path: str, keys: str, image: str = "web:1") -> list[str]:
        reply = await self.api.put(path, json={"compose": f"services:\n  web:\n    image: {image}\n    {keys}\n"})
        return [] if reply.ok else [(await reply.json())["detail"]]


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.read_barrier()
        agent.membership.publish(FACTS_KEY, facts("node1"))
        host = Host(agent, api)
        await host.store(Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=0))
        await host.store(SecurityPolicy(scope="shop", level=SecurityLevel.PRIVILEGED))
        host.report("/dev/", "/dev/fuse", "/dev/mapper")
        yield host


async def test_plan_and_deploy_name_the_missing_device_and_its_place(host: Host) -> None:
    for path in (PLAN, DEPLOY):
        assert await host.list_refusals(path, "devices: [/dev/fuse, /dev/kvm]") == [
            "compose.yaml:4:14: 'shop.web' needs /dev/kvm, which no eligible node has (node1). "
            "Attach the device or load its driver, or remove it from 'devices'."
        ]
    (refusal,) = await host.list_refusals(PLAN, "volumes: ['/dev/dri/:/dev/dri']")
    assert refusal.startswith("compose.yaml:4:15: 'shop.web' needs /dev/dri,") and refusal.endswith("'volumes'.")


async def test_service_is_not_refused_for_a_device_that_it_may_get_or_does_not_need(host: Host) -> None:
    for keys in (
        "devices: [/dev/fuse, /dev/mapper/data, /dev/loop7, /srv/stick, vendor.com/class=one]",
        "volumes: ['/dev/disk:/dev/disk:ro', '/dev:/dev']",
        "devices: [/dev/kvm]\n    scale: 0",
    ):
        assert not await host.list_refusals(PLAN, keys)


async def test_node_that_has_not_reported_or_is_down_may_have_the_device(host: Host) -> None:
    host.report()
    assert not await host.list_refusals(PLAN, "devices: [/dev/kvm]")

    host.report("/dev/")
    await host.store(Node(id="other", name="node2", status=NodeStatus.DOWN, status_since=0))
    assert not await host.list_refusals(PLAN, "devices: [/dev/kvm]")


async def test_unplugged_device_refuses_only_a_deploy_that_needs_new_tasks(host: Host) -> None:
    assert not await host.list_refusals(DEPLOY, "devices: [/dev/fuse]")
    host.report("/dev/")

    assert not await host.list_refusals(DEPLOY, "devices: [/dev/fuse]")
    assert await host.list_refusals(DEPLOY, "devices: [/dev/fuse]", image="web:2")
