"""This node's ring of cluster keys: takes later rings from peers, keeps them, and seals and signs with them.

Rules:
- Rings travel over peer streams alone: mutual TLS with forward secrecy, so that who recorded them and learns an old key
  later learns no newer one. They are in no log, no snapshot, no backup, no datagram and no answer of the HTTP API.
- A ring is on disk before it is used. One that does not supersede this node's is refused.
- Connections whose peer a removed key vouched for are ended, `DROP_AFTER_S` later: the answer to the order is out then.
- A node that meets datagrams which it can't open asks some peers whether there is a later ring. So whoever was away
  is brought up to date while a key that it knows is still in the ring.

Decision record 0037.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from random import SystemRandom
from typing import Annotated

import structlog
from msgspec import Meta, MsgspecError, Struct
from msgspec.msgpack import Decoder, encode

from swarmlet._util.waiting import listening, next_multiple_of, wait_at_most
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.keyring import ClusterKey, KeyRing, RingMalformed, RingRefused, generate_key, save_ring
from swarmlet.cluster.pki.vault import rests_on
from swarmlet.cluster.raft.state_machine import Replica
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.model.identity import TrustStage
from swarmlet.model.ids import KeyId, NodeId
from swarmlet.model.observed import Liveness

STATE, FETCH, TAKE = "keyring.state", "keyring.fetch", "keyring.take"
CALL_TIMEOUT_S = 3.0
LOOK_EVERY_S = 1.0
DROP_AFTER_S = 1.0
ASKED_MAX = 3
"""Peers asked for a later ring at once."""
ASK_AGAIN_FIRST_S, ASK_AGAIN_MAX_S = 1.0, 60.0
"""After asking in vain: strangers' datagrams must not make this node busy."""

log = structlog.get_logger()


class Keyring:
    """`renew` makes the sealer and the TLS contexts follow; `foreign` counts datagrams that no key opened."""

    def __init__(
        self,
        ring: KeyRing,
        path: Path,
        network: PeerNetwork,
        membership: Memberlist,
        renew: Callable[[KeyRing], None],
        foreign: Callable[[], int],
    ) -> None:
        self.ring = ring
        self.stage: Callable[[], TrustStage] = lambda: TrustStage.CLUSTER_KEY
        self._path, self._network, self._membership = path, network, membership
        self._renew, self._foreign = renew, foreign
        self._taking = asyncio.Lock()
        self._drop_at: float | None = None
        self._foreign_seen = 0
        self._ask_again_s = ASK_AGAIN_FIRST_S
        self._asked_at = time.monotonic()
        self._rng = SystemRandom()
        network.on_call(STATE, self._on_state)
        network.on_call(FETCH, self._on_fetch)
        network.on_call(TAKE, self._on_take)

    async def run(self) -> None:
        while self.stage() is not TrustStage.CERTIFICATES:
            await next_multiple_of(LOOK_EVERY_S)
            if self._drop_at is not None and time.monotonic() >= self._drop_at:
                self._drop_at = None
                dropped = self._network.drop_unvouched(self.ring.ids)
                log.info("connections_of_removed_keys_ended", count=dropped)
            if self._foreign() != self._foreign_seen and time.monotonic() >= self._asked_at + self._ask_again_s:
                await self._catch_up()

    async def take(self, ring: KeyRing) -> None:
        """Keep and use a later ring; the one that is in use already is fine. Raises `RingRefused`, `KeyFileError`."""
        async with self._taking:
            before = self.ring
            if ring == before:
                return
            if not ring.supersedes(before):
                raise RingRefused(
                    f"this node has version {before.version} of the ring with {', '.join(before.ids)}, which is later "
                    f"than version {ring.version}: look at `swarmlet keyring list` and try again"
                )
            await asyncio.to_thread(save_ring, self._path, ring)
            self.ring = ring
            self._renew(ring)
            if set(before.ids) - set(ring.ids):
                self._drop_at = time.monotonic() + DROP_AFTER_S
            log.info("keyring_changed", version=ring.version, primary=ring.primary.id, keys=list(ring.ids))

    # What peers ask

    async def _on_state(self, _sender: NodeId, _body: bytes) -> bytes:
        return pack_state(self.ring.version, self.ring.ids)

    async def _on_fetch(self, sender: NodeId, _body: bytes) -> bytes:
        log.info("keyring_given", peer=sender, version=self.ring.version)
        return self.ring.pack()

    async def _on_take(self, _sender: NodeId, body: bytes) -> bytes:
        await self.take(KeyRing.unpack(body))
        return pack_state(self.ring.version, self.ring.ids)

    # Catching up

    async def _catch_up(self) -> None:
        self._foreign_seen, self._asked_at = self._foreign(), time.monotonic()
        before = self.ring
        await asyncio.gather(*(self._catch_up_with(node) for node in self._some_peers()))
        caught_up = self.ring is not before
        self._ask_again_s = ASK_AGAIN_FIRST_S if caught_up else min(2 * self._ask_again_s, ASK_AGAIN_MAX_S)

    def _some_peers(self) -> list[NodeId]:
        """Also those that seem dead: to a node that can't open their datagrams all of them do."""
        peers = [
            member.node_id
            for member in self._membership.members().values()
            if member.node_id != self._network.node_id and member.liveness is not Liveness.LEFT
        ]
        return self._rng.sample(peers, min(ASKED_MAX, len(peers)))

    async def _catch_up_with(self, peer: NodeId) -> None:
        try:
            state = unpack_state(await self._network.call(peer, STATE, b"", CALL_TIMEOUT_S))
            if state > (self.ring.version, self.ring.ids):
                ring = KeyRing.unpack(await self._network.call(peer, FETCH, b"", CALL_TIMEOUT_S))
                if ring.supersedes(self.ring):
                    await self.take(ring)
        except CallFailed as error:
            log.info("keyring_not_asked", peer=peer, error=str(error))
        except SwarmletError as error:
            log.warning("keyring_not_taken", peer=peer, error=str(error))


