"""Who is alive, and what each node says of itself: SWIM with Lifeguard, and versioned records, as a pure core.

`Gossip` takes events and returns effects; see `core` for its parts and `settings` for its parameters.
"""
