"""Gossip security: message signatures, the pairwise key handshake and datagram encryption."""
