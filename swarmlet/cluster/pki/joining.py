"""The messages of the join protocol, and their validation on both sides.

1. The voter sends its certificate, the roots, its time and a nonce. The host checks them against its token.
2. The host sends its ID, name, keys and the token's secret, signed together with the nonce.
3. The voter responds with a trust bundle or a refusal.

A member needs no token until its certificate expires. A join can therefore be repeated, which is also how a node
catches up after missing a CA rotation.
"""

from base64 import b64decode, b64encode
from collections.abc import Sequence
from functools import reduce

from pydantic import Field

from swarmlet.cluster.pki.authority import (
    CERTIFICATE_LIFETIME_S,
    CLOCK_SKEW_S,
    NodeCertificate,
    UntrustedCertificate,
    verify_node_certificate,
)
from swarmlet.cluster.pki.join_tokens import find_join_token, token_rejection_reason
from swarmlet.cluster.pki.node_key import NodeKey, is_signed_by, parse_p256_public_key, wrap_for_node
from swarmlet.cluster.pki.roots import signing_root
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.model.authority import NODE_CERTIFICATES, CertificateInUse
from swarmlet.model.frozen import FrozenModel, encode
from swarmlet.model.identity import REGISTRATION_LOCK, NodeIdentity, NodeRole, PublicKeys, RegistrationLock
from swarmlet.model.ids import NAME_PATTERN, Address, NodeId
from swarmlet.model.quantities import format_duration, format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

SIGNATURE_PURPOSE = "join"
COMPRESSED_POINT_BYTES = 33
NEW_TOKEN_HINT = "`swarmlet cluster join-token create` on a voter creates a new one"
REJOIN_HINT = "empty its data directory, and it can join as a new node"
RECOVER_HINT = "if all nodes' certificates have expired, run `swarmlet cluster ca recover` on a voter"


class JoinRefused(SwarmletError):
    """One side of a join rejected the other. Retrying will not help."""


class NodeRemoved(JoinRefused):
    """A voter refuses the joining node because it was removed from the cluster."""


class JoinGreeting(FrozenModel):
    """The server's first message in a join, which proves the cluster's identity."""

    cluster: str = Field(pattern=NAME_PATTERN)
    certificate: str
    roots: tuple[str, ...]
    now: float = Field(ge=0, lt=2**36)
    """The server's Unix time, with which the client detects a wrong clock."""
    nonce: str
    """A random value that the client signs with its request, so that the request cannot be replayed."""
    voters: tuple[Address, ...] = ()
    """Set by a worker: the voters to contact instead."""


class JoinRequest(FrozenModel):
    """A host's signed request to join the cluster."""

    node: NodeId = Field(pattern="^[0-9a-f]{16}$")
    name: str = Field(pattern=NAME_PATTERN)
    keys: PublicKeys
    secret: str = Field(default="", repr=False)
    """The join token's secret. Empty if a member only refreshes its certificate."""
    has_log: bool = False
    """Whether the node has a Raft log, which it must not bring into another cluster."""
    relay_key: str = ""
    """The public TLS key of the node's data plane."""
    signature: str = ""

    def sign_with(self, key: NodeKey, nonce: str) -> "JoinRequest":
        """Return a copy of the request that includes the node's relay key and is signed together with the nonce."""
        request = self.model_copy(update={"relay_key": key.public_relay})
        return request.model_copy(
            update={"signature": key.sign(SIGNATURE_PURPOSE, request._signed_payload(nonce)).hex()}
        )

    def check(self, nonce: str) -> None:
        """Validate the request's keys and signature. Raises `JoinRefused`."""
        validate_public_keys(self.keys, self.relay_key)
        try:
            is_signed = is_signed_by(
                self.keys, SIGNATURE_PURPOSE, self._signed_payload(nonce), bytes.fromhex(self.signature)
            )
        except ValueError:
            is_signed = False
        if not is_signed:
            raise JoinRefused("the request is not signed by the node's key for this connection")

    def _signed_payload(self, nonce: str) -> bytes:
        """Return the bytes to sign: the encoded request, with the server's nonce in place of the signature."""
        return encode(self.model_copy(update={"signature": nonce}))


class JoinResponse(FrozenModel):
    """The response to a join request: a trust bundle or an error."""

    bundle: TrustBundle | None = None
    problem: str = ""
    is_final: bool = False
    """Whether the refusal is permanent, so that the client should not retry."""
    is_removed: bool = False
    """Whether the node is refused because it was removed from the cluster."""


def verify_join_greeting(greeting: JoinGreeting, tls_key: str, roots: Sequence[str], now: float) -> NodeCertificate:
    """Verify the server's greeting and return its certificate. Raises `JoinRefused`.

    `tls_key` is the key that the server proved possession of in the TLS handshake.
    """
    try:
        certificate = verify_node_certificate(greeting.certificate, roots)
    except UntrustedCertificate as error:
        message = f"it belongs to another cluster, or the token predates a CA rotation ({error})"
        raise JoinRefused(message) from error
    if certificate.signing_key != tls_key:
        raise JoinRefused("it presented the certificate of another node")

    ahead_s = now - greeting.now
    if abs(ahead_s) > CLOCK_SKEW_S:
        direction = "ahead of" if ahead_s > 0 else "behind"
        raise JoinRefused(
            f"this host's clock is {format_duration(abs(ahead_s))} {direction} "
            f"{certificate.name}'s ({format_time(now, 'day')} here, {format_time(greeting.now, 'day')} there): "
            "correct the wrong clock (timedatectl, or chrony)"
        )
    if not certificate.is_valid_at(now):
        raise JoinRefused(
            f"the certificate of {certificate.name} is not valid on {format_time(now, 'day')}: {RECOVER_HINT}"
        )
    return certificate


