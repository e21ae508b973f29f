"""What a node finds out about its tasks, and keeps of their deaths (`model.evidence`)."""
