"""Tests for restarting background loops."""

import asyncio

from swarmlet._util.supervision import RECOVERED_AFTER_S, LoopSupervisor


async def test_failed_loop_is_restarted_and_is_a_problem_until_it_has_recovered() -> None:
    now, starts = 0.0, 0
    supervisor = LoopSupervisor(lambda: now)

    async def sweep() -> None:
        nonlocal starts
        starts += 1
        if starts == 1:
            raise RecursionError("a tenant's path")

    async with asyncio.timeout(60):
        await supervisor.run(sweep)

    [problem] = supervisor.problems()
    assert starts == 2 and "RecursionError" in problem and "sweep" in problem and "tenant" not in problem
    now += 2 * RECOVERED_AFTER_S
    assert supervisor.problems() == []
