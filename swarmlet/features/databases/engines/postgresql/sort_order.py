"""The script that keeps PostgreSQL from serving indexes that were built under another order of text.

It runs in the server's own container, before the image's entry point. A file in the data directory has the fingerprint
of the image under which the indexes are known to be right. The file travels with each snapshot and replica, so a
deploy, a rollback, a restore and a failover are all the same case.

| the file | meaning | if an index cannot be rebuilt |
|---|---|---|
| has this image's fingerprint | Nothing is checked. | |
| has another one | The order may have changed. | The server does not start. |
| has this one, and `unfinished` | Another image may have rebuilt some indexes. | It starts, and retries next time. |
| is missing | The data has never been checked. | The same. |
| has this one, and `unchecked` | The same, but this image has served it. | The same. |

In the last three cases, no other image would do better, and only a running server lets anyone remove duplicate rows.
A unique index is then rebuilt with its duplicates, so that it finds every row and admits no further ones. Any other
index is marked invalid, so that no query uses it. A lack of space or memory always prevents the start.
See the notes of ALTER COLLATION, and amcheck, in the manual.
"""

import re
import shlex
from collections.abc import Mapping, Sequence
from itertools import pairwise

from swarmlet.features.databases.engines.postgresql.account import ACCOUNT_FUNCTIONS

ORDER_FILE = "swarmlet-sort-order"
"""Not a hidden file, since `initdb` would refuse a directory that someone has emptied with `rm -r *`."""
_ENTRY_POINT = re.compile(r"entry.?point|^start|wrapper")
"""Matches the names of the scripts that run their arguments."""

# The versions that PostgreSQL records are not enough: musl has none, and a locale's files can change without one. The
# libraries count by their versions, so that their security updates cause no check. An image without `ldd` hides them.
# The architecture decides whether `char` is signed, on which trigram indexes depend.
FINGERPRINT_FUNCTIONS = r"""
describe_order() {
  uname -m
  getconf GNU_LIBC_VERSION || ldd --version 2>&1 | head -n 2
  libraries=$(ldd "$(command -v postgres)") || cksum <"$(command -v postgres)"
  for word in $libraries; do
    case $word in /*/libicu*) basename "$(readlink -f "$word")" ;; esac
  done
  find -L /usr/lib/locale /usr/share/icu $(echo "${LOCPATH:-}" | tr : ' ') -type f \
    \( -name locale-archive -o -name LC_COLLATE -o -name LC_CTYPE -o -name 'icudt*' \) -exec cksum {} + | LC_ALL=C sort
}
print_fingerprint() { describe_order 2>/dev/null | cksum; }
"""

