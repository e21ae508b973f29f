"""Join tokens of the form `swjoin1-HASH-SECRET`.

The hash pins the root CA, so a host can authenticate the cluster first.

Only a hash of the secret is stored. A token becomes invalid when it expires, is used up or revoked, when its root is
retired or compromised, and when a node that joined with it is removed, since that node may have kept it.
"""

import hashlib
import hmac
import re
import secrets
from collections.abc import Mapping
from typing import NamedTuple, Self

from swarmlet.cluster.pki.authority import fingerprint
from swarmlet.cluster.pki.roots import CaOperationRefused, is_root_compromised, signing_root
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.errors import SwarmletError
from swarmlet.model.authority import JOIN_TOKENS, ROOTS, JoinToken
from swarmlet.model.identity import NodeRole
from swarmlet.model.state import ClusterState
from swarmlet.model.token_formats import JOIN_TOKEN_PREFIX
from swarmlet.model.transaction import Versioned

PREFIX = JOIN_TOKEN_PREFIX + "1"
SECRET_BYTES = 16
ID_DIGITS = 12
TOKENS_MAX = 1_000


class BadJoinToken(SwarmletError):
    """The text is not a well-formed join token."""

    def __init__(self) -> None:
        super().__init__(
            f"not a valid join token: copy the whole token {PREFIX}-… that `swarmlet cluster join-token create` prints"
        )


class ParsedJoinToken(NamedTuple):
    """The parts of a join token: root CA hash and secret."""

    root_hash: bytes
    secret: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a join token string. Raises `BadJoinToken`."""
        if (match := re.fullmatch(PREFIX + "-([0-9a-f]{64})-([0-9a-f]{32})", text.strip())) is None:
            raise BadJoinToken
        return cls(bytes.fromhex(match[1]), match[2])


class JoinTokenOptions(NamedTuple):
    """The role, lifetime, use limit and node labels for a new join token."""

    role: NodeRole
    ttl_s: float
    uses: int
    labels: Mapping[str, str] = {}


def create_join_token(state: ClusterState, options: JoinTokenOptions, now: float) -> tuple[str, JoinToken]:
    """Create a join token, and return the token string and the record to store. Raises `CaOperationRefused`."""
    if len(state.tables[JOIN_TOKENS].objects) >= TOKENS_MAX:
        raise CaOperationRefused(f"the cluster has {TOKENS_MAX} join tokens: create fewer, with more --uses each")
    root = signing_root(state)
    secret = secrets.token_hex(SECRET_BYTES)
    if is_root_compromised(state, root):
        raise CaOperationRefused("the CA is being rotated, which would end the new token: try again in a moment")

    stored = JoinToken(
        id=_hash_secret(secret)[:ID_DIGITS],
        secret_hash=_hash_secret(secret),
        root=root.id,
        role=options.role,
        labels=dict(options.labels),
        expires_at=now + options.ttl_s,
        uses=options.uses,
    )
    return f"{PREFIX}-{fingerprint(root.certificate).hex()}-{secret}", stored


def find_join_token(state: ClusterState, secret: str) -> Versioned[JoinToken] | None:
    """Return the stored join token that matches a secret, or None."""
    # A token's ID is the beginning of its secret's hash. The whole hash is then compared in constant time.
    token = state.tables[JOIN_TOKENS].objects.get(_hash_secret(secret)[:ID_DIGITS])
    return token if token and hmac.compare_digest(token.value.secret_hash, _hash_secret(secret)) else None


def token_rejection_reason(token: JoinToken, state: ClusterState, trusted: TrustedNodes, now: float) -> str:
    """Return why a token is invalid, worded to follow "the token is", or an empty string if it is valid."""
    root = state.tables[ROOTS].objects.get(token.root)
    reasons = {
        "revoked": token.is_revoked,
        "known to a removed node": any(trusted.role_of(node) is None for node in token.used_by),
        "expired": now >= token.expires_at,
        "used up": len(token.used_by) >= token.uses,
        "from a retired root CA": root is None or is_root_compromised(state, root.value),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def list_valid_tokens(state: ClusterState, now: float) -> set[str]:
    """Return the ids of the join tokens that a host could still use."""
    trusted = TrustedNodes.from_state(state)
    tokens = state.tables[JOIN_TOKENS].objects
    rejections = {id_: token_rejection_reason(token.value, state, trusted, now) for id_, token in tokens.items()}
    return {id_ for id_, rejection in rejections.items() if not rejection}


def _hash_secret(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
