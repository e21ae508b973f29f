"""The audit log: each node records the actions it performed or refused, and a voter aggregates the records."""
