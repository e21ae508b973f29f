"""Security policies: the levels (`standards`), further `requirements`, rules in CEL, and their `enforcement`."""
