"""Drives alerts: every node measures itself, the leader keeps incidents, and notifications go out."""
