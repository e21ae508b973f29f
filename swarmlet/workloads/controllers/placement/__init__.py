"""Where new tasks go, who gives way to them, and which tasks move to make the cluster even."""