_DATABASES_SQL = """
COPY (SELECT 'swarmlet-database ' || datname FROM pg_catalog.pg_database
  WHERE datname <> 'template0' AND datconnlimit <> -2) TO STDOUT
"""
# Collation 100 is the database's default, and 950 and 951 are C and POSIX. An index depends on the order through a
# column, through a function such as `lower` in its definition, or through a type that compares the texts inside it.
# amcheck proves the order of a B-tree, but not that an expression or a predicate would give the same results again.
_INDEXES_SQL = """
WITH fixed AS (
  SELECT ARRAY[0, 950, 951, CASE WHEN ARRAY[datcollate, datctype]::text[] <@ '{C,POSIX}'
    AND to_jsonb(d) ->> 'datlocprovider' IS DISTINCT FROM 'i' THEN 100 ELSE 0 END]::oid[] AS collations
  FROM pg_database d WHERE datname = current_database()
)
SELECT indexrelid, indexrelid::regclass::text AS name, amname = 'btree' AND NOT is_computed AS is_checkable,
  indisvalid OR indisunique AS is_in_use, indisunique, indisvalid
FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam, fixed, LATERAL (
  SELECT EXISTS (SELECT FROM regexp_matches(concat(indexprs, indpred), ':inputcollid ([0-9]+)', 'g') AS id
    WHERE id[1]::oid <> ALL (collations)) AS is_computed
) AS definition
WHERE indexrelid >= 16384 AND relkind = 'i' AND relpersistence <> 't' AND indisready AND (
  is_computed OR NOT indcollation::oid[] <@ collations OR amname = 'btree' AND EXISTS (
    SELECT FROM pg_opclass o WHERE o.oid = ANY (indclass::oid[])
      AND opcintype::regtype::text IN ('jsonb', 'record', 'anyarray', 'anyrange', 'anymultirange')))
ORDER BY indisunique DESC, indexrelid
"""
# An empty line ends a statement. The temporary function uses amcheck's library without installing its extension.
# `exit_on_error` would bypass the exception handlers, so only the printed outcome tells of success.
# Each index is committed by itself, which frees its old files, and keeps it if the container is stopped.
# State 23505 is a violation of uniqueness. The rebuild with duplicates is one transaction with its changes of the flag.
# The versions are written directly, because REFRESH VERSION refuses a change from or to a library that has none.
_REBUILD_SQL = f"""
SET search_path = pg_catalog;

SELECT count(set_config(name, '0', false)) FROM pg_settings WHERE name IN ('statement_timeout', 'transaction_timeout');

COPY (SELECT 'swarmlet-began') TO STDOUT;

DO $$
DECLARE
  item record;
  command text;
  is_strict boolean := current_setting('swarmlet.is_strict');
  is_finished boolean := true;
BEGIN
  BEGIN
    CREATE FUNCTION pg_temp.check_order(oid) RETURNS void AS '$libdir/amcheck', 'bt_index_parent_check' LANGUAGE c;
  EXCEPTION WHEN undefined_file THEN NULL;
  END;
  FOR item IN {_INDEXES_SQL.strip()} LOOP
    COMMIT;
    BEGIN
      IF item.is_checkable THEN
        PERFORM pg_temp.check_order(item.indexrelid);
        CONTINUE;
      END IF;
    EXCEPTION WHEN OTHERS THEN NULL;
    END;
    RAISE WARNING 'swarmlet: Rebuilding the index % in %.', item.name, current_database();
    command := 'REINDEX INDEX ' || item.name;
    BEGIN
      SET search_path = pg_catalog, public;
      EXECUTE command;
      SET search_path = pg_catalog;
    EXCEPTION WHEN insufficient_resources THEN RAISE;
    WHEN OTHERS THEN
      IF is_strict AND item.is_in_use THEN
        RAISE 'swarmlet: This image may sort text differently, and % cannot be rebuilt: %', item.name, SQLERRM;
      END IF;
      is_finished := false;
      BEGIN
        IF SQLSTATE <> '23505' THEN RAISE; END IF;
        UPDATE pg_index SET indisunique = false WHERE indexrelid = item.indexrelid;
        SET search_path = pg_catalog, public;
        EXECUTE command;
        SET search_path = pg_catalog;
        UPDATE pg_index SET indisunique = item.indisunique, indisvalid = item.indisvalid
        WHERE indexrelid = item.indexrelid;
        RAISE WARNING 'swarmlet: The unique index % has DUPLICATE ROWS, which REINDEX names.', item.name;
      EXCEPTION WHEN insufficient_resources THEN RAISE;
      WHEN OTHERS THEN
        UPDATE pg_index SET indisvalid = false WHERE indexrelid = item.indexrelid;
        RAISE WARNING 'swarmlet: The index % is OUT OF USE, since it cannot be rebuilt: %', item.name, SQLERRM;
      END;
    END;
  END LOOP;
  PERFORM set_config('swarmlet.outcome', CASE WHEN is_finished THEN 'finished' ELSE 'tolerated' END, false);
  IF NOT is_finished THEN RETURN; END IF;
  FOR item IN SELECT oid FROM pg_collation WHERE collprovider IN ('c', 'i') LOOP
    BEGIN
      UPDATE pg_collation SET collversion = pg_collation_actual_version(oid)
      WHERE oid = item.oid AND collversion IS DISTINCT FROM pg_collation_actual_version(oid);
    EXCEPTION WHEN invalid_parameter_value OR feature_not_supported THEN NULL;
    END;
  END LOOP;
  IF current_setting('server_version_num')::int >= 150000 THEN
    UPDATE pg_database SET datcollversion = pg_database_collation_actual_version(oid)
    WHERE datname = current_database();
  END IF;
END $$;

COPY (SELECT 'swarmlet-' || current_setting('swarmlet.outcome', true)) TO STDOUT;
"""  # nosec # constants

