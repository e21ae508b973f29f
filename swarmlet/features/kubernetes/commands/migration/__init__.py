"""`swarmlet kubernetes migrate`. `core` decides, `workflow` orders the steps, and the rest drives programs."""
