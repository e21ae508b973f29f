"""One service: its rollout, the tasks that it stops, and the slots that wait for a task."""
