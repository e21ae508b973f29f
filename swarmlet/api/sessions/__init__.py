"""The API's side of sessions: the client's connection, the way from a worker to a voter, and the security policy."""
