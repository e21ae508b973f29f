"""Relays: TCP connections tunnelled to a task on a peer's host, one at a time per pooled mTLS connection."""
