"""Sessions with tasks, as `client.sessions`: exec, attach, debug, copying and port forwarding."""
