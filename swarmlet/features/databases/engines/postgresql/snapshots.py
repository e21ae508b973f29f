"""The scripts that tell whether PostgreSQL has started, flush it before a snapshot, and examine it."""

from swarmlet.features.databases.engines.postgresql.client import CLIENT
from swarmlet.features.databases.interface import NOT_YET

# `pg_isready` exits with 1 while the server rejects connections, and with 2 if it does not respond.
HAS_STARTED = CLIENT + f"pg_isready -q -h 127.0.0.1; case $? in 1 | 2) exit {NOT_YET} ;; esac"

# PostgreSQL's files are consistent without a checkpoint, so its failure is ignored. A checkpoint shortens the recovery,
# and writes asynchronous commits to disk.
# If `PGDATA` holds a database (it has the file PG_VERSION), that directory must be on a volume.
_FLUSH = r"""
is_running postgres || exit 0
[ ! -f "${PGDATA:-}/PG_VERSION" ] || require_volume "$PGDATA"
sql -c CHECKPOINT >/dev/null 2>&1 || true
"""
FLUSH = CLIENT + _FLUSH

# `PGDATABASE` takes any name literally, whereas `-d` would parse one that has a `=`.
_EXAMINE = r"""
list_other_programs "postgres postmaster"
sql -c "SELECT DISTINCT 'writer the worker ' || coalesce(backend_type, 'of another user') FROM pg_stat_activity
  WHERE backend_type IS NULL OR backend_type NOT IN ('archiver', 'autovacuum launcher', 'autovacuum worker',
  'background writer', 'checkpointer', 'client backend', 'io worker', 'logical replication launcher',
  'parallel worker', 'walsender', 'walsummarizer', 'walwriter')" || unexamined "PostgreSQL has refused the login"
databases=$(sql -c "SELECT datname FROM pg_database WHERE datallowconn") || exit 1
printf '%s\n' "$databases" | while IFS= read -r database; do
  PGDATABASE=$database psql -X -q -t -A -w -v ON_ERROR_STOP=1 -c "SET lock_timeout = '2s'" -c "
    SELECT 'volatile the unlogged table ' || current_database() || '.' || relname FROM pg_class
    WHERE relpersistence = 'u' AND relkind = 'r' AND pg_relation_size(oid) > 0" </dev/null || exit 1
done || unexamined "a database could not be read"
"""
EXAMINE = CLIENT + _EXAMINE
