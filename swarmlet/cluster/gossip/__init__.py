"""Cluster membership by gossip: the I/O shell around the pure gossip core."""
