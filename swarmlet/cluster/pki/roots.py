"""The roots in the log, and their rotation.

Rules:
- A rotation adds a root, which signs from then on. Every node then renews its certificate.
- An older root retires when its overlap is over and no live node shows a certificate of it.
- A root whose key a former holder of the data key may know is replaced without overlap.
"""

from collections.abc import Collection
from functools import reduce

from swarmlet.cluster.pki.authority import ClusterCa
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.model.authority import NODE_CERTIFICATES, ROOTS, RootCa
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, write


class AuthorityRefused(SwarmletError):
    """The cluster's authority can't do that in its present state."""


def roots_of(state: ClusterState) -> list[Versioned[RootCa]]:
    """The one that signs comes first."""
    return sorted(state.tables[ROOTS].objects.values(), key=lambda each: -each.value.number)


def signing_root(state: ClusterState) -> RootCa:
    """Raises `AuthorityRefused`."""
    if not (roots := roots_of(state)):
        raise AuthorityRefused("this node has not received the cluster's CA yet: try again")
    return roots[0].value


def signer_of(state: ClusterState, vault: Vault) -> ClusterCa:
    """Raises `AuthorityRefused`; and `SecretLost` on a node without the data key."""
    root = signing_root(state)
    return ClusterCa(root.certificate, vault.open(state, root.private_key), root.cross_signed)


def new_root(state: ClusterState, vault: Vault, now: float, overlap_s: float = 0.0) -> Transaction:
    """The first root, or the next. The vault must be ready to seal (`Vault.needs`)."""
    older = roots_of(state)
    made = ClusterCa.generate(signer_of(state, vault) if older else None)
    sealed = vault.seal(state, made.private_key)
    root = RootCa(
        id=made.id,
        number=older[0].value.number + 1 if older else 1,
        certificate=made.certificate,
        cross_signed=made.cross_signed,
        private_key=sealed,
        first_sealed_by=sealed.by,
        made_at=now,
    )
    end = now + overlap_s
    retiring = (each.changed(retires_at=min(each.value.retires_at or end, end)) for each in older)
    return reduce(Transaction.plus, retiring, write(root, None, f"make root {root.id} of the certificate authority"))


def is_exposed(root: RootCa) -> bool:
    return root.private_key.by != root.first_sealed_by


def retirement(state: ClusterState, live: Collection[NodeId], now: float) -> Transaction | None:
    shown = {each.value.root for node, each in state.tables[NODE_CERTIFICATES].objects.items() if node in live}
    for root in roots_of(state)[1:]:
        if (root.value.retires_at or now) <= now and root.value.id not in shown:
            return root.deleted(f"retire root {root.value.id} of the certificate authority")
    return None
