"""No source can take another's turn."""

import asyncio

from swarmlet.features.git.slots import SandboxSlots


async def test_a_source_with_many_pull_requests_takes_turns_with_the_others() -> None:
    slots = SandboxSlots(1)
    order = []

    async def run(source: str) -> None:
        async with slots.hold(source):
            order.append(source)
            await asyncio.sleep(0)
            assert slots.must_wait(source)

    await asyncio.gather(*map(run, ["busy", "busy", "busy", "quiet"]))

    assert order == ["busy", "quiet", "busy", "busy"]
