"""A deployment's temporary clone expires unless it is renewed, so it cannot outlive work that the cluster forgets."""

from swarmlet.model.clones import Clone
from swarmlet.model.transaction import Transaction, Versioned

CLONE_TTL_S = 1800.0
RENEWAL_INTERVAL_S = 300.0


def is_renewal_due(clone: Clone, now: float) -> bool:
    """Return whether the expiry of a clone that is still in use must be postponed."""
    return (clone.expires_at or 0.0) <= now + CLONE_TTL_S - RENEWAL_INTERVAL_S


def build_renewal(stored: Versioned[Clone], now: float) -> Transaction:
    """Return the transaction that postpones a clone's expiry."""
    return stored.build_update("renew a temporary clone", expires_at=now + CLONE_TTL_S)
