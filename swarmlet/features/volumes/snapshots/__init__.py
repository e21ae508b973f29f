"""The snapshots on a node: their lifetimes and deletion, points in time, and the cost of a new one."""
