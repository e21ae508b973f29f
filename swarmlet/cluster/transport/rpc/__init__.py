"""RPC between two agents: calls, notifications and streams, multiplexed on one connection."""
