"""Hooks for a peer network that runs without an agent around it."""

from swarmlet.cluster.transport import PeerHooks

TRUSTING_HOOKS = PeerHooks(
    is_authorized=lambda _peer, _rpc: True,
    list_gateways=list,
    is_alive=lambda _node: False,
    list_warm_peers=list,
    on_join=None,
)
"""Every peer may call every RPC. There are no tunnels or joins, and no connections are dialled in advance."""
