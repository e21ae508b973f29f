"""Deployments: every change of a stack as a stored record, which the leader drives from its plan to its outcome."""
