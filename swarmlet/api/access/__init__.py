"""Who may use the API.

`tls` protects a connection and `callers` says what it proves. `gate` authenticates a request, `limits` counts it,
`rights` authorizes it, and on a worker `forwarding` passes it to a voter. `middleware` puts them in this order.
"""
