"""Two agents with the same node id: the newer agent detects the older one and exits."""

import asyncio

import msgpack
import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from lab.rpcs import raw_call
from swarmlet._util.waiting import ChangeSignal
from swarmlet.cluster.gossip import duplicate_nodes
from swarmlet.cluster.gossip.duplicate_nodes import (
    UPTIME_TIE_S,
    DuplicateNodeFound,
    DuplicateNodeGuard,
    should_exit_as_duplicate,
)
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

NODE, OTHER = NodeId("a" * 16), NodeId("b" * 16)
LOW, HIGH = Address("10.0.0.1", 8421), Address("10.0.0.2", 8421)


def a_network(node: NodeId, address: Address | None = None) -> PeerNetwork:
    return PeerNetwork(
        node,
        CA.credentials(node),
        address or a_free_address(),
        lambda _: None,
        a_connection_budget(),
        hooks=TRUSTING_HOOKS,
    )


def a_twin(network: PeerNetwork) -> DuplicateNodeGuard:
    return DuplicateNodeGuard(network, network.address, "/data", lambda: None, ChangeSignal(), lambda _: None)


@pytest.mark.parametrize(("ours", "theirs"), [(5.0, 3600.0), (10.0, 10.0 + UPTIME_TIE_S / 2), (10.0, 10.0)])
def test_exactly_one_of_two_duplicate_nodes_exits(ours: float, theirs: float) -> None:
    assert should_exit_as_duplicate(ours, HIGH, theirs, LOW)
    assert not should_exit_as_duplicate(theirs, LOW, ours, HIGH)


async def test_a_cloned_node_finds_the_original_at_its_last_address() -> None:
    async with a_network(NODE) as first, a_network(NODE) as second:
        original = a_twin(first)
        original._started_at -= 3600
        remembered: list[Address] = []
        copy = DuplicateNodeGuard(
            second, second.address, "/copy", lambda: first.address, ChangeSignal(), remembered.append
        )

        with pytest.raises(DuplicateNodeFound, match=r"/copy is a copy of its data directory"):
            await copy.check(first.address)
        assert remembered == [first.address], "a supervisor's next start asks there before anything else"
        await original.check(second.address)  # the older agent keeps running


async def test_another_node_or_no_node_at_the_last_address_is_not_a_duplicate() -> None:
    async with a_network(OTHER) as there, a_network(NODE) as here:
        a_twin(there)
        moved = a_twin(here)

        await moved.check(there.address)
        await moved.check(a_free_address())
        await moved.check(here.address)


@pytest.mark.parametrize("answer", [b"\x05", b"\x93abc", b"\xc1", b""])
async def test_a_malformed_identity_response_is_not_a_duplicate(answer: bytes) -> None:
    async with a_network(NODE) as there, a_network(NODE) as here:

        async def other(_sender: NodeId, _body: bytes) -> bytes:
            return answer

        there.serve(raw_call(duplicate_nodes.IDENTITY.name), other)
        assert not await a_twin(here).check(there.address)


async def test_t2_4_a_node_claiming_to_be_an_older_duplicate_is_ignored() -> None:
    async with a_network(OTHER) as liar, a_network(NODE) as here:

        async def claim(_sender: NodeId, _body: bytes) -> bytes:
            return msgpack.packb({"node": NODE, "age_s": 3600.0})

        liar.serve(raw_call(duplicate_nodes.IDENTITY.name), claim)
        assert not await a_twin(here).check(liar.address)


async def test_a_duplicate_is_polled_while_it_responds_and_again_when_it_reappears(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(duplicate_nodes, "RECHECK_INTERVAL_S", 0.01)
    requested = asyncio.Semaphore(0)
    seen, where = ChangeSignal(), a_free_address()
    async with a_network(NODE) as here:
        original = DuplicateNodeGuard(
            here, here.address, "/data", lambda: (requested.release(), where)[1], seen, lambda _: None
        )
        original._started_at -= 3600
        looking = asyncio.create_task(original.run())
        async with asyncio.timeout(30):
            async with a_network(NODE, where) as there:
                a_twin(there)
                await asyncio.sleep(0)
                seen.notify()
                for _ in range(3):  # the newer agent must exit, and is polled until it does
                    await requested.acquire()

            while not requested.locked():  # polling stops once there is no response
                await requested.acquire()
                await asyncio.sleep(0.1)

            seen.notify()
            await requested.acquire()
        looking.cancel()
