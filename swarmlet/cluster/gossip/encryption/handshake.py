"""How two nodes agree on keys for their datagrams. After JFK (Aiello et al. 2004), without its hiding of identities.

    initiator                                        responder
    HELLO   nonce, padding                     ->    keeps nothing
                                               <-    OFFER   nonce, cookie, introduction
    FINISH  nonce, cookie, tag, introduction   ->

- An introduction has a node's id, its X25519 key of the day, its signature over both, and its certificate.
- The keys come from both X25519 keys, both ids, nonce and cookie (HKDF, RFC 5869). Each side has added something
  fresh, so no recording leads to keys that were used before. The tag shows that the initiator has them; the responder
  shows it with its first datagram.
- A HELLO costs the responder one hash and is no smaller than its answer (as in RFC 9000, section 8.1).
- The cookie is a keyed hash of address, nonce and time (RFC 6347, section 4.2.1): signatures are checked only for those
  who receive at their address. A cookie is taken once.
"""

import hmac
import os
from collections import OrderedDict
from enum import IntEnum
from typing import Annotated

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta, MsgspecError, Struct
from msgspec.msgpack import Decoder, encode

from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.releases.versions import PAIR_SEAL_VERSION

PURPOSE = "gossip handshake"
PREFIX_BYTES = 2
FIELD_BYTES = 16
"""Of a nonce, a cookie and a tag."""
SESSION_ID_BYTES = 8
HELLO_BYTES = 1200
"""No datagram of the handshake is larger. Every IPv6 network carries it whole."""
INTRODUCTION_BYTES_MAX = HELLO_BYTES - PREFIX_BYTES - 3 * FIELD_BYTES
COOKIE_SLOT_S = 2.0
"""A cookie counts in the slot that it was made in and in the next one."""


class PairKind(IntEnum):
    DATA = 0
    HELLO = 1
    OFFER = 2
    FINISH = 3
    RESET = 4
    """Its body: the id of a session that its sender does not have."""

    @property
    def prefix(self) -> bytes:
        return bytes([PAIR_SEAL_VERSION, self])


class Introduction(Struct, frozen=True, array_like=True):
    node: NodeId
    exchange_key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    signature: bytes
    certificate: str


class PairKeys(Struct, frozen=True):
    peer: NodeId
    session_id: bytes
    sending: bytes
    receiving: bytes
    tag: bytes


_INTRODUCTION = Decoder(Introduction)


def hello(nonce: bytes) -> bytes:
    return (PairKind.HELLO.prefix + nonce).ljust(HELLO_BYTES, b"\0")


class PairHandshake:
    """This node's side of all handshakes under one X25519 key. It reads bodies, and writes whole datagrams."""

    def __init__(self, signers: GossipSigners) -> None:
        self._signers = signers
        self._private = X25519PrivateKey.generate()
        self._own = signers.node_id, self._private.public_key().public_bytes_raw()
        self._signature = signers.sign(PURPOSE, encode(self._own))
        self._cookie_key = os.urandom(32)
        self._spent: OrderedDict[bytes, float] = OrderedDict()
        """Cookies that members have used, and when; kept until they count no more."""

    def offer(self, nonce: bytes, source: Address, now: float) -> bytes:
        return PairKind.OFFER.prefix + nonce + self._cookie(nonce, source, now) + self._introduction()

    def finish(self, offer: bytes) -> tuple[PairKeys, bytes] | None:
        """The initiator's keys and its FINISH. None if the offer is no member's."""
        fresh, introduction = offer[: 2 * FIELD_BYTES], offer[2 * FIELD_BYTES :]
        keys = self._keys(fresh, introduction, is_initiator=True)
        return (keys, PairKind.FINISH.prefix + fresh + keys.tag + self._introduction()) if keys else None

    def is_fresh(self, finish: bytes, source: Address, now: float) -> bool:
        """Whether its cookie was given to this address a moment ago, and is unused. This check is cheap."""
        nonce, cookie = finish[:FIELD_BYTES], finish[FIELD_BYTES : 2 * FIELD_BYTES]
        given = (self._cookie(nonce, source, at) for at in (now, now - COOKIE_SLOT_S))
        return cookie not in self._spent and any(hmac.compare_digest(cookie, each) for each in given)

    def accept(self, finish: bytes, now: float) -> PairKeys | None:
        """The responder's keys, from a fresh FINISH. None if it is no member's."""
        fresh, tag = finish[: 2 * FIELD_BYTES], finish[2 * FIELD_BYTES : 3 * FIELD_BYTES]
        keys = self._keys(fresh, finish[3 * FIELD_BYTES :], is_initiator=False)
        if keys is None or not hmac.compare_digest(tag, keys.tag):
            return None
        while self._spent and now - next(iter(self._spent.values())) > 2 * COOKIE_SLOT_S:
            self._spent.popitem(last=False)
        self._spent[fresh[FIELD_BYTES:]] = now
        return keys

    def _introduction(self) -> bytes:
        """A certificate that does not fit is left out: then peers wait for their log to name this node."""
        whole = encode(Introduction(*self._own, self._signature, self._signers.certificate))
        return whole if len(whole) <= INTRODUCTION_BYTES_MAX else encode(Introduction(*self._own, self._signature, ""))

    def _cookie(self, nonce: bytes, source: Address, now: float) -> bytes:
        return hmac.digest(self._cookie_key, encode((nonce, source, int(now // COOKIE_SLOT_S))), "sha256")[:FIELD_BYTES]

    def _keys(self, fresh: bytes, introduction: bytes, is_initiator: bool) -> PairKeys | None:
        try:
            peer = _INTRODUCTION.decode(introduction)
        except (MsgspecError, UnicodeDecodeError, RecursionError):
            return None
        other = peer.node, peer.exchange_key
        self._signers.introduce(peer.node, peer.certificate)
        if other == self._own or not self._signers.has_signed(peer.node, PURPOSE, encode(other), peer.signature):
            return None
        try:
            secret = self._private.exchange(X25519PublicKey.from_public_bytes(peer.exchange_key))
        except ValueError:  # a point of low order
            return None
        sides = (self._own, other) if is_initiator else (other, self._own)
        made = HKDF(SHA256(), 64 + FIELD_BYTES + SESSION_ID_BYTES, fresh, encode((PURPOSE, sides))).derive(secret)
        sending, receiving = (made[:32], made[32:64]) if is_initiator else (made[32:64], made[:32])
        return PairKeys(peer.node, made[-SESSION_ID_BYTES:], sending, receiving, made[64:-SESSION_ID_BYTES])
