"""Stack and service commands as transactions, with diffs and dry runs, a stack's history and its holds.

Rollbacks and restores of a whole stack are in `features.deployments.undo`.
"""
