"""What is due: a node's renewal, an alarm, and the leader's next change of the authority."""

from collections.abc import Collection

from swarmlet.cluster.pki.authority import ALARM_AFTER_S, DAY_S, LIFE_S, RENEW_AFTER_S, NodeCertificate
from swarmlet.cluster.pki.joining import RECOVER, day
from swarmlet.cluster.pki.roots import is_exposed, new_root, retirement, roots_of
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.authority import JOIN_TOKENS, NODE_CERTIFICATES
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

TOKENS_KEPT_S = DAY_S
"""After its end, so that whoever comes late hears why."""


def is_due(shown: NodeCertificate, trusted: TrustedNodes, signing_root: str, now: float) -> bool:
    is_old = now >= shown.signed_at + RENEW_AFTER_S or not shown.is_valid_at(now)
    return is_old or shown.root != signing_root or shown.role is not trusted.role_of(shown.node)


def own_alarm(shown: NodeCertificate, now: float) -> str:
    if now > shown.ends_at:
        return (
            f"this node's certificate ended on {day(shown.ends_at)} and its clock says {day(now)}: "
            f"if the clock is wrong, set it; {RECOVER}"
        )
    if not shown.is_valid_at(now):
        return f"this node's clock says {day(now)}, before its certificate of {day(shown.signed_at)}: set the clock"
    if now > shown.signed_at + ALARM_AFTER_S:
        return f"this node's certificate was not renewed and ends on {day(shown.ends_at)}"
    return ""


def alarms(state: ClusterState, trusted: TrustedNodes, own: NodeId, now: float) -> list[str]:
    """Of the other nodes, also of those that are away."""
    in_use = state.tables[NODE_CERTIFICATES].objects
    others = (each for each in trusted.identities.values() if each.node != own and not each.is_removed)
    return [
        f"the certificate of {each.name} was not renewed and is valid until {day(ends_at)}: "
        f"start its agent, or run `swarmlet node rm {each.name}`"
        for each in others
        if each.node in in_use and now > (ends_at := in_use[each.node].value.ends_at) - LIFE_S + ALARM_AFTER_S
    ]


def next_change(state: ClusterState, vault: Vault, awaited: Collection[NodeId], now: float) -> Transaction | None:
    """`awaited`: the nodes that must have renewed before a root retires."""
    if not (roots := roots_of(state)):
        return None
    if is_exposed(roots[0].value):
        return new_root(state, vault, now)
    ended = (each for each in state.tables[JOIN_TOKENS].objects.values() if now > each.value.ends_at + TOKENS_KEPT_S)
    return retirement(state, awaited, now) or next((each.deleted("forget an old join token") for each in ended), None)
