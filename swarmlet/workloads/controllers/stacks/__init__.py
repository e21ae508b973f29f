"""Stack and service commands as transactions, with diffs and dry runs."""
