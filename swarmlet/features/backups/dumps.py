"""The shell scripts that dump and load databases, in the database's own container.

They take credentials from the variables of the official images. A load runs in a temporary container without a network,
whose server has just initialized an empty volume. The service itself therefore never sees a partly loaded database.

A dump that swarmlet has chosen by itself first checks that it covers everything on the volume, and fails otherwise.
"""

import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Protocol

from swarmlet.features.backups.calls import Database
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.databases.interface import Command
from swarmlet.features.databases.scripts import FUNCTIONS, POSTGRES
from swarmlet.model.backups import BackupMethod, BackupRun
from swarmlet.model.ids import ServiceId, VolumeId

Write = Callable[[bytes], Awaitable[None]]
Producer = Callable[[Write], Awaitable[None]]
"""A function that passes a stream to a `Write` in chunks, and raises an error if the stream is incomplete."""


class Containers(Protocol):
    """Runs commands in containers. The methods raise `SwarmletError` unless the command succeeds."""

    async def read_from_task(self, service: ServiceId, volume: VolumeId, command: Command, write: Write) -> None:
        """Run a command in this node's ready task of a service that mounts a volume, and pass on its output."""

    async def load_directory(self, database: Database, directory: Path, command: Command, produce: Producer) -> None:
        """Start a temporary container on a directory, run a command in it with the given input, and stop it."""


# This prefix runs the script in `$1`, and on success the command that is appended to the prefix. It enables pipefail
# where the shell has it (Debian 12's sh does not), since otherwise `dump | gzip` hides a failed dump.
RUN_STRICTLY_THEN = """
shell=$(command -v bash || echo sh) strict=-e
if "$shell" -o pipefail -c : 2>/dev/null; then strict='-e -o pipefail'; fi
"$shell" $strict -c "$1" && """
# Shell functions for the scripts below. `fail` and `find_mount` are defined in `FUNCTIONS`.
# - `wait_until COMMAND...` repeats a command until it succeeds, and shows its output if it never does.
# - `require_on_volume DIRECTORY` fails unless the directory is on the volume that is being backed up.
# - `require_none LINES` fails if there are any lines. They name what the dump would omit.
# - `require_no_other_files DIRECTORY` fails if the volume has files outside this data directory, or if one of the
#   directory's entries is not in the dump. Each dump script defines `is_covered PATH` to decide that. The loop
#   skips a pattern that matched nothing, lost+found and the covered entries, and fails on any other entry.
CHECK_FUNCTIONS = r"""
wait_until() {
  tries=0
  until "$@" >/dev/null 2>&1 </dev/null; do
    tries=$((tries + 1))
    [ $tries -lt 600 ] || { "$@" >&2 </dev/null || true; fail "the server was not ready within 10 minutes"; }
    sleep 1
  done
}
require_on_volume() {
  [ -n "$1" ] || fail "the server did not report its data directory"
  find_mount "$1"
  [ "$mount" = "$SWARMLET_VOLUME" ] || fail "the database is in $1, not on the volume at $SWARMLET_VOLUME"
}
require_none() {
  [ -z "$1" ] || fail "a dump would omit $(printf %s "$1" | sed -n 1p)"
}
require_no_other_files() {
  others=$(find "$SWARMLET_VOLUME" -path "$1" -prune -o -name lost+found -prune -o ! -type d -print)
  require_none "$others"
  for entry in "$1"/* "$1"/.[!.]*; do
    [ ! -e "$entry" ] || [ "${entry##*/}" = lost+found ] || is_covered "$entry" || require_none "$entry"
  done
}
"""
POSTGRES_FILES = "postgresql.conf postgresql.auto.conf pg_hba.conf pg_ident.conf"
"""The configuration files that are stored before the dump as SQL comments, so that psql can still run the backup."""
# Check that pg_dumpall would lose nothing, print the configuration files, and then dump all databases.
# `is_covered PATH` accepts the entries of the data directory that PostgreSQL creates itself. The strictest checks apply
# only if swarmlet, and not the user, has chosen to dump (`SWARMLET_IS_AUTOMATIC`).
POSTGRES_DUMP = rf"""
is_covered() {{
  case " {POSTGRES_FILES} " in *" ${{1##*/}} "*) return 0 ;; esac
  case ${{1##*/}} in
    PG_VERSION | postmaster.* | base | global | pg_commit_ts | pg_dynshmem | pg_logical | pg_multixact | pg_notify) ;;
    pg_replslot | pg_serial | pg_snapshots | pg_stat | pg_stat_tmp | pg_subtrans | pg_tblspc | pg_twophase) ;;
    pg_wal | pg_xact) ;;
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
for name in {POSTGRES_FILES}; do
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
# 3. Load the SQL. The dump drops and recreates every role, which fails for the role that loads it, so sed removes those
#    two statements before the first `\connect`. `role` is the role's name, escaped for sed.
# 4. Write each NAME.restored, if there are any, over the file NAME.
POSTGRES_LOAD = r"""
wait_until pg_isready -h 127.0.0.1
directory=$(sql -c 'SHOW data_directory' </dev/null)
while read -r _ marker name content && [ "$marker" = swarmlet-file ]; do
  printf %s "$content" | base64 -d >"$directory/${name##*/}.restored"
done
role=$(printf %s "$PGUSER" | sed 's/[].[*^$/\\]/\\&/g')
LC_ALL=C sed -e '1,/^\\connect /{' -e "/^DROP ROLE IF EXISTS \"$role\";\$/d" -e "/^CREATE ROLE \"$role\";\$/d" -e '}' |
  sql >/dev/null
