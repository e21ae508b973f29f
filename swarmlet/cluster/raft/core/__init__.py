"""Raft as a pure state machine: elections, replication, membership changes, snapshots and linearizable reads.

    raft = Raft(node_id, RaftSettings(), restored, rng, now)
    for effect in raft.step(Tick(), now):
        ...  # send, persist, apply: see `events`

`raft` is the entry point. `follower`, `elections` and `leader` implement the roles, and `server` holds their shared
state. The I/O shell must tick several times per election timeout, execute the effects in order, and deliver
`PersistDone` once a write is synced.
"""
