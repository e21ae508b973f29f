"""How a node gets its certificate, renews it, and learns whom to trust."""
