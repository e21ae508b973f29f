"""What a client and a node say to each other in a session: exec, attach, debug, copying and port forwarding. Pure."""
