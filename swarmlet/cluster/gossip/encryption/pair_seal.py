"""Seals datagrams with keys that only two nodes have, so that the receiver knows who sent each one.

    version (1) | kind (1) | session (8) | counter (4) | ciphertext of: sent (4), payload | tag (16)

Rules:
- The first payload for an address begins a `handshake` and waits for it. A session has an AES-256-GCM key for each
  direction; the counter is the nonce.
- Each counter is taken once, and not when it comes `LATE_S` late. Clocks need not agree.
- Whoever lacks a session (it has restarted) says RESET. Nothing proves a RESET, so it ends nothing: the sender makes a
  new session and repeats its last payloads in that.
- Nothing is sealed for a removed node or taken from it, from the moment this node knows of the removal.
- Handshakes that fail are limited for each host, and for all hosts together that this node sends nothing to.
- All keys are forgotten after `SESSION_S`: a node's key that is stolen later opens no recording.

Decision record 0170.
"""

import os
import struct
from collections import Counter, OrderedDict, deque
from math import inf

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Struct, field

from swarmlet.cluster.gossip.encryption import handshake
from swarmlet.cluster.gossip.encryption.handshake import FIELD_BYTES, PairHandshake, PairKeys, PairKind
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.pki import seal
from swarmlet.cluster.pki.seal import DropReason, Opened, ReplayWindow
from swarmlet.model.ids import Address, NodeId

HEADER = struct.Struct(f"!{handshake.PREFIX_BYTES}s{handshake.SESSION_ID_BYTES}sI")
SENT_BYTES = 4
OVERHEAD_BYTES = HEADER.size + SENT_BYTES + seal.TAG_SIZE_BYTES
DATA = PairKind.DATA.prefix
SESSIONS_OF_A_NODE_MAX = 6
"""Both ends may begin one at once, and a host may send from another address than it listens at."""
ROUTES_MAX = 16_384
"""Addresses that are sent to; the longest unused is let go. A cluster has at most 10,000 nodes."""
HELLO_GAP_S = 0.05
"""Shorter than a probe waits before it pings again."""
FAILURES_OF_A_HOST_MAX, FAILURES_MAX = 10, 100
"""In a second. One costs up to half a millisecond."""


class PairSession(Struct):
    keys: PairKeys
    address: Address
    began_at: float
    window: ReplayWindow = field(default_factory=lambda: ReplayWindow(0))
    counter: int = 0


class PairRoute(Struct):
    """What is sent to one address."""

    session_id: bytes = b""
    recent: list[tuple[float, bytes]] = []
    nonce: bytes = b""
    """Of the handshake under way."""
    hello_at: float = -inf


