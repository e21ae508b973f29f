"""Authenticated gossip: who signs, the handshake of two nodes, and the seal of their datagrams."""
