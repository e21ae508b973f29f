"""Container runtime backed by the API socket of Podman 4.3 or later."""
