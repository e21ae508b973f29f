"""The scripts that dump PostgreSQL for a backup, and load the dump."""

from swarmlet.features.databases.engines.postgresql.client import CLIENT
from swarmlet.features.databases.engines.postgresql.sort_order import ORDER_FILE
from swarmlet.features.databases.interface import NEEDS_RESTART
from swarmlet.features.databases.shell import DUMP_FUNCTIONS

CONFIGURATION_FILES = "postgresql.conf postgresql.auto.conf pg_hba.conf pg_ident.conf"
"""The configuration files that are stored before the dump as SQL comments, so that psql can still run the backup."""
# Check that pg_dumpall would lose nothing, print the configuration files, and then dump all databases.
# `is_covered PATH` accepts the entries of the data directory that PostgreSQL creates itself. The strictest checks apply
# only if swarmlet, and not the user, has chosen to dump (`SWARMLET_IS_AUTOMATIC`).
_DUMP = rf"""
is_covered() {{
  case " {CONFIGURATION_FILES} " in *" ${{1##*/}} "*) return 0 ;; esac
  case ${{1##*/}} in
    PG_VERSION | postmaster.* | base | global | pg_commit_ts | pg_dynshmem | pg_logical | pg_multixact | pg_notify) ;;
    pg_replslot | pg_serial | pg_snapshots | pg_stat | pg_stat_tmp | pg_subtrans | pg_tblspc | pg_twophase) ;;
    pg_wal | pg_xact | {ORDER_FILE}) ;;
    *) return 1 ;;
  esac
}}
directory=$(sql -c 'SHOW data_directory')
require_on_volume "$directory"
[ ! -L "$directory/pg_wal" ] || fail "a dump cannot restore a database whose WAL is elsewhere"
[ -z "$(ls "$directory/pg_tblspc")" ] || fail "a dump cannot restore tablespaces"
if [ -n "$SWARMLET_IS_AUTOMATIC" ]; then
  require_no_other_files "$directory"
  omitted=$(sql -c "SELECT 'replication slot ' || slot_name FROM pg_replication_slots
    UNION SELECT 'subscription ' || subname FROM pg_subscription
    UNION SELECT 'prepared transaction ' || gid FROM pg_prepared_xacts
    UNION SELECT 'database ' || datname FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'")
  require_none "$omitted"
  views="SELECT 'the rows of materialized view ' || matviewname FROM pg_matviews WHERE ispopulated"
  databases=$(sql -c 'SELECT datname FROM pg_database WHERE datallowconn')
  printf '%s\n' "$databases" | while IFS= read -r name; do
    omitted=$(PGDATABASE=$name psql -X -t -A -w -c "$views" </dev/null) || exit
    require_none "$omitted"
  done || exit
fi
for name in {CONFIGURATION_FILES}; do
  if [ -f "$directory/$name" ]; then
    content=$(base64 <"$directory/$name")
    echo "-- swarmlet-file $name $(printf %s "$content" | tr -d '\n')"
  fi
done
echo '-- swarmlet-end'
pg_dumpall -w --clean --if-exists --quote-all-identifiers
"""  # nosec # B608: only constants are inserted. With the ID, bandit warns about each other part of the string.
# 1. Wait for TCP, since the image's temporary server listens only on a socket while it initializes the volume.
# 2. Extract the configuration files from the dump's first lines, each to NAME.restored.
# 3. Some extensions can be created only under their settings, which need a restart. Apply these, but not the other
#    settings, which could wait for a standby or an archive. Without workers, no extension runs jobs on partial data.
# 4. Load the SQL. The dump drops and recreates every role, which fails for the role that loads it, so sed removes those
#    two statements before the first `\connect`. `role` is the role's name, escaped for sed.
# 5. Write each NAME.restored, if there are any, over the file NAME.
_LOAD = r"""
is_ready() { find_server && pg_isready -h 127.0.0.1 && find_server; }
wait_until is_ready
directory=$(sql -c 'SHOW data_directory' </dev/null)
automatic=$directory/postgresql.auto.conf
[ -e "$automatic.restored" ] && is_restarted=true || is_restarted=false
while read -r _ marker name content && [ "$marker" = swarmlet-file ]; do
  printf %s "$content" | base64 -d >"$directory/${name##*/}.restored"
done
if ! $is_restarted; then
  needs_restart=false
  for file in "$directory/postgresql.conf" "$automatic"; do
    names='shared_preload_libraries|max_locks_per_transaction|[a-z0-9_]+\.[a-z0-9_.]+'
    lines=$(grep -isE "^[[:space:]]*($names)[[:space:]=]" "$file.restored") || continue
    printf '\n%s\n' "$lines" >>"$file"
    needs_restart=true
  done
  if $needs_restart; then
    echo 'max_worker_processes = 0' >>"$automatic"
    touch "$automatic.restored"
    exit $restart_status
  fi
fi
role=$(printf %s "$PGUSER" | sed 's/[].[*^$/\\]/\\&/g')
LC_ALL=C sed -e '1,/^\\connect /{' -e "/^DROP ROLE IF EXISTS \"$role\";\$/d" -e "/^CREATE ROLE \"$role\";\$/d" -e '}' |
  sql >/dev/null
for file in "$directory"/*.restored; do
  [ ! -f "$file" ] || { cat "$file" >"${file%.restored}"; rm "$file"; }
done
"""
DUMP = DUMP_FUNCTIONS + CLIENT + _DUMP
LOAD = DUMP_FUNCTIONS + CLIENT + f"restart_status={NEEDS_RESTART}" + _LOAD