for file in "$directory"/*.restored; do
  [ ! -f "$file" ] || { cat "$file" >"${file%.restored}"; rm "$file"; }
done
"""
MYSQL = r"""
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
export MYSQL_PWD
client=$(command -v mariadb || echo mysql)
sql() { "$client" --user=root --batch --skip-column-names "$@"; }
"""
# Check that the dump would lose no files, no rows outside InnoDB and no FLOAT digits, and then dump all databases.
# `is_covered PATH` accepts the server's own files, and each database's directory, which has a file `db.opt`.
# `set --` puts an option into "$@" only if this dump program knows it.
MYSQL_DUMP = r"""
directory=$(sql -e 'SELECT @@datadir')
require_on_volume "${directory%/}"
is_covered() {
  case ${1##*/} in
    mysql | performance_schema | sys | aria_log* | ib_* | ibdata* | ibtmp* | undo[0-9]* | multi-master.info) ;;
    *_upgrade_info | ddl_recovery*.log | tc.log | *.pid | .my-healthcheck.cnf) ;;
    *) [ -f "$1/db.opt" ] ;;
  esac
}
if [ -n "$SWARMLET_IS_AUTOMATIC" ]; then
  require_no_other_files "${directory%/}"
  omitted=$(sql -e "SELECT CONCAT('the history or recent rows of ', table_name) FROM information_schema.tables
    WHERE table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema')
    AND table_type NOT IN ('VIEW', 'SEQUENCE') AND (table_type <> 'BASE TABLE' OR engine <> 'InnoDB')
    UNION SELECT CONCAT('digits of the FLOAT column ', table_name, '.', column_name) FROM information_schema.columns
    WHERE table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema') AND data_type = 'float'")
  require_none "$omitted"
fi
dump=$(command -v mariadb-dump || echo mysqldump)
case $("$dump" --help) in *set-gtid-purged*) set -- --set-gtid-purged=OFF ;; *) set -- ;; esac
"$dump" --user=root --all-databases --single-transaction --routines --events --hex-blob --max-allowed-packet=1G "$@"
"""
# MariaDB's image stores a random password for its health check on the new volume. The dump restores the old password,
# so the script sets the new password again after loading. `check` is the file that holds it. The server is ready once
# it has networking, which the image's temporary server lacks.
MYSQL_LOAD = r"""
is_ready() { [ "$(sql -e 'SELECT @@skip_networking')" = 0 ]; }
wait_until is_ready
check=$(sql -e 'SET GLOBAL max_allowed_packet = 1073741824; SELECT @@datadir')/.my-healthcheck.cnf
{
  cat
  echo 'FLUSH PRIVILEGES;'
  if [ -f "$check" ]; then
    password=$(sed -n 's/^password=//p' "$check")
    for host in localhost 127.0.0.1 ::1; do
      printf '%s\n' "SET sql_mode = 'NO_BACKSLASH_ESCAPES';"
      printf '%s\n' "ALTER USER IF EXISTS healthcheck@'$host' IDENTIFIED BY '$password';"
    done
  fi
} | sql --max-allowed-packet=1G >/dev/null
"""
DUMP_SCRIPTS = {BackupMethod.POSTGRES: POSTGRES + POSTGRES_DUMP, BackupMethod.MYSQL: MYSQL + MYSQL_DUMP}
LOAD_SCRIPTS = {BackupMethod.POSTGRES: POSTGRES + POSTGRES_LOAD, BackupMethod.MYSQL: MYSQL + MYSQL_LOAD}


def build_load_command(method: BackupMethod, database: Database) -> Command:
    """Return the command that loads a dump from its standard input. Raises `BackupFailed`."""
    script = database.policy.load if method is BackupMethod.HOOK else FUNCTIONS + CHECK_FUNCTIONS + LOAD_SCRIPTS[method]
    if not script:
        raise BackupFailed("the backup was made by a hook: deploy the volume with 'backup.load' first")
    # The shell gets "load" as `$0` and the script as `$1`. It runs the script, and then `cat` drains the unread input.
    return Command(
        ("sh", "-c", RUN_STRICTLY_THEN + "cat >/dev/null", "load", script), {"SWARMLET_VOLUME": database.target}
    )


async def dump(
    execute: Callable[[Command, Write], Awaitable[None]], run: BackupRun, database: Database, write: Write
) -> None:
    """Run a database dump and pass its output to `write`. Raises `BackupFailed` if the output is incomplete.

    Podman can drop the end of a command's output. The command therefore prints a random marker after the dump, which
    must arrive and is not written.
    """
    script = (
        database.policy.dump
        if run.method is BackupMethod.HOOK
        else FUNCTIONS + CHECK_FUNCTIONS + DUMP_SCRIPTS[run.method]
    )
    marker = secrets.token_hex(16)
    tail = b""

    async def write_all_but_tail(chunk: bytes) -> None:
        """Write a chunk, but hold back the last bytes of the output so far, since they may be the marker."""
        nonlocal tail
        pending = tail + chunk
        tail = pending[-len(marker) :]
        await write(pending[: -len(marker)])

    # The prefix runs `script`, which the shell gets as `$1`, and then prints the marker. "dump" is the shell's `$0`.
    argv = ("sh", "-c", f"{RUN_STRICTLY_THEN}printf {marker}", "dump", script)
    environment = {"SWARMLET_VOLUME": database.target, "SWARMLET_IS_AUTOMATIC": "1" if run.is_automatic else ""}
    await execute(Command(argv, environment), write_all_but_tail)
    if tail != marker.encode():
        raise BackupFailed("the end of the dump did not arrive")