_STATE = Decoder(tuple[int, Annotated[tuple[KeyId, ...], Meta(min_length=1)]])


def pack_state(version: int, ids: tuple[KeyId, ...]) -> bytes:
    return encode((version, ids))


def unpack_state(packed: bytes) -> tuple[int, tuple[KeyId, ...]]:
    """A ring's version and key ids, the primary's first. Raises `RingMalformed`."""
    try:
        return _STATE.decode(packed)
    except (MsgspecError, UnicodeDecodeError) as error:
        raise RingMalformed(f"no state of a ring: {error}") from error


CALLS_MAX = 32
"""Nodes asked at the same time: each may need a handshake first."""
NAMED_MAX = 10
SEALED_WITHIN_S = 5.0


class NodeKeys(Struct, frozen=True):
    """A node's ring as it answered just now; `problem` where it did not, and for a node that is away."""

    node: NodeId
    name: str
    version: int = 0
    keys: tuple[KeyId, ...] = ()
    """The one that it seals with first."""
    problem: str = ""
    away: bool = False


class KeyRotation:
    def __init__(
        self, keyring: Keyring, network: PeerNetwork, membership: Memberlist, replica: Callable[[], Replica]
    ) -> None:
        self._keyring, self._network, self._membership, self._replica = keyring, network, membership, replica
        self._changing = asyncio.Lock()

    async def look(self) -> list[NodeKeys]:
        """Every node's ring: the live ones are asked, those that are away are named."""
        self._need_cluster_key()
        return await self._asked(STATE, b"")

    async def install(self, *, dry_run: bool = False) -> tuple[KeyId, list[NodeKeys]]:
        """A new key for every live node's ring. Raises `RingRefused`."""
        self._need_cluster_key()
        async with self._changing:
            key = ClusterKey.parse(generate_key())
            return key.id, await self._spread(self._keyring.ring.with_key(key), dry_run)

    async def use(self, key: str, *, dry_run: bool = False) -> list[NodeKeys]:
        """Seal with this key from now on. Raises `RingRefused`, naming the nodes that aren't ready."""
        self._need_cluster_key()
        async with self._changing:
            ring = self._keyring.ring.with_primary(key)
            here, _ = await self._here_and_away()
            lacking = [node for node in here if key not in node.keys]
            _refuse_for(lacking, "has not got this key: install another one, or try again in a moment")
            return await self._spread(ring, dry_run)

    async def remove(self, key: str, force: bool, *, dry_run: bool = False) -> list[NodeKeys]:
        """Accept this key no longer. Raises `RingRefused`, naming the nodes that aren't ready."""
        self._need_cluster_key()
        async with self._changing:
            ring = self._keyring.ring.without(key)
            await self._secrets_sealed_by_others(KeyId(key))
            here, away = await self._here_and_away()
            sealing = [node for node in here if node.keys[0] == key]
            _refuse_for(sealing, "still seals with this key: use another one first, or try again in a moment")
            if not force:
                _refuse_for(
                    away,
                    "is away, and could be locked out: it would need the key file of another node to come back; "
                    "repeat with --force if that is fine",
                )
            return await self._spread(ring, dry_run)

    def _need_cluster_key(self) -> None:
        if self._keyring.stage() is not TrustStage.CLUSTER_KEY:
            raise RingRefused("this cluster has certificates in place of a shared key: see `swarmlet ca --help`")

    async def _secrets_sealed_by_others(self, key: KeyId) -> None:
        """The leader sees to it as soon as there is another key. Raises `RingRefused`."""
        replica, deadline = self._replica(), time.monotonic() + SEALED_WITHIN_S
        with listening(replica.changed) as changed:
            while rests_on(replica.state, self._keyring.ring, key):
                changed.clear()
                if not await wait_at_most(changed, deadline - time.monotonic()):
                    raise RingRefused(f"secrets in the store are sealed with key {key} alone: try again in a moment")

    async def _here_and_away(self) -> tuple[list[NodeKeys], list[NodeKeys]]:
        """Raises `RingRefused` where a node that is here did not answer."""
        found = await self.look()
        here, away = [node for node in found if not node.away], [node for node in found if node.away]
        _refuse_for([node for node in here if node.problem], "did not answer: try again")
        return here, away

    async def _spread(self, ring: KeyRing, dry_run: bool) -> list[NodeKeys]:
        """A dry run gives the rings as they are."""
        if dry_run:
            return await self.look()
        if ring != self._keyring.ring:
            # Here first: if it can't be kept here, nobody gets it.
            await self._keyring.take(ring)
        return await self._asked(TAKE, ring.pack())

    async def _asked(self, method: str, body: bytes) -> list[NodeKeys]:
        slots = asyncio.Semaphore(CALLS_MAX)
        names = {id_: each.value.name for id_, each in self._replica().state.nodes.items()}
        members = self._membership.members()
        names |= {member.node_id: member.name for member in members.values()}

        async def ask(node: NodeId, name: str) -> NodeKeys:
            member = members.get(node)
            if member is None or member.liveness in (Liveness.DEAD, Liveness.LEFT):
                return NodeKeys(node, name, problem=member.liveness if member else "not seen", away=True)
            try:
                async with slots:
                    answer = await self._network.call(node, method, body, CALL_TIMEOUT_S)
                version, keys = unpack_state(answer)
            except SwarmletError as error:
                return NodeKeys(node, name, problem=str(error))
            return NodeKeys(node, name, version, keys)

        found = await asyncio.gather(*(ask(node, name) for node, name in names.items()))
        return sorted(found, key=lambda each: (each.name, each.node))


def _refuse_for(unfit: list[NodeKeys], reason: str) -> None:
    names = [node.name for node in unfit]
    if names:
        more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        raise RingRefused(f"{', '.join(names[:NAMED_MAX])}{more} {reason}")
