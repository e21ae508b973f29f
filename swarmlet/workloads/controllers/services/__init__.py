"""The service controller: rollouts, evictions, tasks to stop and slots to fill."""
