"""One node's real API, Raft log and store, holding the synthetic cluster of `fleet_state`.

No controller runs, and the other nodes exist only as reported state, in which tasks keep restarting.
"""

import asyncio
import itertools
import time
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path

import uvloop

from benchmarks.fleet_state import Fleet
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.interpreter import tune_interpreter
from swarmlet.api.server import create_api_app, serve_api
from swarmlet.model.ids import Address
from swarmlet.model.transaction import Put, Transaction
from tests.api.api_builders import TOKEN, a_single_node_agent

NODES, TASKS, WRITES_PER_TRANSACTION = 100, 5_000, 500
RESTART_INTERVAL_S, TICK_S = 0.2, 0.01


def serve_fleet(directory: Path, address: Address, longest_stall_s: "Synchronized[float]") -> None:
    """Serve until the process is killed, and keep `longest_stall_s` at the event loop's longest delay."""
    uvloop.run(_serve(directory, address, longest_stall_s))


async def _serve(directory: Path, address: Address, longest_stall_s: "Synchronized[float]") -> None:
    fleet = Fleet(NODES, TASKS)
    writes = tuple(Put(stored.key, stored.value) for stored in fleet.store.scan(""))
    async with a_single_node_agent(directory) as peer:
        for start in range(0, len(writes), WRITES_PER_TRANSACTION):
            await peer.consensus.submit(Transaction((), writes[start : start + WRITES_PER_TRANSACTION], reason="load"))
        tune_interpreter()
        async with serve_api(create_api_app(peer, TOKEN, dict), address, None, DescriptorQuota("API", 64)) as open_api:
            open_api()
            for task in itertools.cycle(fleet.state.tasks.values()):
                fleet.restarted(task.value, 1)
                peer.membership._observed = fleet.observed  # in place of gossip
                peer.membership.changed.notify()
                for _ in range(round(RESTART_INTERVAL_S / TICK_S)):
                    due_at = time.monotonic() + TICK_S
                    await asyncio.sleep(TICK_S)
                    longest_stall_s.value = max(longest_stall_s.value, time.monotonic() - due_at)
