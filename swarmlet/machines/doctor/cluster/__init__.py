"""Whether the nodes work together, as one voter finds out."""
