"""Recognize the files of a database."""

import re

DATABASE_MARKER = re.compile(
    r"PG_VERSION|ibdata1|aria_log_control|WiredTiger|MANIFEST-\d{6}|schema\.DAT|chunks_head|.*\.aof\.manifest"
)
"""Identifies the directory of PostgreSQL, MySQL, MariaDB, MongoDB, LevelDB, RabbitMQ, Prometheus or Redis."""
SQLITE_MAGIC = b"SQLite format 3\0"
