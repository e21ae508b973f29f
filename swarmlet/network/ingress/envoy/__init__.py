"""Envoy in front of the embedded engine (`ingress.engine = "envoy"`). Decision record 0140.

Envoy owns the ports, speaks TLS and HTTP/1 to 3, and takes requests straight to tasks. A request that needs more than
Envoy can say in the same way goes to the embedded engine, by a Unix socket. So both engines follow the same rules.

`routes`, `clusters` and `listeners` make its configuration; `files` keeps that up to date; `process` runs Envoy, and
`front` looks after it.
"""
