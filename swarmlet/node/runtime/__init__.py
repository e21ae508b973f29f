"""Container runtimes behind the common interface in `interface`.

`podman` drives a Podman engine; `process` runs plain processes with the same lifecycle. Both pass the same contract
tests as the in-memory test runtime.
"""
