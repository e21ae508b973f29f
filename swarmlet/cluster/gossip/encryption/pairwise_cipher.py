"""Encryption of gossip datagrams with pairwise keys, which authenticates the sender of each datagram.

Layout: version (1) | kind (1) | session (8) | counter (4) | ciphertext of send time (4) and payload | tag (16)

- Keys are random, and one node hands them to the other over mTLS (`gossip.key_exchange`). The first payload for an
  address waits for that. A session has an AES-256-GCM key per direction, with the counter as nonce.
- The node that issued the keys learns the peer's address from its first datagram, never from a claim.
- Each counter is accepted once, and not if it arrives `DATAGRAM_AGE_MAX_S` late. Clocks need not be synchronized.
- A receiver that lacks the session (after a restart) sends RESET. A RESET is unauthenticated, so it ends nothing: the
  sender gets new keys and resends its last payloads.
- Nothing is sent to or accepted from a node once it is known to be removed.
- A session is replaced after `SESSION_S`. It works for `RENEWAL_GRACE_S` longer, so that renewal loses nothing.
"""

import os
import struct
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Annotated

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Meta, Struct, field

from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.pki import datagram_security
from swarmlet.cluster.pki.datagram_security import DatagramDecryptResult, DropReason, ReplayWindow
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.releases.versions import GOSSIP_ENCRYPTION_VERSION

DATA = bytes([GOSSIP_ENCRYPTION_VERSION, 0])
"""The prefix of a packet with an encrypted payload."""
RESET = bytes([GOSSIP_ENCRYPTION_VERSION, 1])
"""The prefix of a packet whose body is the ID of a session that its sender does not know."""
SESSION_ID_BYTES = 8
KEY_BYTES = 32
SEND_TIME_BYTES = 4
"""Size of the send time that precedes each payload, in milliseconds since the session began."""
HEADER = struct.Struct(f"!{len(DATA)}s{SESSION_ID_BYTES}sI")
"""The unencrypted start of a data packet: the prefix `DATA`, the session ID and the packet counter."""
OVERHEAD_BYTES = HEADER.size + SEND_TIME_BYTES + datagram_security.TAG_SIZE_BYTES
RENEWAL_GRACE_S = 3600.0
"""How long a session remains usable after it has become due for new keys."""
SESSIONS_PER_NODE_MAX = 6
"""Sessions kept per peer. Both ends may start one at once, and a host may send from a second address."""
ROUTES_MAX = 16_384
"""Size of the LRU table of destination addresses. A cluster has at most 10,000 nodes."""

Key = Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class SessionKeys(Struct, frozen=True, array_like=True):
    """One side's keys for a session."""

    session_id: Annotated[bytes, Meta(min_length=SESSION_ID_BYTES, max_length=SESSION_ID_BYTES)]
    sending: Key
    receiving: Key


class EncryptionSession(Struct):
    """An established encryption session with one peer."""

    peer: NodeId
    keys: SessionKeys
    began_at: float
    address: Address | None = None
    """The address to which this session's last datagram was sent."""
    window: ReplayWindow = field(default_factory=lambda: ReplayWindow(0))
    """The counters of recently received packets, by which replays are recognized."""
    counter: int = 0
    """The number of packets sent in this session. It is also the nonce of the last packet."""


class DestinationState(Struct):
    """The sending state for one address: its current session and its recent payloads."""

    session_id: bytes = b""
    recent: list[tuple[float, bytes]] = []
    """The last payloads as (send time, payload), to be resent if new keys turn out to be needed."""


