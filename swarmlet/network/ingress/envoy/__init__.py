"""Envoy as the front proxy of the embedded ingress engine (`ingress.engine = "envoy"`).

Envoy owns the ports, handles TLS and HTTP/1 to HTTP/3, and sends requests directly to tasks. Requests that Envoy cannot
handle identically go to the embedded engine over a Unix socket, so both engines follow the same rules.

`routes`, `clusters` and `listeners` generate the configuration, `files` keeps it up to date, `process` runs Envoy, and
`front` supervises it.
"""
