"""Calls, notifications and streams of items, all on one connection between two agents."""
