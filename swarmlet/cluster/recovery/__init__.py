"""Manual disaster recovery: backup, restore, recovery from one surviving node, and discarding a corrupt log.

`backup_file` defines the file format. `recover` works on the data directory of a stopped agent.
"""
