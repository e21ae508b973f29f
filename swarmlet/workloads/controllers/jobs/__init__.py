"""The runs of jobs: when one begins, what becomes of it, how long it is kept."""
