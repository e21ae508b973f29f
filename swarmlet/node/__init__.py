"""Node-local task management: reconciliation with the container runtime, health probes and restarts with backoff.

Restarts do not depend on the leader, so a partitioned node keeps its tasks running.
"""
