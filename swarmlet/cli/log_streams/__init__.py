"""Reads the logs of several tasks as one stream, for `swarmlet logs` and `swarmlet job logs`."""
