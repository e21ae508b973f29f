"""Rollbacks of a stack's code and restores of its data: what they return to, what they lose, and their transactions.

All modules are pure. `routes` serves a user's request, and `automatic` undoes a failed deployment unasked.

- `rollback` returns all services to an earlier deployment, and `rollback_requests` chooses the one that a user means.
- `detached_data` finds the volumes that a rollback or a deploy would leave behind.
- `timeline` lists and chooses restore points, `restores` plans the return to one, and `losses` says what that costs.
- `quiescence` and `traffic` decide whether a restore would lose nothing, so that the cluster may do it by itself.
"""
