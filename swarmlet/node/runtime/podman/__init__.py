"""Containers by a Podman engine (4.3 or later), over its socket."""
