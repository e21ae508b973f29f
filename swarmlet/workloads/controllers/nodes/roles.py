"""Promote, demote and remove nodes, as transactions.

- A removed node's identity is kept, so peers keep rejecting it. Its `Node` is deleted, so its tasks are replaced at
  once.
- Peers reject a removed voter before Raft has dropped it, so the other voters must form a live majority.
- Each change is guarded by all voters' identities, so concurrent changes cannot remove too many.
- A former voter knows the current CA keys. Its identity records which (`pki.peer_gate`).
"""

from collections.abc import Iterable, Mapping
from itertools import chain

from swarmlet.model.authority import ROOTS
from swarmlet.model.frozen import FieldOf
from swarmlet.model.identity import IDENTITIES, NodeIdentity, NodeRole, root_digest
from swarmlet.model.ids import NodeId, describe_peer_ports
from swarmlet.model.objects import NODES
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind, resolve_node_id
from swarmlet.workloads.controllers.voters import VOTER_LIST, has_majority

VOTER_REMOVED_WARNING = (
    "{name} was a voter, so it could read all secrets. The cluster therefore rotates its data key and CA. If the "
    "host may be compromised, also rotate every secret and the keys of ingress certificates, and look for nodes, "
    "join tokens and API tokens that you did not create"
)


def build_role_change(state: ClusterState, observed: ObservedState, name: str, role: NodeRole) -> Transaction:
    """Return the transaction that promotes or demotes a node. Raises `AdmissionError`."""
    stored = find_node_identity(state, name)
    reason = f"node {stored.value.name}: role {role}"
    if stored.value.role is role:
        return Transaction((), (), reason=f"{reason} (unchanged)")
    node_id = stored.value.node

    # The other nodes must be able to connect to a voter, since it may become the leader.
    peer = observed.nodes.get(node_id)
    if role is NodeRole.VOTER and peer is not None and peer.connectivity.is_outbound_only:
        ports = describe_peer_ports(peer.address.port)
        message = f"{peer.name} accepts no connections, so it cannot vote: forward {ports} to it, and restart its agent"
        raise AdmissionError(AdmissionRefusal("outbound-only", stored.key, message, RefusalKind.CONFLICT))

    # Only the role is stored here. The leader then adjusts the Raft membership (see `voters`).
    steps = [_update_identity(state, stored, role=role)]
    is_demotion = role is NodeRole.NODE  # the role of a worker, which never votes
    if is_demotion:
        _check_another_can_lead(state, observed, stored.value)
        steps += _remove_from_voter_list(state, node_id)
    # The `Node` object has a copy of the role. It exists only once the leader has seen the node alive.
    if node_id in state.nodes:
        steps.append(state.nodes[node_id].build_update(is_worker=is_demotion))
    return _guarded_transaction(state, node_id, steps, reason)


def build_node_removal(
    state: ClusterState, observed: ObservedState, quorums: Iterable[frozenset[NodeId]], name: str, now: float
) -> Transaction:
    """Return the transaction that removes a node from the cluster. Raises `AdmissionError`.

    `quorums` holds the current voter set, or both sets during joint consensus.
    """
    stored = find_node_identity(state, name)
    node_id = stored.value.node
    name = stored.value.name  # the caller may have given the id
    if stored.value.role is NodeRole.VOTER:
        _check_another_can_lead(state, observed, stored.value)

    # Peers reject a removed node's connections as soon as this commits, while Raft still counts it as a voter. So the
    # other voters must be able to form a majority without it.
    other_live_nodes = _live_members(state, observed) - {node_id}
    if any(node_id in voters and not has_majority(voters, other_live_nodes) for voters in quorums):
        message = (
            f"without {name} the cluster would lose quorum and accept no more changes: start the other voters, or "
            f"run `swarmlet machine demote {name}` first"
        )
        raise AdmissionError(AdmissionRefusal("no-quorum", stored.key, message, RefusalKind.CONFLICT))

    # The identity is kept and marked as removed, so that peers keep rejecting the node. Deleting the `Node` object
    # makes the leader replace its tasks at once.
    steps = [_update_identity(state, stored, is_removed=True, removed_at=now)]
    steps += _remove_from_voter_list(state, node_id)
    if node_id in state.nodes:
        steps.append(state.nodes[node_id].build_delete())
    return _guarded_transaction(state, node_id, steps, f"node {name}: removed")


def find_node_identity(state: ClusterState, name: str) -> Versioned[NodeIdentity]:
    """Look up a node identity by name or id, even if the node joined but never ran. Raises `AdmissionError`."""
    members = _members(state)
    # Each candidate is (name, is up). All are passed as up, so that none is preferred if several share the name.
    candidates = {id_: (stored.value.name, True) for id_, stored in members.items()}
    return members[resolve_node_id(name, candidates)]


def _members(state: ClusterState) -> Mapping[NodeId, Versioned[NodeIdentity]]:
    """Return the identities of all nodes that have joined and were not removed."""
    return {id_: stored for id_, stored in state.identities.items() if not stored.value.is_removed}


def _live_members(state: ClusterState, observed: ObservedState) -> frozenset[NodeId]:
    return frozenset(id_ for id_ in _members(state) if observed.liveness(id_) is Liveness.ALIVE)


def _check_another_can_lead(state: ClusterState, observed: ObservedState, leaving: NodeIdentity) -> None:
    """Raise `AdmissionError` unless another live node has the role voter, and so could become the leader."""
    other_live_nodes = _live_members(state, observed) - {leaving.node}
    if not any(state.role_of(node) is NodeRole.VOTER for node in other_live_nodes):
        message = f"{leaving.name} is the last live node with the role voter: `swarmlet machine promote` another first"
        raise AdmissionError(AdmissionRefusal("last-voter", leaving.key, message, RefusalKind.CONFLICT))


def _update_identity(
    state: ClusterState, stored: Versioned[NodeIdentity], **fields: FieldOf[NodeIdentity]
) -> Transaction:
    """Return the transaction that changes the given fields of a node's identity."""
    if stored.value.role is NodeRole.VOTER:
        # Voters hold the private keys of the cluster's root certificates, and a demoted or removed voter may have kept
        # them. Record which roots it knew.
        roots = state.tables[ROOTS].objects.values()
        fields["known_roots"] = tuple(sorted(root_digest(root.value.certificate) for root in roots))
    return stored.build_update(**fields)


def _remove_from_voter_list(state: ClusterState, node: NodeId) -> list[Transaction]:
    """Return the transactions that take a node off the operator's list of voters, if it is on that list."""
    voter_list = state.voter_list
    if voter_list is None or node not in voter_list.value.nodes:
        return []
    remaining_voters = tuple(voter for voter in voter_list.value.nodes if voter != node)
    if not remaining_voters:
        # Without a list, the leader selects the voters automatically again.
        return [voter_list.build_delete()]
    return [voter_list.build_update(nodes=remaining_voters)]


def _guarded_transaction(state: ClusterState, node: NodeId, steps: list[Transaction], reason: str) -> Transaction:
    """Merge the steps into a transaction that commits only if no voter's identity has changed meanwhile.

    Otherwise two concurrent removals could each pass the quorum check and together remove too many voters.
    """
    guarded_keys = {IDENTITIES + node, NODES + node, VOTER_LIST}
    for identity in _members(state).values():
        if identity.value.role is NodeRole.VOTER:
            guarded_keys.add(identity.key)
    guards = tuple(RevisionPrecondition(key, state.revision_of(key)) for key in sorted(guarded_keys))
    operations = chain.from_iterable(step.operations for step in steps)
    return Transaction(guards, tuple(operations), reason=reason)
