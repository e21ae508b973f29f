"""The audit log: each node keeps what it has done and refused, and a voter gathers it from all (decision 174)."""