# The script's arguments are the container's real command. Its caller sets `directory`, and defines `start_alone`.
# - Single-user mode admits no client, runs no background job, and needs no login. The archive and
#   replication settings stay as they are, so that WAL archives and standbys get the new indexes.
# - `prepare` does what the image's entry point would: it gives the files to this image's user, and gives a numeric user
#   the name that single-user mode insists on. The process id in a lock file is from another container.
# - A new cluster is recorded once its server has started, because `initdb` needs an empty directory.
# - The check runs in the background, since a shell handles no signal while it waits for a command.
_GUARD = r"""
say() { echo "swarmlet: $*" >&2; }
refuse() {
  say "PostgreSQL was not started, because its indexes may not match this image's order of text. $*"
  exit 1
}
run_alone() {
  start_alone -j -D "$directory" -c exit_on_error=off -c log_destination=stderr -c log_line_prefix= \
    -c log_min_messages=warning -c log_error_verbosity=terse -c log_min_error_statement=panic -c log_statement=none \
    -c log_min_duration_statement=-1 -c default_transaction_read_only=off -c synchronous_standby_names= \
    -c log_checkpoints=off -c swarmlet.is_strict="$is_strict" -- "$1"
}
record() {
  as_server sh -c 'printf "%s\n" "$2" >"$1.new" && sync "$1.new" && mv -f "$1.new" "$1" && sync "${1%/*}"' \
    record "$file" "$1"
}
record_new_cluster() {
  tries=0
  until [ -e "$directory/postmaster.opts" ]; do
    tries=$((tries + 1))
    [ $tries -lt 600 ] || return 0
    sleep 0.2
  done
  [ -e "$file" ] || record "$fingerprint"
}
prepare() {
  pid=$(head -n 1 "$directory/postmaster.pid" 2>/dev/null)
  grep -qsx postgres "/proc/${pid#-}/comm" || rm -f "$directory/postmaster.pid"
  chmod 700 "$directory" 2>/dev/null
  if is_root; then
    find "$directory/" ! -user postgres -exec chown -h postgres {} +
    [ ! -L "$directory/pg_wal" ] || find "$directory/pg_wal/" ! -user postgres -exec chown -h postgres {} +
  fi
  name_user
}
mark_unfinished() {
  [ -z "$recorded" ] || record "$(printf '%s\nunfinished' "$recorded")" || refuse "$file cannot be written."
}
check_indexes() {
  prepare
  for name in standby.signal recovery.signal recovery.conf; do
    [ -e "$directory/$name" ] || continue
    say "The indexes of a standby cannot be checked. Give it the same image as its primary."
    mark_unfinished
    return
  done

  say "Checking that the indexes match this image's order of text. Clients can connect afterwards."
  remedy="Go back to the earlier image, and remove the cause that is shown above."
  for database in template1 postgres; do
    listing=$(printf %s "$databases_sql" | run_alone $database) && break
    listing=
  done
  names=$(printf '%s\n' "$listing" | sed -n 's/^\(backend> \)*swarmlet-database //p')
  if [ -z "$names" ]; then
    [ -z "$recorded" ] || refuse "$remedy"
    record "$unchecked" || refuse "$file cannot be written."
    say "The indexes were NOT CHECKED, because PostgreSQL does not start in single-user mode."
    return
  fi

  mark_unfinished
  is_finished=true
  IFS='
'
  set -f
  for name in $names; do
    output=$(printf %s "$rebuild_sql" | run_alone "$(printf %b "$name")")
    case "$? $output" in
      "0 "*swarmlet-finished*) ;;
      "0 "*swarmlet-tolerated*) is_finished=false ;;
      *swarmlet-began*) refuse "$remedy" ;;
      *) [ -z "$recorded" ] || refuse "$remedy"; is_finished=false ;;
    esac
  done
  if $is_finished; then
    record "$fingerprint" || refuse "$file cannot be written."
    say "The indexes match this image's order of text."
  else
    say "Some indexes were NOT CHECKED or not rebuilt. Remove the cause that is shown above, and restart the service."
  fi
}
stop_check() {
  kill "$job"
  pid=$(head -n 1 "$directory/postmaster.pid" 2>/dev/null)
  while [ -e "$directory/postmaster.pid" ] && kill "${pid#-}" 2>/dev/null; do sleep 1; done
  exit 1
}

file=$directory/$file_name
fingerprint=$(print_fingerprint)
if [ ! -s "$directory/PG_VERSION" ]; then
  { record_new_cluster || true; } >/dev/null 2>&1 &
elif [ "$(cat "$directory/PG_VERSION")" = "$version" ] && [ "$(cat "$file" 2>/dev/null)" != "$fingerprint" ]; then
  recorded=$(head -n 1 "$file" 2>/dev/null)
  unchecked=$(printf '%s\nunchecked' "$fingerprint")
  [ "$(cat "$file" 2>/dev/null)" != "$unchecked" ] || recorded=
  case $recorded in "" | "$fingerprint") is_strict=false ;; *) is_strict=true ;; esac
  check_indexes &
  job=$!
  trap stop_check INT TERM QUIT
  wait $job || exit 1
fi
"""


