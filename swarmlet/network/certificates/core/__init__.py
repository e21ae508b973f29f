"""Which certificates the cluster needs, and how it comes by them."""
