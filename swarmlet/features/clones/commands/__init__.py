"""`swarmlet preview`: clone a stack, and list its clones."""
