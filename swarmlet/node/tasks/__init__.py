"""The lifecycle of one task on a node: observed state, state machine and the runner that executes its effects."""
