"""Networking for tasks: service discovery, load balancing, network policy, ingress and TLS certificates."""
