"""Programs that run in tasks, by the host's own Python: they need nothing but its standard library (`lab.tasks`)."""
