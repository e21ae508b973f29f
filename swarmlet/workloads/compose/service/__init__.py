"""A service's keys, a file a concept: what Compose allows, what is read of it, and what that means together."""
