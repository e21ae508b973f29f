"""The shell scripts that flush a known database before a snapshot, examine it, and tell whether it has started.

They run in the database's own container, and take their settings from the variables of the official images and from
the service's command.
"""

from swarmlet.model.databases import DatabaseKind, list_command_arguments
from swarmlet.model.spec import TaskTemplate

NOT_YET = 3
"""The exit status of a server that is still starting. Any other means that it has started, or that nothing is known."""

# `setting NAME...` prints the first of the variables that is set, or the file that its `NAME_FILE` variable names.
# `find_mount PATH` sets `mount` and `mount_type` to the mount that contains the path.
FUNCTIONS = r"""
fail() { echo "$*" >&2; exit 1; }
setting() {
  for name; do
    eval "value=\${$name:-} file=\${${name}_FILE:-}"
    if [ -n "$value" ]; then printf %s "$value"; return; elif [ -n "$file" ]; then cat "$file"; return; fi
  done
}
find_mount() {
  mount=/ mount_type=
  while read -r _ path type _; do
    case "$1/" in "$path"/*) [ ${#path} -le ${#mount} ] || mount=$path mount_type=$type ;; esac
  done </proc/mounts
}
"""
# Sets the login and the port (line 4 of postmaster.pid), and defines `sql`, which runs psql with them.
POSTGRES = r"""
PGUSER=$(setting POSTGRES_USER POSTGRESQL_USERNAME) PGPASSWORD=$(setting POSTGRES_PASSWORD POSTGRESQL_PASSWORD)
port=$(sed -n 4p "${PGDATA:-}/postmaster.pid" 2>/dev/null || true)
export PGUSER="${PGUSER:-postgres}" PGPASSWORD PGPORT="${port:-${PGPORT:-5432}}"
sql() { psql -X -q -t -A -w -v ON_ERROR_STOP=1 -d postgres "$@"; }
"""
# `is_listening PATTERN` looks for a local ADDRESS:PORT, in hexadecimal, in the state LISTEN (0A).
_CHECKS = r"""
is_running() { grep -qsxE "$1" /proc/[0-9]*/comm; }
is_listening() { grep -qsE "^ *[0-9]+: $1 [0:]+ 0A " /proc/net/tcp /proc/net/tcp6; }
require_volume() {
  find_mount "$1"
  [ "$mount" != / ] && [ "$mount_type" != tmpfs ] || fail "its data is in $1, which is not on a volume"
}
"""
# Finds the password, port and socket in the variables, in the service's command (the script's arguments) and in any
# configuration file that the command names. `option NAME FILE` prints a file's last value of a setting, unquoted.
_REDIS_SETTINGS = r"""
password=$(setting REDISCLI_AUTH REDIS_PASSWORD VALKEY_PASSWORD) port=6379 socket= previous=
option() {
  sed -n "s/^[[:space:]]*$1[[:space:]][[:space:]]*//p" "$2" | tail -n 1 |
    sed -e 's/[[:space:]]*$//' -e "s/^[\"']\(.*\)[\"']\$/\1/"
}
for word; do
  case $previous in --requirepass) password=$word ;; --port) port=$word ;; --unixsocket) socket=$word ;; esac
  case $word in *.conf) [ ! -r "$word" ] || {
    value=$(option requirepass "$word") && password=${value:-$password}
    value=$(option port "$word") && port=${value:-$port}
    value=$(option unixsocket "$word") && socket=${value:-$socket}
  } ;; esac
  previous=$word
done
"""
# Expands a password that the command gives as `$(cat FILE)` or `$VARIABLE`. Then defines `cli`, which runs the client,
# and `has FIELD:VALUE`, which tests the server's persistence status.
_REDIS_CLIENT = r"""case $password in
  '$(cat '*')') password=${password#'$(cat '} && password=$(cat "${password%')'}") ;;
  '$'*) password=$(printenv "$(printf %s "$password" | tr -d '${}')" || printf %s "$password") ;;
esac
[ -z "$password" ] || export REDISCLI_AUTH="$password"
program=$(command -v redis-cli || echo valkey-cli)
cli() { "$program" -p "$port" ${socket:+-s "$socket"} "$@" 2>&1; }
has() { cli info persistence | grep -q "^$1"; }
"""
_REDIS = _REDIS_SETTINGS + _REDIS_CLIENT
# A server that is not running, is still loading or is only a sentinel has nothing to save.
# With an append-only file, wait for the two seconds for which Redis may hold back writes. Otherwise run BGSAVE, which
# Redis refuses while it has another child process. A cache has no save points, so `config get save` prints only "save".
# After a failed save Redis refuses all writes, so no save is tried unless the disk has room for its memory plus 32 MiB.
# `set --` splits the line of `df`, whose fourth column (`$4`) is the free space in KiB.
_REDIS_FLUSH = r"""
is_running '(redis|valkey)-server' || exit 0
case $(cli ping) in *PONG*) ;; *LOADING*) exit 0 ;; *) fail "cannot log in to save it: $(cli ping)" ;; esac
! cli info server | grep -q _mode:sentinel || exit 0
directory=$(cli config get dir | sed -n 2p)
case $directory in /*) require_volume "$directory" ;; *) directory= ;; esac
if has aof_enabled:1; then
  sleep 2
  has aof_last_write_status:ok || fail "it cannot write its append-only file"
  exit 0
fi
# A cache is not saved, or it would return to that state at its next start.
[ "$(cli config get save)" != save ] || exit 0
set -- $(df -Pk "${directory:-.}" 2>/dev/null | tail -n 1)
needed=$(cli info memory | sed -n 's/^used_memory:\([0-9]*\).*/\1/p')
[ -z "${4:-}" ] || [ "$4" -gt $((${needed:-0} / 1024 + 32768)) ] || fail "its disk has no room to save it"
until reply=$(cli bgsave); [ "$reply" = "Background saving started" ]; do
  case $reply in *"in progress"* | *"child process"*) sleep 1 ;; *) fail "cannot save it: $reply" ;; esac
done
while has rdb_bgsave_in_progress:1; do sleep 0.2; done
has rdb_last_bgsave_status:ok || fail "BGSAVE has failed: see its log"
"""
# PostgreSQL's files are consistent without a checkpoint, so its failure is ignored. A checkpoint shortens the recovery,
# and writes asynchronous commits to disk.
# If `PGDATA` holds a database (it has the file PG_VERSION), that directory must be on a volume.
_POSTGRES_FLUSH = r"""
is_running postgres || exit 0
[ ! -f "${PGDATA:-}/PG_VERSION" ] || require_volume "$PGDATA"
sql -c CHECKPOINT >/dev/null 2>&1 || true
"""
FLUSH: dict[DatabaseKind | None, str] = {
    DatabaseKind.POSTGRES: POSTGRES + _POSTGRES_FLUSH,
    DatabaseKind.REDIS: _REDIS + _REDIS_FLUSH,
}
"""A script fails, with the reason as its output, if the volumes may lack writes that the server has acknowledged."""

