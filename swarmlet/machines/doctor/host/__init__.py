"""Whether this host is fit to be a node. It needs no agent."""
