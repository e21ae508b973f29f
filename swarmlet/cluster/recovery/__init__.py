"""Recovery by people: backups, restoring them, going on with one survivor, giving up a damaged log.

`backup_file` is the format and knows nothing else of swarmlet; `recover` works on the data directory of an agent that
does not run.
"""
