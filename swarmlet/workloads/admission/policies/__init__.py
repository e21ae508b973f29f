"""Security policies: levels (`standards`), additional `requirements`, custom CEL rules and their `enforcement`."""
