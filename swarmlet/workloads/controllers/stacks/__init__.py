"""Stack and service commands as transactions, with diffs and dry runs, and a stack's deployments, outcomes and holds.

Rollbacks and restores of a whole stack are in `features.deployments.undo`.
"""
