"""Root CA lookup and rotation.

- A rotation adds a root, which signs from then on. Every node then renews its certificate.
- An old root is retired when its overlap period has ended and no live node uses a certificate from it.
- A root whose key may be known to a former holder of the data key is replaced without overlap.
"""

from collections.abc import Collection

from swarmlet.cluster.pki.authority import ClusterCa
from swarmlet.cluster.pki.vault import Vault, has_former_holder
from swarmlet.errors import SwarmletError
from swarmlet.model.authority import NODE_CERTIFICATES, ROOTS, RootCa
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write


class CaOperationRefused(SwarmletError):
    """The cluster CA cannot perform the operation in its current state."""


def list_root_cas(state: ClusterState) -> list[Versioned[RootCa]]:
    """Return the cluster's root CAs, newest first. The first one signs."""
    return sorted(state.tables[ROOTS].objects.values(), key=lambda root: -root.value.number)


def signing_root(state: ClusterState) -> RootCa:
    """Return the root CA that signs new certificates. Raises `CaOperationRefused`."""
    if not (roots := list_root_cas(state)):
        raise CaOperationRefused("this node has not received the cluster's CA yet: try again")
    return roots[0].value


def load_signing_ca(state: ClusterState, vault: Vault) -> ClusterCa:
    """Decrypt the signing root's key and return the CA.

    Raises `CaOperationRefused`, or `SecretUndecryptable` on a node without the data key.
    """
    root = signing_root(state)
    return ClusterCa(root.certificate, vault.decrypt(state, root.private_key), root.cross_signed)


def build_new_root_ca(state: ClusterState, vault: Vault, now: float, overlap_s: float = 0.0) -> Transaction:
    """Build the transaction that creates a root CA and schedules the retirement of older ones.

    The vault must have a usable data key (`Vault.plan_missing_data_key`).
    """
    older = list_root_cas(state)
    authority = ClusterCa.generate(load_signing_ca(state, vault) if older else None)
    encrypted_key = vault.encrypt(state, authority.private_key)
    root = RootCa(
        id=authority.id,
        number=older[0].value.number + 1 if older else 1,
        certificate=authority.certificate,
        cross_signed=authority.cross_signed,
        private_key=encrypted_key,
        first_encrypted_by=encrypted_key.by,
        created_at=now,
    )

    # Schedule each older root's retirement for the end of the overlap, unless it is already due earlier.
    overlap_ends_at = now + overlap_s
    transaction = build_write(root, None, f"create root CA {root.id}")
    for old_root in older:
        retires_at = min(old_root.value.retires_at or overlap_ends_at, overlap_ends_at)
        transaction = transaction.merge(old_root.build_update(retires_at=retires_at))
    return transaction


def is_root_key_exposed(root: RootCa) -> bool:
    """Return whether a former voter or backup recipient may know this root's private key.

    The private key is stored encrypted with a data key, which is rotated when one of its holders leaves. A root that
    was re-encrypted with another data key was therefore readable to a former holder.
    """
    return root.private_key.by != root.first_encrypted_by


def is_root_compromised(state: ClusterState, root: RootCa) -> bool:
    """Return whether a former voter or backup recipient may know this root's private key.

    Unlike `is_root_key_exposed`, this is true as soon as the holder has left, before the data key has been rotated.
    """
    return is_root_key_exposed(root) or has_former_holder(state, root.private_key)


def build_root_retirement(state: ClusterState, live_nodes: Collection[NodeId], now: float) -> Transaction | None:
    """Build the transaction that deletes an old root whose overlap has ended and that no live node uses, if any."""
    certificates = state.tables[NODE_CERTIFICATES].objects
    roots_in_use = {record.value.root for node, record in certificates.items() if node in live_nodes}
    for root in list_root_cas(state)[1:]:  # the first is the signing root
        # An old root without a retirement time has no overlap to wait for.
        is_due = not root.value.retires_at or root.value.retires_at <= now
        if is_due and root.value.id not in roots_in_use:
            return root.build_delete(f"retire root CA {root.value.id}")
    return None
