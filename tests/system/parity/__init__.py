"""Projects and tools for comparing swarmlet with Docker Compose at run time."""
