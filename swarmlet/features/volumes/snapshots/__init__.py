"""The snapshots on a node: for how long each kind is kept, their deletion, points in time, and the cost of a new one.

`model.snapshot_names` builds and parses their names. `lifetimes` has the table of kinds. `collector` applies it as time
passes, and `space` when a disk fills up. `storage.snapshots` copies the files.
"""
