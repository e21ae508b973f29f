"""Decisions about certificate renewal, expiry warnings and CA maintenance."""

from collections.abc import Collection

from swarmlet.cluster.pki.authority import ALARM_AFTER_S, CERTIFICATE_LIFETIME_S, DAY_S, RENEW_AFTER_S, NodeCertificate
from swarmlet.cluster.pki.joining import RECOVER_HINT
from swarmlet.cluster.pki.roots import build_new_root_ca, build_root_retirement, is_root_key_exposed, list_root_cas
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.authority import JOIN_TOKENS, NODE_CERTIFICATES
from swarmlet.model.ids import NodeId
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

TOKEN_RETENTION_S = DAY_S
"""How long an expired join token is kept, so that a host that uses it is told "expired" instead of "unknown"."""


def is_renewal_due(certificate: NodeCertificate, trusted: TrustedNodes, signing_root: str, now: float) -> bool:
    """Return whether a node certificate needs renewal because of its age, its root or a changed role."""
    is_old = now >= certificate.signed_at + RENEW_AFTER_S or not certificate.is_valid_at(now)
    return is_old or certificate.root != signing_root or certificate.role is not trusted.role_of(certificate.node)


def local_certificate_warning(certificate: NodeCertificate, now: float) -> str:
    """Return a warning about this node's certificate validity, or an empty string."""
    if now > certificate.expires_at:
        return (
            f"this node's certificate expired on {format_time(certificate.expires_at, 'day')} "
            f"and its clock says {format_time(now, 'day')}: "
            f"if the clock is wrong, set it; {RECOVER_HINT}"
        )
    if not certificate.is_valid_at(now):
        return (
            f"this node's clock says {format_time(now, 'day')}, before its certificate of "
            f"{format_time(certificate.signed_at, 'day')}: set the clock"
        )
    if now > certificate.signed_at + ALARM_AFTER_S:
        return f"this node's certificate was not renewed and expires on {format_time(certificate.expires_at, 'day')}"
    return ""


def peer_certificate_warnings(state: ClusterState, trusted: TrustedNodes, local_node: NodeId, now: float) -> list[str]:
    """Return warnings about other nodes, including offline ones, whose certificates are overdue for renewal."""
    in_use = state.tables[NODE_CERTIFICATES].objects
    warnings = []
    for identity in trusted.identities.values():
        if identity.node == local_node or identity.is_removed or identity.node not in in_use:
            continue
        expires_at = in_use[identity.node].value.expires_at
        issued_at = expires_at - CERTIFICATE_LIFETIME_S
        if now > issued_at + ALARM_AFTER_S:
            warnings.append(
                f"the certificate of {identity.name} was not renewed and is valid until "
                f"{format_time(expires_at, 'day')}: start its agent, or run "
                f"`swarmlet machine rm --force {identity.name}`"
            )
    return warnings


def plan_ca_maintenance(
    state: ClusterState, vault: Vault, live_nodes: Collection[NodeId], now: float
) -> Transaction | None:
    """Return the next CA maintenance transaction: rotate an exposed root, retire an old one, or delete a token.

    An old root is not retired while one of `live_nodes` still uses a certificate that it issued.
    """
    if not (roots := list_root_cas(state)):
        return None
    if is_root_key_exposed(roots[0].value):
        return build_new_root_ca(state, vault, now)
    if retirement := build_root_retirement(state, live_nodes, now):
        return retirement
    for token in state.tables[JOIN_TOKENS].objects.values():
        if now > token.value.expires_at + TOKEN_RETENTION_S:
            return token.build_delete("delete an old join token")
    return None
