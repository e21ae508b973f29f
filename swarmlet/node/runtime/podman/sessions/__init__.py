"""Sessions with containers, by the API of the engine: `programs` (exec, attach, debug) and `copying`."""
