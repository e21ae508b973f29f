"""Cluster membership and consensus: Raft, the replicated store, gossip, peer transport, node identity and audit."""
