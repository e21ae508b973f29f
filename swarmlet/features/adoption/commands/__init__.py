"""`swarmlet adopt`, which runs as root on the Docker host."""
