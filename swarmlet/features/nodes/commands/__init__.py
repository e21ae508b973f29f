"""`swarmlet status`, `cluster`, and the commands of `machine` that change a node's record."""
