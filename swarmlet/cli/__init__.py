"""The `swarmlet` command line. It calls the HTTP API of any node and depends only on the API's schema."""
