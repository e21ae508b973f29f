"""The indexed view of the cluster that a reconcile pass reads: tasks with their statuses, slots and pods."""
