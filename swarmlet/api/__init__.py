"""The HTTP API that every node serves under `/v1`, from its in-memory state.

`resources/` holds the routes, and `schema/` the request and response models, which the CLI shares. Each response is
built from one `peer.ClusterSnapshot`. `requests` has helpers for handlers, and `problems` formats errors (RFC 9457).
"""
