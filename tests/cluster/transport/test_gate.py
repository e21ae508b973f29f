"""Peers that are rejected despite valid certificates."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager

import pytest

from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.rpcs import raw_call, raw_stream
from lab.stolen_node import certified
from swarmlet.cluster.pki.authority import ClusterCa
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer, PeerRejection
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.transport import PeerNetwork, PeerUnavailable, RemoteError
from swarmlet.model.identity import NodeIdentity, NodeRole, root_digest
from swarmlet.model.ids import Address, NodeId

CA = ClusterCa.generate()
HERE, MEMBER, FORMER, NEW = map(NodeId, ("here", "member", "former", "new"))
KEYS = {node: NodeKey.generate() for node in (HERE, MEMBER, FORMER)}
WITHIN_S = 20.0


def a_gate(*, has_removed: bool, root: str = CA.certificate) -> PeerAuthorizer:
    known = {id_: NodeIdentity(node=id_, name=id_, role=NodeRole.VOTER, keys=key.public) for id_, key in KEYS.items()}
    if has_removed:
        removed = {"is_removed": True, "known_roots": (root_digest(CA.certificate),)}
        known[FORMER] = known[FORMER].model_copy(update=removed)
    return TrustedNodes(known).build_authorizer([root])


@asynccontextmanager
async def a_peer(node: NodeId, key: NodeKey) -> AsyncIterator[PeerNetwork]:
    async def who(sender: NodeId, _body: bytes) -> bytes:
        return sender.encode()

    async def endless(_sender: NodeId, _body: bytes) -> AsyncGenerator[bytes, None]:
        yield b"first"
        await asyncio.Event().wait()

    async with PeerNetwork(
        node,
        certified(CA, node, key),
        Address("127.0.0.1", 0),
        lambda _: None,
        a_connection_budget(),
        hooks=TRUSTING_HOOKS,
    ) as network:
        network.serve(raw_call("who"), who)
        network.serve(raw_stream("endless"), endless)
        yield network


async def test_t2_8_streams_end_in_both_directions_and_the_removed_node_learns_why() -> None:
    async with a_peer(HERE, KEYS[HERE]) as here, a_peer(FORMER, KEYS[FORMER]) as former, asyncio.timeout(WITHIN_S):
        streams = (
            former.stream(here.address, raw_stream("endless"), b""),
            here.stream(former.address, raw_stream("endless"), b""),
        )
        assert [await anext(other_stream) for other_stream in streams] == [b"first"] * 2

        here.set_peer_authorizer(a_gate(has_removed=True))

        for stream in streams:
            with pytest.raises(PeerUnavailable):
                await anext(stream)
        with pytest.raises(RemoteError, match=PeerRejection.REMOVED):
            await former.call(here.address, raw_call("who"), b"", WITHIN_S)
        with pytest.raises(PeerUnavailable, match=PeerRejection.REMOVED):
            await here.call(former.address, raw_call("who"), b"", WITHIN_S)


@pytest.mark.parametrize(
    ("claimed", "why"),
    [(MEMBER, PeerRejection.OTHER_KEY), (HERE, PeerRejection.OTHER_KEY), (NEW, PeerRejection.UNKNOWN)],
)
async def test_t2_9_a_certificate_forged_by_a_former_voter_is_rejected(claimed: NodeId, why: PeerRejection) -> None:
    async with a_peer(HERE, KEYS[HERE]) as here, a_peer(claimed, KEYS[FORMER]) as forger:
        here.set_peer_authorizer(a_gate(has_removed=True))

        with pytest.raises(PeerUnavailable):
            await forger.call(here.address, raw_call("who"), b"", WITHIN_S)
        with pytest.raises(PeerUnavailable, match=why):
            await here.call(forger.address, raw_call("who"), b"", WITHIN_S)
        assert here.counters.inbound.rejected


async def test_an_unknown_node_is_let_in_while_no_former_voter_can_sign() -> None:
    async with a_peer(HERE, KEYS[HERE]) as here, a_peer(NEW, NodeKey.generate()) as new:
        for gate in (a_gate(has_removed=False), a_gate(has_removed=True, root="the next root")):
            here.set_peer_authorizer(gate)

            assert await new.call(here.address, raw_call("who"), b"", WITHIN_S) == b"new"
            assert here.peer_certificate_roles(NEW) == {NodeRole.VOTER}


def test_t2_9_a_certificate_with_another_key_type_is_rejected() -> None:
    gate = a_gate(has_removed=False)

    assert (gate.check_agent(MEMBER, ""), gate.check_agent(NEW, "")) == (PeerRejection.OTHER_KEY, PeerRejection.UNKNOWN)
