"""Gossip security: message signatures and pairwise datagram encryption."""
