"""The placement controller: assign new tasks to nodes, preempt lower priorities and rebalance."""
