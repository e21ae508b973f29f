"""Membership, failure detection and per-node records, as a pure core: SWIM with Lifeguard, plus versioned records.

`Gossip` takes events and returns effects. See `gossip` for its components and `settings` for its parameters.
"""
