"""The interactive full-screen view of `swarmlet top`, with tasks, services and nodes."""
