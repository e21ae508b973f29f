"""Workload management: Compose parsing, admission, scheduling, controllers, secrets and Kubernetes export."""
