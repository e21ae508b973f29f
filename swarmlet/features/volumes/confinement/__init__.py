"""The limits that a node enforces on copies of stacks, without the leader. `core/confinement.py` has the rules."""
