"""The agent process: `process` runs it, and `agent` assembles it from `components`."""
