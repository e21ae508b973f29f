"""Runs the pure controllers while this node is the Raft leader."""
