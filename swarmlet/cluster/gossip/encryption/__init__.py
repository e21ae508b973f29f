"""Gossip without a shared key: who signs, the handshake of two nodes, and the seal of their datagrams."""
