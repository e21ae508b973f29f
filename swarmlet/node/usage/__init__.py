"""CPU and memory usage and application metrics of this node's tasks."""
