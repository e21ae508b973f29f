"""Clones: the isolated copies of stacks in which previews, rehearsals and backup tests run.

`requests` and `creation` plan a clone, `stack_copies` deploys it with its data, and `lifecycle` completes and removes
it. `following` keeps it as restricted as its parent. `ClusterState.purpose_of` tells a clone from production.
"""
