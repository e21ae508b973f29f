"""Isolated clones of running stacks, with their data."""
