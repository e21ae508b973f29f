"""What `swarmlet init` and `swarmlet join` do to a host: its configuration, its data directory, its service."""
