"""Connections that are passed on to a task of the peer's host, one at a time on a connection between two hosts."""
