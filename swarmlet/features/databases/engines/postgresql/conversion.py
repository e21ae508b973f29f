"""The shell scripts that convert a copy of a PostgreSQL volume to a later major version.

A container of the old image and one of the new image mount the copy, and reach each other through a socket in it.

1. `START_OLD` starts the old server on the copied files.
2. `LOAD` creates a new cluster beside them, pipes `pg_dumpall` into it, and compares the two.
3. `INSTALL` puts the new cluster in the place of the old files, once the old container has gone.
4. `AWAIT_START` runs in the service's real container, and waits until its server is up on that cluster.

The dump is the new version's, as the manual advises ("Upgrading a PostgreSQL Cluster"). The old one would write grants
that version 16 refuses, and would leave out the privileges on the schema `public` that version 15 no longer gives.

Both containers are idle, so the scripts run the service's entry point themselves, with a stand-in for the server. That
generates the configuration, and reveals the server's real settings, without a start that could run jobs on the data.
"""

import shlex

from swarmlet.features.databases.engines.postgresql.account import ACCOUNT_FUNCTIONS
from swarmlet.features.databases.engines.postgresql.sort_order import FINGERPRINT_FUNCTIONS, ORDER_FILE, list_settings
from swarmlet.features.databases.interface import Command, ConversionCommands
from swarmlet.model.databases import DatabaseConversion, list_command_arguments
from swarmlet.model.spec import TaskTemplate

# Every script has the settings of the service's command as its arguments, and sets `version`, `work` and `log`.
# - `run_entry_point DIRECTORY SETTING...` sets `settings` to those with which the entry point starts the server, or
#   else to the given ones. An entry point that bypasses the stand-in starts a real server, which is stopped at once.
#   Its failure is ignored here, because the service's own start at the end decides.
# - `start_server DIRECTORY OPTION...` returns once the server accepts connections, and fails with the end of its log.
# - `start_private DIRECTORY SOCKETS OPTION...` starts one that only these scripts reach, and that runs no jobs.
_FUNCTIONS = r"""
fail() { echo "$*" >&2; exit 1; }
is_ready() { sed -n 8p "$1/postmaster.pid" 2>/dev/null | grep -q ready; }
fail_to_start() { fail "PostgreSQL $version does not start: $(grep -v 'shut down' "$log" | tail -n 3)"; }
require_version() {
  postgres --version | grep -qE "SQL. $version([^0-9]|\$)" || fail "the image does not have PostgreSQL $version"
}
start_server() {
  directory=$1
  shift
  (
    exec >"$log" 2>&1 </dev/null
    as_server postgres "$@" -D "$directory" -c data_directory="$directory" -c logging_collector=off \
      -c log_destination=stderr -c log_line_prefix= -c listen_addresses= -c port=5432 -c archive_mode=off \
      -c max_worker_processes=0 -c autovacuum=off
  ) &
  until is_ready "$directory"; do
    [ -d "/proc/$!" ] || fail_to_start
    sleep 0.1
  done
}
start_private() {
  directory=$1 sockets=$2
  shift 2
  start_server "$directory" "$@" -c unix_socket_directories="$sockets" -c unix_socket_permissions=0777 \
    -c hba_file="$work/hba.conf" -c ssl=off -c synchronous_standby_names= -c shared_buffers=128MB -c huge_pages=off \
    -c fsync=off -c log_statement=none -c log_min_duration_statement=-1
}
stop_server() { as_server pg_ctl stop --silent --mode=fast --timeout=3600 --pgdata="$1"; }
run_entry_point() {
  directory=$1 stand_in=$(mktemp -d "$work/stand-in.XXXXXX")
  shift
  settings=$(quote "$@")
  [ -n "$START_COMMAND" ] || return 0
  chmod 777 "$stand_in"
  printf '#!/bin/sh\nserver=%s\n%s' "$(quote "$(command -v postgres)")" "$STAND_IN" >"$stand_in/postgres"
  chmod 755 "$stand_in/postgres"
  (
    exec >/dev/null 2>&1 </dev/null
    cd "$start_directory"
    export PGDATA="$directory" PATH="$stand_in:$PATH"
    eval "exec $START_COMMAND"
  ) &
  tries=0
  while [ ! -e "$stand_in/settings" ] && [ -d "/proc/$!" ] && [ $tries -lt 600 ]; do
    [ "$(head -n 1 "$directory/postmaster.pid" 2>/dev/null)" != $! ] || break
    tries=$((tries + 1))
    sleep 0.1
  done
  [ ! -e "$directory/postmaster.pid" ] || stop_server "$directory" 2>/dev/null || true
  kill $! 2>/dev/null || true
  [ ! -e "$stand_in/settings" ] || settings=$(cat "$stand_in/settings")
}
umask 022
start_directory=$PWD
cd /
name_user
"""
_QUOTE = r"""
quote() { for word; do printf "'%s' " "$(printf %s "$word" | sed "s/'/'\\\\''/g")"; done; }
"""
# It records the options that `list_settings` would select. Entry points also use the program for other purposes.
_STAND_IN = r"""
case ${1:-} in -V | --version | --help | -C | --single) exec "$server" "$@" ;; esac
previous=
for argument; do
  case $previous:$argument in
    -c:*=*) quote -c "$argument" ;;
    *) case $argument in --*=* | -c*=*) quote "$argument" ;; esac ;;
  esac
  previous=$argument
done >"$0.settings"
mv "$0.settings" "${0%/*}/settings"
"""