class PairwiseCipher:
    """Encryption and decryption of gossip datagrams with per-peer sessions.

    Pure except for randomness. `now` is any monotonic clock, in seconds.
    """

    def __init__(self, signers: GossipSigners, on_keys_needed: Callable[[Address], object]) -> None:
        self.signers = signers
        self._on_keys_needed = on_keys_needed
        """Called when keys for an address are needed. It must not block, and leads to a later `accept_keys`."""
        self._sessions: dict[bytes, EncryptionSession] = {}
        """Oldest first."""
        self._session_ids_by_peer: dict[NodeId, deque[bytes]] = {}
        self._destinations: OrderedDict[Address, DestinationState] = OrderedDict()

    # Keys

    def issue_keys(self, peer: NodeId, now: float) -> SessionKeys:
        """Begin a session with an authenticated peer, and return the peer's keys."""
        keys = SessionKeys(os.urandom(SESSION_ID_BYTES), os.urandom(KEY_BYTES), os.urandom(KEY_BYTES))
        self._add_session(EncryptionSession(peer, keys, now))
        # Swap the directions: the peer sends with the key with which this node receives.
        return SessionKeys(keys.session_id, keys.receiving, keys.sending)

    def accept_keys(self, peer: NodeId, address: Address, keys: SessionKeys, now: float) -> list[bytes]:
        """Begin the session that the authenticated peer at an address has issued. Return the packets to resend."""
        # Session IDs are visible on the wire, and a peer must not replace another peer's session.
        if keys.session_id in self._sessions or not self._is_member(peer):
            return []
        destination = self._destination_state(address)
        session = EncryptionSession(peer, keys, now, address)
        self._add_session(session)
        destination.session_id = keys.session_id
        return [_encrypt(session, payload, now) for _, payload in _recent_payloads(destination, now)]

    def _is_member(self, node: NodeId) -> bool:
        """Return whether a node is known and has not been removed."""
        return bool(self.signers.name_of(node))  # only members have a name

    def _add_session(self, session: EncryptionSession) -> None:
        """Store a session, and drop the peer's oldest session if the peer has too many."""
        peer_session_ids = self._session_ids_by_peer.setdefault(session.peer, deque())
        self._sessions[session.keys.session_id] = session
        peer_session_ids.append(session.keys.session_id)
        if len(peer_session_ids) > SESSIONS_PER_NODE_MAX:
            self._sessions.pop(peer_session_ids.popleft(), None)

    def _find_session(self, session_id: bytes, now: float) -> EncryptionSession | None:
        """Discard expired sessions, then look one up."""
        expired_before = now - datagram_security.SESSION_S - RENEWAL_GRACE_S
        while self._sessions and (oldest := next(iter(self._sessions.values()))).began_at < expired_before:
            del self._sessions[oldest.keys.session_id]
        return self._sessions.get(session_id)

    # Sending

    def encrypt(self, payload: bytes, address: Address, now: float) -> bytes | None:
        """Return the packet for a payload, or None if the payload must wait for keys."""
        destination = self._destination_state(address)
        # Remember the last few payloads, so that they can be resent once new keys arrive.
        earlier_count_max = datagram_security.RESEND_PAYLOADS_MAX - 1  # leaves room for this payload
        earlier_payloads = _recent_payloads(destination, now)[-earlier_count_max:]
        destination.recent = [*earlier_payloads, (now, payload)]

        # A session is unusable once its nonces are exhausted, or its peer is no longer a known member.
        session = self._find_session(destination.session_id, now)
        if session is None or session.counter >= datagram_security.COUNTER_MAX or not self._is_member(session.peer):
            self._on_keys_needed(address)
            return None

        # Request new keys for an old session, but keep using the session until they arrive.
        if now - session.began_at >= datagram_security.SESSION_S:
            self._on_keys_needed(address)
        session.address = address
        return _encrypt(session, payload, now)

    def _destination_state(self, address: Address) -> DestinationState:
        """Return or create the sending state for an address, evicting the least recently used state if needed."""
        if address not in self._destinations:
            self._destinations[address] = DestinationState()
            if len(self._destinations) > ROUTES_MAX:
                self._destinations.popitem(last=False)
        self._destinations.move_to_end(address)
        return self._destinations[address]

    # Receiving

    def decrypt(self, packet: bytes, source: Address, now: float) -> DatagramDecryptResult:
        """Decrypt a data packet or process a RESET. Never raises, whatever the input."""
        if packet.startswith(DATA) and len(packet) >= OVERHEAD_BYTES:
            return self._on_data(packet, source, now)
        if packet.startswith(RESET):
            return self._on_reset(packet.removeprefix(RESET), now)
        # The first byte of every packet is its format version.
        has_other_version = len(packet) > 0 and packet[0] != GOSSIP_ENCRYPTION_VERSION
        return DatagramDecryptResult(refusal=DropReason.FOREIGN_VERSION if has_other_version else DropReason.MALFORMED)

    def _on_data(self, packet: bytes, source: Address, now: float) -> DatagramDecryptResult:
        """Authenticate and decrypt a data packet. If its session is unusable, the result carries a RESET reply."""
        _, session_id, counter = HEADER.unpack_from(packet)
        needs_new_keys = DatagramDecryptResult(refusal=DropReason.UNPROVEN, reply=RESET + session_id)
        session = self._find_session(session_id, now)
        if session is None:
            return needs_new_keys
        peer = session.peer
        if not self._is_member(peer):
            return (
                DatagramDecryptResult(refusal=DropReason.REMOVED) if self.signers.is_removed(peer) else needs_new_keys
            )

        header = packet[: HEADER.size]
        ciphertext = packet[HEADER.size :]
        try:
            plaintext = AESGCM(session.keys.receiving).decrypt(
                counter.to_bytes(datagram_security.NONCE_SIZE_BYTES), ciphertext, header
            )
        except InvalidTag:
            return DatagramDecryptResult(refusal=DropReason.FOREIGN)

        # An authentic packet may still be a replay, or may have been delayed by an attacker.
        if not session.window.accept_if_new(counter):
            return DatagramDecryptResult(refusal=DropReason.REPLAYED)
        sent_at = session.began_at + int.from_bytes(plaintext[:SEND_TIME_BYTES]) / 1000
        if abs(now - sent_at) > datagram_security.DATAGRAM_AGE_MAX_S:
            return needs_new_keys

        # Use this session for replies to the source address. Source addresses can be forged, so replace only an older
        # session of the same peer, never another peer's session.
        destination = self._destination_state(source)
        current = self._sessions.get(destination.session_id)
        if current is None or (current.peer == peer and current.began_at < session.began_at):
            destination.session_id = session_id
        return DatagramDecryptResult(payload=plaintext[SEND_TIME_BYTES:], sender=peer)

    def _on_reset(self, session_id: bytes, now: float) -> DatagramDecryptResult:
        """Handle a peer's report that it doesn't know a session: request new keys if there are payloads to resend.

        A RESET is unauthenticated, so it is ignored unless it names a session that is currently used for sending.
        """
        session = self._find_session(session_id, now)
        if session is None or session.address is None:
            return DatagramDecryptResult(refusal=DropReason.REPLAYED)
        destination = self._destination_state(session.address)
        if destination.session_id != session_id:
            return DatagramDecryptResult(refusal=DropReason.REPLAYED)
        if _recent_payloads(destination, now):
            self._on_keys_needed(session.address)
        return DatagramDecryptResult()  # a valid RESET has neither a payload nor a drop reason


def _recent_payloads(destination: DestinationState, now: float) -> list[tuple[float, bytes]]:
    """Return the (send time, payload) pairs that are recent enough to be resent."""
    return [sent for sent in destination.recent if now - sent[0] < datagram_security.RESEND_WINDOW_S]


def _encrypt(session: EncryptionSession, payload: bytes, now: float) -> bytes:
    """Build a session's next packet: an authenticated header, followed by the encrypted send time and payload."""
    session.counter += 1
    header = HEADER.pack(DATA, session.keys.session_id, session.counter)
    plaintext = int((now - session.began_at) * 1000).to_bytes(SEND_TIME_BYTES) + payload
    return header + AESGCM(session.keys.sending).encrypt(
        session.counter.to_bytes(datagram_security.NONCE_SIZE_BYTES), plaintext, header
    )
