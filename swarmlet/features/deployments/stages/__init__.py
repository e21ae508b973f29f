"""The work between a deployment's activation and its first new task: its snapshot, stops and conversions.

All modules are pure, and `core.progress` calls them in order. The stage before the activation is `rehearsal`.
"""
