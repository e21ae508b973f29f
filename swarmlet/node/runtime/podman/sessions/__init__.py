"""Interactive container sessions over Podman's API: exec, attach, debug and file copy."""
