"""The work before a deployment's first new task: its snapshot, stops, conversions or restore.

All modules are pure, and `core.progress` calls them in order. The stage before the activation is `rehearsal`.
"""
