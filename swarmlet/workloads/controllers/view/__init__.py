"""One pass sees the cluster here, indexed: tasks with what their nodes say of them, slots, pods."""