# The image's variables need not name the superuser any more, so the server is asked, in single-user mode. The last line
# lets the new image's user, which may have another id, pass through the top of the volume. A numeric user need not
# own that directory, and then has the same id in both images.
START_OLD = r"""
version=$OLD_VERSION work=$OLD_TARGET/$WORK log=$OLD_TARGET/$WORK/old.log
require_version
[ "$(cat "$OLD_DIRECTORY/PG_VERSION")" = "$version" ] || fail "the data is not that of PostgreSQL $version"
[ ! -L "$OLD_DIRECTORY/pg_wal" ] || fail "a database whose WAL is elsewhere cannot be converted"
[ -z "$(ls "$OLD_DIRECTORY/pg_tblspc")" ] || fail "a database with tablespaces cannot be converted"
for name in standby.signal recovery.signal recovery.conf; do
  [ ! -e "$OLD_DIRECTORY/$name" ] || fail "a standby cannot be converted"
done
rm -f "$OLD_DIRECTORY/postmaster.pid"
mkdir -m 777 "$work" "$work/old-sockets" "$work/new-sockets"
echo 'local all all trust' >"$work/hba.conf"
run_entry_point "$OLD_DIRECTORY" "$@"
eval "set -- $settings"
echo "COPY (SELECT rolname FROM pg_catalog.pg_authid WHERE oid = 10) TO '$work/superuser'" |
  as_server postgres --single "$@" -D "$OLD_DIRECTORY" -c exit_on_error=on -c log_line_prefix= \
    -c shared_buffers=128MB -c huge_pages=off template1 >/dev/null 2>"$log" || fail_to_start
start_private "$OLD_DIRECTORY" "$work/old-sockets" "$@"
chmod a+x "$OLD_TARGET" 2>/dev/null || true
"""

