"""The one way in which an agent connects to an address that a user has supplied.

`rules` decides which addresses may be called, and through which proxy. `http` and `sockets` apply that to the agent's
own connections, and `guard` to those of its child programs. See docs/internals/design/outbound.md.
"""
