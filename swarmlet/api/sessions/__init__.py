"""The server side of interactive sessions: the HTTP upgrade and security policy checks."""
