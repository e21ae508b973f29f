"""Consensus: elections, replication, membership changes, snapshots and linearizable reads, as one pure core.

    raft = Raft(node_id, RaftSettings(), restored, rng, now)
    for effect in raft.step(Tick(), now):
        ...  # send, persist, apply: see `events`

`core` is the door. `server`, `follower`, `elections`, `leader` are the roles and what they share; `log`, `membership`,
`replication` and `rounds` hold one idea each. The shell's duties: tick several times in an election timeout, carry out
the effects in their order, and feed `PersistDone` once a write is synced.
"""
