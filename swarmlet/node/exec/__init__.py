"""Session protocol between client and node for exec, attach, debug, file copy and port forwarding. No I/O."""