# Redis has started if it answers PONG, and has not if it answers LOADING. After any other answer, such as a refused
# login, it counts as started once it listens on some port.
_REDIS_HAS_STARTED = f"""
case $(cli ping) in *PONG*) ;; *LOADING*) exit {NOT_YET} ;; *) is_listening '[0-9A-F:]+' || exit {NOT_YET} ;; esac
"""
# While an official image initializes its volume, the temporary server does not listen on TCP, or only on loopback.
# `is_listening` matches a hexadecimal ADDRESS:PORT, so `[0-9A-F:]+` is any listener, and `0+:…` one on all addresses.
# `pg_isready` exits with 1 while the server rejects connections, and with 2 if it does not respond.
HAS_STARTED: dict[DatabaseKind | None, str] = {
    DatabaseKind.POSTGRES: POSTGRES + f"pg_isready -q -h 127.0.0.1; case $? in 1 | 2) exit {NOT_YET} ;; esac",
    DatabaseKind.MYSQL: f"is_listening '[0-9A-F:]+' || exit {NOT_YET}",
    DatabaseKind.REDIS: _REDIS + _REDIS_HAS_STARTED,
    DatabaseKind.MONGODB: f"is_listening '0+:[0-9A-F]+' || exit {NOT_YET}",
    # The hexadecimal ports 1627 and 1628 are 5671 and 5672, the ports of AMQP.
    DatabaseKind.RABBITMQ: f"is_listening '[0-9A-F]+:162[78]' || exit {NOT_YET}",
}

