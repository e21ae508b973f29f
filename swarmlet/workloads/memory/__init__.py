"""What the cluster remembers of a stack (`model.stack_memory`), and the risks that follow from it."""