def validate_public_keys(keys: PublicKeys, relay_key: str) -> None:
    """Validate a node's public keys, since a malformed stored key would break every later use.

    Raises `JoinRefused`.
    """
    try:
        parse_p256_public_key(keys.signing)
        parse_p256_public_key(relay_key)
        # Encrypting an empty message tests the wrapping key.
        wrap_for_node(keys, SIGNATURE_PURPOSE, b"")
        # Keys are compared as strings, so each must have only one spelling: standard base64 of a compressed point. Any
        # other spelling changes when it is decoded, cut to that point's length and encoded again.
        for encoded in (*dict(keys).values(), relay_key):
            canonical = b64encode(b64decode(encoded)[:COMPRESSED_POINT_BYTES]).decode()
            if canonical != encoded:
                raise ValueError("the key is not canonically encoded")
    except ValueError as error:
        raise JoinRefused("the node's keys are malformed") from error


def find_rejoining_member(request: JoinRequest, trusted: TrustedNodes) -> NodeIdentity | None:
    """Return the existing identity of the joining node, or None if it is new. Raises `JoinRefused`."""
    identity = trusted.identities.get(request.node)
    if identity is not None and (identity.keys, identity.name) != (request.keys, request.name):
        raise JoinRefused(f"the id {request.node} belongs to a node with other keys or another name: {REJOIN_HINT}")
    if identity is not None and identity.is_removed:
        raise NodeRemoved(f"node {request.name} was removed from the cluster: {REJOIN_HINT}")
    return identity


def has_valid_certificate(state: ClusterState, node: NodeId, now: float) -> bool:
    """Return whether a node has an unexpired certificate on record."""
    in_use = state.tables[NODE_CERTIFICATES].objects.get(node)
    return in_use is not None and now < in_use.value.expires_at


def build_join_transaction(state: ClusterState, vault: Vault, request: JoinRequest, now: float) -> Transaction:
    """Build the transaction that spends one token use on a new node or a member with an expired certificate.

    Raises `JoinRefused`.
    """
    trusted = TrustedNodes.from_state(state)
    member = find_rejoining_member(request, trusted)
    token = find_join_token(state, request.secret)

    if member is None and request.has_log:
        raise JoinRefused(f"node {request.name} has a Raft log but is not a member of this cluster: {REJOIN_HINT}")
    # A member needs a token only if its certificate has expired, so that is the cause to report.
    if member is not None and not request.secret:
        raise JoinRefused(
            "this node's certificate has expired: stop its agent and run `swarmlet join` with a new token"
        )
    if token is None:
        raise JoinRefused(f"the token is unknown: {NEW_TOKEN_HINT}")
    if reason := token_rejection_reason(token.value, state, trusted, now):
        raise JoinRefused(f"the token is {reason}: {NEW_TOKEN_HINT}")

    # Spend one use of the token, and record the certificate that the node will get.
    in_use = CertificateInUse(
        node=request.node, root=signing_root(state).id, expires_at=int(now + CERTIFICATE_LIFETIME_S)
    )
    transaction = token.build_update(f"node {request.name} joins", used_by=(*token.value.used_by, request.node))
    recorded_certificate = state.tables[NODE_CERTIFICATES].objects.get(request.node)
    transaction = transaction.merge(build_write(in_use, recorded_certificate))

    # A new node also gets an identity. A member keeps the identity and role that it has.
    if member is None:
        identity = NodeIdentity(
            node=request.node,
            name=request.name,
            role=token.value.role,
            keys=request.keys,
            labels=token.value.labels,
            taints=token.value.taints,
            relay_key=request.relay_key,
        )
        return transaction.merge(build_node_registration(state, vault, identity))
    if member.role is NodeRole.VOTER and token.value.role is not NodeRole.VOTER:
        raise JoinRefused(f"node {request.name} is a voter: it needs a token created with --role voter")
    return transaction


def build_node_registration(state: ClusterState, vault: Vault, new: NodeIdentity) -> Transaction:
    """Build the transaction that registers a new node's identity. Raises `JoinRefused`."""
    for other in TrustedNodes.from_state(state).identities.values():
        if other.name == new.name and not other.is_removed:
            raise JoinRefused(
                f"the name {new.name} is taken: choose another, or run `swarmlet machine rm --force {new.name}` first"
            )
        shares_key = not set(other.keys).isdisjoint(new.keys)
        if shares_key:
            raise JoinRefused(f"the keys of {new.name} are those of another node: {REJOIN_HINT}")

    # Every registration also writes one shared lock object. Two concurrent joins therefore conflict, and cannot both
    # pass the checks above with the same name or keys.
    lock = build_write(RegistrationLock(), state.tables[REGISTRATION_LOCK].objects.get("cluster"))
    transactions = [build_write(new, None, f"node {new.name} gets its identity"), lock]
    if new.role is NodeRole.VOTER and (key_sharing := vault.plan_data_key_sharing(state, new.keys)):
        transactions.append(key_sharing)
    return reduce(Transaction.merge, transactions)
