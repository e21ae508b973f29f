"""Hooks and a budget for a peer network that runs without an agent around it."""

from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet.cluster.transport import PeerHooks

USUAL_DESCRIPTOR_LIMIT = 1_024

TRUSTING_HOOKS = PeerHooks(
    is_authorized=lambda _peer, _rpc: True,
    list_gateways=list,
    is_alive=lambda _node: False,
    list_warm_peers=list,
    on_join=None,
)
"""Every peer may call every RPC. There are no tunnels or joins, and no connections are dialled in advance."""


def a_connection_budget() -> ConnectionBudget:
    """Return the budget of a process with the usual Linux limit on file descriptors."""
    return ConnectionBudget.from_descriptor_limit(USUAL_DESCRIPTOR_LIMIT)