_OMITTED_SQL = """
SELECT 'the replication slot ' || slot_name FROM pg_replication_slots
UNION SELECT 'the subscription ' || subname FROM pg_subscription
UNION SELECT 'the prepared transaction ' || gid FROM pg_prepared_xacts
UNION SELECT 'the closed database ' || datname FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'
LIMIT 1
"""
# The dump names the encoding and the locale of every other database. The locale's column differs between versions.
_INITDB_OPTIONS_SQL = """
SELECT concat_ws(' ', '--encoding=' || pg_encoding_to_char(encoding), '--lc-collate=' || datcollate,
  '--lc-ctype=' || datctype,
  CASE fields->>'datlocprovider'
    WHEN 'i' THEN '--locale-provider=icu --icu-locale=' || coalesce(fields->>'datlocale', fields->>'daticulocale')
    WHEN 'b' THEN '--locale-provider=builtin --builtin-locale=' || (fields->>'datlocale')
  END,
  CASE current_setting('data_checksums') WHEN 'on' THEN '--data-checksums' END)
FROM pg_database AS template, to_jsonb(template) AS fields WHERE datname = 'template0'
"""
# A dump creates each extension in its default version. TimescaleDB can load only the catalog of its own version.
_EXTENSIONS_SQL = (
    "SELECT extname || CASE extname WHEN 'timescaledb' THEN ' ' || extversion ELSE '' END FROM pg_extension"
)
_AVAILABLE_SQL = "SELECT unnest(ARRAY[name::text, name || ' ' || default_version]) FROM pg_available_extensions"

# The two summaries print a line for each thing that must carry over: its name, a tab, and its content or a checksum.
_CLUSTER_SUMMARY_SQL = """
SELECT 'the role ' || rolname, md5(ROW(rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication,
  rolbypassrls, rolconnlimit, rolpassword, rolvaliduntil)::text) FROM pg_authid WHERE rolname !~ '^pg_';
SELECT DISTINCT 'the membership of ' || member::regrole || ' in ' || roleid::regrole, admin_option FROM pg_auth_members;
SELECT 'the database ' || datname, datdba::regrole, encoding, datcollate, datctype, datconnlimit FROM pg_database;
SELECT concat_ws(' ', 'the setting', split_part(setting, '=', 1), 'of', rolname, datname), md5(setting)
FROM pg_db_role_setting LEFT JOIN pg_authid ON pg_authid.oid = setrole
  LEFT JOIN pg_database ON pg_database.oid = setdatabase, unnest(setconfig) AS setting
"""
# A dump can change the order of rows, and that of inherited columns, so neither affects a table's checksum. Objects
# below OID 16384 are PostgreSQL's own, and those of an extension differ between its versions. Materialized views are
# computed again, so only their names are compared.
_DATABASE_SUMMARY_SQL = r"""
SELECT 'the extension ' || extname || ' in ' || current_database() FROM pg_extension;
SELECT 'a large object in ' || current_database(), oid, md5(lo_get(oid)) FROM pg_largeobject_metadata;
SELECT format('SELECT %L', oid::regclass || ' in ' || current_database()) || CASE relkind
  WHEN 'S' THEN format(', last_value, is_called FROM %s', oid::regclass)
  WHEN 'r' THEN format(', count(*), sum((''x'' || left(md5(ROW(%s)::text), 16))::bit(64)::bigint) FROM ONLY %s', (
    SELECT string_agg(quote_ident(attname), ', ' ORDER BY attname) FROM pg_attribute
    WHERE attrelid = pg_class.oid AND attnum > 0 AND NOT attisdropped), oid::regclass)
  ELSE '' END
FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'S', 'p', 'v', 'm', 'f') AND relpersistence <> 't'
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e')
\gexec
"""
_QUERIES = {
    "OMITTED_SQL": _OMITTED_SQL,
    "INITDB_OPTIONS_SQL": _INITDB_OPTIONS_SQL,
    "EXTENSIONS_SQL": _EXTENSIONS_SQL,
    "AVAILABLE_SQL": _AVAILABLE_SQL,
    "CLUSTER_SUMMARY_SQL": _CLUSTER_SUMMARY_SQL,
    "DATABASE_SUMMARY_SQL": _DATABASE_SUMMARY_SQL,
}

