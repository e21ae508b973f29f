"""Take over a Compose project that runs under Docker on a node: `swarmlet adopt`."""