# The container's first process and its children are its programs. Sessions and health checks have another parent.
# `set --` splits what follows the name in /proc/PID/stat into the state and the parent.
_LIST_OTHER_PROGRAMS = r"""
list_other_programs() {
  servers=$1
  for file in /proc/[0-9]*/stat; do
    read -r line 2>/dev/null <"$file" || continue
    name=${line#*\(} && name=${name%\)*} && set -- ${line##*\) }
    case " $servers " in *" $name "*) continue ;; esac
    case "${line%% *} $name" in
      "1 podman-init" | "1 catatonit" | "1 tini" | "1 dumb-init" | "1 sh" | "1 bash") ;;
      "1 "*) echo "writer the program $name" ;;
      *) [ "$2" != 1 ] || [ "$1" = Z ] || echo "writer the program $name" ;;
    esac
  done
}
unexamined() { echo "error $*"; exit 1; }
"""
# `PGDATABASE` takes any name literally, whereas `-d` would parse one that has a `=`.
_POSTGRES_EXAMINE = r"""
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
# Without save points, `config get save` prints only "save".
_REDIS_EXAMINE = r"""
list_other_programs "redis-server valkey-server"
case $(cli ping) in *PONG*) ;; *) unexamined "Redis has refused the login" ;; esac
if ! has aof_enabled:1 && cli info keyspace | grep -q ^db; then
  case $(cli config get save | sed -n 2p) in [0-9]*) ;; *) echo "volatile its keys, which it never saves" ;; esac
fi
"""
_MYSQL_EXAMINE = r"""
list_other_programs "mysqld mariadbd"
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD) "$(command -v mariadb || echo mysql)" \
  --user=root --batch --skip-column-names -e "
  SELECT CONCAT('volatile the ', engine, ' table ', table_schema, '.', table_name) FROM information_schema.tables
    WHERE table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema')
    AND engine NOT IN ('InnoDB', 'Aria');
  SELECT 'volatile its last commits, which it saves late' FROM DUAL WHERE @@innodb_flush_log_at_trx_commit = 0;
  SELECT CONCAT('writer the event ', event_name) FROM information_schema.events
    WHERE status = 'ENABLED' AND @@event_scheduler = 'ON'" || unexamined "MySQL has refused the login"
"""
EXAMINE = f"""{_LIST_OTHER_PROGRAMS}
if is_running postgres; then {POSTGRES}{_POSTGRES_EXAMINE}
elif is_running '(redis|valkey)-server'; then {_REDIS}{_REDIS_EXAMINE}
elif is_running 'mysqld|mariadbd'; then {_MYSQL_EXAMINE}
else unexamined "it runs no PostgreSQL, MySQL or Redis server"
fi
echo examined
"""
"""Asks whichever server runs in a container what a start from a snapshot would lose, and what writes without a client.

Each finding is a line that begins with `volatile` or `writer`. They are complete only if a line `examined` follows.
"""


def build_argv(script: str, template: TaskTemplate) -> tuple[str, ...]:
    """Return the command that runs a script in a container of a decrypted template."""
    return ("sh", "-c", FUNCTIONS + _CHECKS + script, "swarmlet", *list_command_arguments(template))