# - `query old|new SQL [DATABASE]` overrides the settings that change how values are printed. Version 12 has begun to
#   print more digits of floating-point numbers, so they are compared to 15 digits.
# - `first_missing A B` prints the name in the first line of file A that file B lacks.
# - Terse errors quote no rows, which the readers of a deployment may not be allowed to see.
_CLIENT_FUNCTIONS = r"""
unset PGHOSTADDR PGSERVICE PGCLIENTENCODING PGTZ PGDATESTYLE
PGUSER=$(cat "$work/superuser")
export PGUSER PGPORT=5432 PGOPTIONS='-c statement_timeout=0 -c default_transaction_read_only=off'
client() { psql -X -q -t -A -w -F "$(printf '\t')" -v ON_ERROR_STOP=1 -v VERBOSITY=terse "$@"; }
query() {
  printf '%s\n' 'SET search_path = pg_catalog; SET extra_float_digits = 0; SET timezone = GMT;' "$2" |
    PGDATABASE=${3:-template1} client -h "$work/$1-sockets"
}
query_all() { while IFS= read -r database; do query "$1" "$2" "$database"; done <"$work/databases"; }
first_missing() { LC_ALL=C sort -u "$1" | LC_ALL=C sort - "$2" "$2" | LC_ALL=C uniq -u | head -n 1 | cut -f 1; }
"""
# Whatever PostgreSQL has not created in the old directory is kept: the configuration, certificates, logs.
_CREATE_CLUSTER = r"""
omitted=$(query old "$OMITTED_SQL")
[ -z "$omitted" ] || fail "a dump would omit $omitted: remove it first"
query old 'SELECT datname FROM pg_database WHERE datallowconn' >"$work/databases"
options=$(query old "$INITDB_OPTIONS_SQL")
as_server initdb --no-sync --auth=trust --username="$PGUSER" $options "$work/new" >/dev/null
for entry in "$old"/* "$old"/.[!.]*; do
  case ${entry##*/} in
    PG_VERSION | postmaster.* | current_logfiles | backup_label* | base | global | pg_commit_ts | pg_dynshmem) ;;
    pg_logical | pg_multixact | pg_notify | pg_replslot | pg_serial | pg_snapshots | pg_stat | pg_stat_tmp) ;;
    pg_subtrans | pg_tblspc | pg_twophase | pg_wal | pg_xact | lost+found | "$WORK") ;;
    *) [ ! -e "$entry" ] || cp -a "$entry" "$work/new/" ;;
  esac
done
give_to_server -hR postgres: "$work/new"
run_entry_point "$work/new" "$@"
eval "set -- $settings"
start_private "$work/new" "$work/new-sockets" "$@" -c timescaledb.restoring=on

query_all old "$EXTENSIONS_SQL" >"$work/extensions"
query new "$AVAILABLE_SQL" >"$work/available"
missing=$(first_missing "$work/extensions" "$work/available")
[ -z "$missing" ] || fail "the new image lacks the extension $missing: use an image that has it, or drop it first"
"""
# Only with --clean does the dump have the settings of `postgres` and `template1`. It then also drops and creates the
# role that loads it, so sed removes those two statements before the first `\connect`. Not every sh has pipefail.
_LOAD_AND_COMPARE = r"""
role=$(printf %s "$PGUSER" | sed 's/[].[*^$/\\]/\\&/g')
{ pg_dumpall -w -h "$work/old-sockets" --clean --if-exists --quote-all-identifiers && : >"$work/is-dumped"; } |
  LC_ALL=C sed -e '1,/^\\connect /{' \
    -e "/^DROP ROLE IF EXISTS \"$role\";\$/d" -e "/^CREATE ROLE \"$role\";\$/d" -e '}' |
  client -h "$work/new-sockets" -d postgres >/dev/null
[ -e "$work/is-dumped" ] || fail "the dump is incomplete"

for side in old new; do
  query $side "$CLUSTER_SUMMARY_SQL" >"$work/$side.summary"
  query_all $side "$DATABASE_SUMMARY_SQL" >>"$work/$side.summary"
done
different=$(first_missing "$work/old.summary" "$work/new.summary")
[ -z "$different" ] || fail "$different differs from the original after the load"
query_all new ANALYZE
stop_server "$work/new"
"""
_NEW_PATHS = r"""
version=$NEW_VERSION work=$NEW_TARGET/$WORK log=$NEW_TARGET/$WORK/new.log
old=$NEW_TARGET${OLD_DIRECTORY#"$OLD_TARGET"}
"""
LOAD = _NEW_PATHS + "require_version" + _CLIENT_FUNCTIONS + _CREATE_CLUSTER + _LOAD_AND_COMPARE

