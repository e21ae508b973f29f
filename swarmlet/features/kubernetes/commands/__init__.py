"""`swarmlet kubernetes export`, `migrate` and `unlock`."""
