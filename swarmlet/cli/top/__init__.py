"""`swarmlet top` on a terminal: tasks, services and nodes on a full screen."""