class PairSealer:
    """Pure but for the entropy: `now` is any clock that runs evenly, in seconds."""

    def __init__(self, signers: GossipSigners, now: float) -> None:
        self._signers = signers
        self._sessions: dict[bytes, PairSession] = {}
        self._sessions_of: dict[NodeId, deque[bytes]] = {}
        self._routes: OrderedDict[Address, PairRoute] = OrderedDict()
        self._greeted: dict[bytes, Address] = {}
        """By nonce: an answer may come from another address than was asked."""
        self._failures: Counter[str] = Counter()
        self._failures_since = now
        self._handshake, self._began_at = PairHandshake(signers), now

    # Sending

    def datagrams(self, payload: bytes, address: Address, now: float) -> tuple[bytes, ...]:
        """What to send there now: the payload, or a HELLO, or nothing."""
        if now - self._began_at >= seal.SESSION_S:
            self._handshake, self._began_at = PairHandshake(self._signers), now
            self._sessions.clear()
            self._sessions_of.clear()
        route = self._route(address)
        route.recent = [*_repeatable(route, now)[1 - seal.REPEATED_MAX :], (now, payload)]
        session = self._sessions.get(route.session_id)
        if session is None or session.counter >= seal.COUNTER_MAX or not self._signers.name_of(session.keys.peer):
            return self._greet(address, now)
        return (_sealed(session, payload, now),)

    def _route(self, address: Address) -> PairRoute:
        if address not in self._routes:
            self._routes[address] = PairRoute()
            if len(self._routes) > ROUTES_MAX:
                self._greeted.pop(self._routes.popitem(last=False)[1].nonce, None)
        self._routes.move_to_end(address)
        return self._routes[address]

    def _greet(self, address: Address, now: float) -> tuple[bytes, ...]:
        route = self._route(address)
        if now - route.hello_at < HELLO_GAP_S:
            return ()
        route.nonce, route.hello_at = route.nonce or os.urandom(FIELD_BYTES), now
        self._greeted[route.nonce] = address
        return (handshake.hello(route.nonce),)

    # Receiving

    def open(self, sealed: bytes, address: Address, now: float) -> Opened:
        """Raises nothing, whatever the bytes are."""
        if sealed[:1] != DATA[:1]:
            return Opened(refusal=DropReason.FOREIGN_VERSION if sealed else DropReason.MALFORMED)
        body = sealed[handshake.PREFIX_BYTES :]
        match sealed[1] if body else None:
            case PairKind.DATA if len(sealed) >= OVERHEAD_BYTES:
                return self._take_data(sealed, now)
            case PairKind.HELLO if len(sealed) >= handshake.HELLO_BYTES:
                return Opened(answers=(self._handshake.offer(body[:FIELD_BYTES], address, now),))
            case PairKind.OFFER:
                return self._take_offer(body, now)
            case PairKind.FINISH:
                return self._take_finish(body, address, now)
            case PairKind.RESET:
                return self._take_reset(body, now)
            case _:
                return Opened(refusal=DropReason.MALFORMED)

    def _take_data(self, sealed: bytes, now: float) -> Opened:
        _, session_id, counter = HEADER.unpack_from(sealed)
        session = self._sessions.get(session_id)
        if session is None:
            return _reset(session_id)
        if not self._signers.name_of(peer := session.keys.peer):
            return Opened(refusal=DropReason.REMOVED) if self._signers.is_removed(peer) else _reset(session_id)
        header, ciphertext = sealed[: HEADER.size], sealed[HEADER.size :]
        try:
            inner = AESGCM(session.keys.receiving).decrypt(counter.to_bytes(seal.NONCE_SIZE_BYTES), ciphertext, header)
        except InvalidTag:
            return Opened(refusal=DropReason.FOREIGN)
        if not session.window.admits(counter):
            return Opened(refusal=DropReason.REPLAYED)
        if abs(now - session.began_at - int.from_bytes(inner[:SENT_BYTES]) / 1000) > seal.LATE_S:
            return _reset(session_id)
        return Opened(payload=inner[SENT_BYTES:], sender=peer)

    def _take_offer(self, offer: bytes, now: float) -> Opened:
        address = self._greeted.get(offer[:FIELD_BYTES])
        if address is None:
            return Opened(refusal=DropReason.REPLAYED)
        if self._is_throttled(address, now):
            return Opened(refusal=DropReason.THROTTLED)
        finished = self._handshake.finish(offer)
        if finished is None:
            return self._failed(address)
        keys, finish = finished
        route, session = self._route(address), self._begin(PairSession(keys, address, now))
        del self._greeted[route.nonce]
        route.nonce = b""
        repeated = [_sealed(session, payload, now) for _, payload in _repeatable(route, now)]
        return Opened(answers=(finish, *repeated), answers_to=address)

    def _take_finish(self, finish: bytes, source: Address, now: float) -> Opened:
        if not self._handshake.is_fresh(finish, source, now):
            return Opened(refusal=DropReason.REPLAYED)
        if self._is_throttled(source, now):
            return Opened(refusal=DropReason.THROTTLED)
        keys = self._handshake.accept(finish, now)
        if keys is None:
            return self._failed(source)
        self._begin(PairSession(keys, source, now))
        return Opened()

    def _take_reset(self, session_id: bytes, now: float) -> Opened:
        session = self._sessions.get(session_id)
        if session is None or self._route(session.address).session_id != session_id:
            return Opened(refusal=DropReason.REPLAYED)
        # Only the answer to something just sent counts, so RESETs make no more HELLOs than there are payloads.
        route = self._route(session.address)
        if not route.recent or route.recent[-1][0] < route.hello_at:
            return Opened()
        return Opened(answers=self._greet(session.address, now), answers_to=session.address)

    def _begin(self, session: PairSession) -> PairSession:
        session_id, of_peer = session.keys.session_id, self._sessions_of.setdefault(session.keys.peer, deque())
        self._sessions[session_id] = session
        self._route(session.address).session_id = session_id
        of_peer.append(session_id)
        if len(of_peer) > SESSIONS_OF_A_NODE_MAX:
            self._sessions.pop(of_peer.popleft(), None)
        return session

    def _is_throttled(self, address: Address, now: float) -> bool:
        if now - self._failures_since >= 1.0:
            self._failures, self._failures_since = Counter(), now
        is_crowded = address not in self._routes and self._failures.total() >= FAILURES_MAX
        return is_crowded or self._failures[self._account_of(address)] >= FAILURES_OF_A_HOST_MAX

    def _failed(self, address: Address) -> Opened:
        self._failures[self._account_of(address)] += 1
        return Opened(refusal=DropReason.FOREIGN)

    def _account_of(self, address: Address) -> str:
        """A peer's port has its own, which the containers on its host can't use up."""
        return str(address) if address in self._routes else address.host


def _repeatable(route: PairRoute, now: float) -> list[tuple[float, bytes]]:
    return [each for each in route.recent if now - each[0] < seal.REPEATABLE_S]


def _sealed(session: PairSession, payload: bytes, now: float) -> bytes:
    session.counter += 1
    header = HEADER.pack(DATA, session.keys.session_id, session.counter)
    inner = int((now - session.began_at) * 1000).to_bytes(SENT_BYTES) + payload
    return header + AESGCM(session.keys.sending).encrypt(session.counter.to_bytes(seal.NONCE_SIZE_BYTES), inner, header)


def _reset(session_id: bytes) -> Opened:
    return Opened(refusal=DropReason.UNPROVEN, answers=(PairKind.RESET.prefix + session_id,))
