"""`swarmlet backup`, and restoring a stack or a cluster from a backup repository."""
