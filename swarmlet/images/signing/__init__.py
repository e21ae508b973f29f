"""Signed images: a client of registries, and the verification of signatures."""