# The start has the real pg_hba.conf and certificates. Unlike the service's own start, it can report what is wrong.
# The load has built all indexes under this image, so the service's start need not check them.
INSTALL = (
    _NEW_PATHS
    + FINGERPRINT_FUNCTIONS
    + r"""
find "$old" -mindepth 1 -maxdepth 1 ! -name "$WORK" ! -name lost+found -exec rm -r {} +
[ "$old" = "$NEW_TARGET" ] || [ "$old" = "$NEW_DIRECTORY" ] || rmdir "$old" 2>/dev/null || true
mkdir -p "$NEW_DIRECTORY"
for entry in "$work/new"/* "$work/new"/.[!.]*; do
  [ -e "$entry" ] || continue
  [ ! -e "$NEW_DIRECTORY/${entry##*/}" ] || fail "$NEW_DIRECTORY/${entry##*/} is in the way: remove it first"
  mv "$entry" "$NEW_DIRECTORY/"
done
(set +e; print_fingerprint) >"$NEW_DIRECTORY/$ORDER_FILE"
give_to_server postgres: "$NEW_DIRECTORY" "$NEW_DIRECTORY/$ORDER_FILE"
chmod 700 "$NEW_DIRECTORY"
run_entry_point "$NEW_DIRECTORY" "$@"
eval "set -- $settings"
start_server "$NEW_DIRECTORY" "$@" -c unix_socket_directories="$work/new-sockets"
stop_server "$NEW_DIRECTORY"
rm -r "$work"
: >"$NEW_DIRECTORY/$WORK"
"""
)

# The file that `INSTALL` has left shows that no other mount, such as a VOLUME of the image, hides the directory.
AWAIT_START = r"""
tries=0
until is_ready "$NEW_DIRECTORY"; do
  tries=$((tries + 1))
  [ $tries -lt 1500 ] || fail "no server has started in $NEW_DIRECTORY within 5 minutes"
  sleep 0.2
done
rm "$NEW_DIRECTORY/$WORK" 2>/dev/null || fail "another mount hides $NEW_DIRECTORY"
"""


def build_commands(conversion: DatabaseConversion, old: TaskTemplate, new: TaskTemplate) -> ConversionCommands:
    """Return the steps of a conversion between two decrypted templates."""
    return ConversionCommands(
        start_old=build_command(START_OLD, conversion, old),
        load=build_command(LOAD, conversion, new),
        install=build_command(INSTALL, conversion, new),
        await_start=build_command(AWAIT_START, conversion, new),
    )


def build_command(script: str, conversion: DatabaseConversion, template: TaskTemplate) -> Command:
    """Return the command that runs one of the scripts in a container of a decrypted template."""
    environment = {
        "WORK": ".swarmlet-conversion",
        "ORDER_FILE": ORDER_FILE,
        "OLD_VERSION": conversion.old.version,
        "OLD_TARGET": conversion.old.target,
        "OLD_DIRECTORY": conversion.old.directory,
        "NEW_VERSION": conversion.new.version,
        "NEW_TARGET": conversion.new.target,
        "NEW_DIRECTORY": conversion.new.directory,
        "START_COMMAND": shlex.join([*(template.entrypoint or ()), *(template.command or ())]),
        "STAND_IN": _QUOTE + _STAND_IN,
        **_QUERIES,
    }
    settings = list_settings(list_command_arguments(template))
    functions = ACCOUNT_FUNCTIONS + _QUOTE + _FUNCTIONS
    return Command(("sh", "-ec", functions + script, "conversion", *settings), environment)
