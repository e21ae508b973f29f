"""Drives the gossip core, and looks after what it can't know: hosts without an agent, a cluster yet to be formed."""
