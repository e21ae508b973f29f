"""Volumes: storage on each node, mounts, snapshots, moves and replication.

`core` makes the decisions about operations, `storage` holds the files, and `snapshots` decides how long a snapshot is
kept. Other features reach a node's files only through `interfaces`. The records of backups are in `backup_records`.
"""
