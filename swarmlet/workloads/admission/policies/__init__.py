"""Security policies: levels (`standards`), additional `requirements` and their `enforcement`."""
