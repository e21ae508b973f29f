"""Runtimes: what runs containers on a node, behind the one small interface in `interface`.

`podman` drives a Podman engine, `process` runs plain processes with the same life cycle. Both pass the same contract
tests, as does the one that the tests keep in memory.
"""
