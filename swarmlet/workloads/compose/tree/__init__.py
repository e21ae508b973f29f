"""A Compose file's text as a tree of values, each with its place: YAML, aliases, variables; and env files."""