def build_guard(words: Sequence[str], directory: str, variables: Mapping[str, str]) -> str:
    """Return the script to run before a container's command, or "" if that does not evidently start a server.

    Args:
        words: The container's entry point and command, with the script of a shell split.
        directory: The data directory that the service names, if any.
        variables: The variables of the image.
    """
    version = variables.get("PG_MAJOR", "")
    directory = directory or variables.get("PGDATA", "")
    arguments = _find_server_arguments(words)
    if not version or not directory or arguments is None:
        return ""
    values = {
        "version": version,
        "directory": directory,
        "file_name": ORDER_FILE,
        "databases_sql": _DATABASES_SQL,
        "rebuild_sql": _REBUILD_SQL,
    }
    lines = [f"{name}={shlex.quote(value)}" for name, value in values.items()]
    settings = shlex.join(list_settings(arguments))
    lines.append(f'start_alone() {{ as_server postgres --single {settings} "$@"; }}')
    return "\n".join(lines) + ACCOUNT_FUNCTIONS + FINGERPRINT_FUNCTIONS + _GUARD


def list_settings(words: Sequence[str]) -> list[str]:
    """Return the options by which a command sets parameters, such as the libraries to preload."""
    options = []
    for previous, word in pairwise(["", *words]):
        # Only the service's own shell could expand a variable.
        if "=" not in word or "$" in word:
            continue
        if previous == "-c":
            options += ["-c", word]
        elif word.startswith(("--", "-c")):
            options.append(word)
    return options


def _find_server_arguments(words: Sequence[str]) -> Sequence[str] | None:
    """Return the arguments of the server that a command starts, or None if it may start none.

    A wrong guess would start a second server on the files of a running one. So `postgres` counts only in the place of a
    program, and not as the name of a user or a database in a tool beside the server.
    """
    for index, (previous, word) in enumerate(pairwise(["", *words])):
        follows_entry_point = bool(_ENTRY_POINT.search(previous.rpartition("/")[2]))
        is_program = follows_entry_point or previous in ("", "exec", "&&") or previous.endswith(";")
        if is_program and word.rpartition("/")[2] == "postgres":
            return words[index + 1 :]
        # The image's entry point passes options on to the server.
        if previous.endswith("docker-entrypoint.sh") and word.startswith("-"):
            return words[index:]
    return None
