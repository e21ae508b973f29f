"""The shell scripts that find the server on the data directory `$1`, log in, and become its client.

A script first prints a `Greeting` and the id of the user who owns the directory. It tries the credentials in the
variables of the common images, and then the logins that need none.
"""

from swarmlet.features.databases.scripts import FUNCTIONS

# `give_up` stays until its input ends, because Podman can drop the last output of a program that exits.
# `find_client PID NAME...` sets `client`. It looks beside the server first, since that need not be on the PATH.
_FUNCTIONS = r"""
directory=$1
shift
greet() { printf '%s\t%s\n' "$1" "$(stat -Lc %u "$directory")"; }
give_up() { greet "$1"; read -r _; exit 1; }
find_client() {
  server=$(readlink "/proc/$1/exe" || tr '\0' '\n' <"/proc/$1/cmdline" | head -n 1)
  shift
  for name; do
    client=$(PATH="${server%/*}:${server%/*}/../bin:$PATH"; command -v "$name") && return
  done
  give_up no-client
}
works_elsewhere() { [ -e "/proc/$1/cwd" ] && ! [ "/proc/$1/cwd" -ef "$directory" ]; }
"""
# postmaster.pid has the process id on line 1, the port on line 4, the socket's directory on 5 and the status on 8.
# PGOPTIONS overrides the settings of roles and databases. Without `row_security`, a query fails if it would miss rows.
# The first round accepts only a superuser. Any other user sees all tables too, and fails on those that it cannot read.
_POSTGRESQL = r"""
grep -qsxE 'postgres|postmaster' /proc/[0-9]*/comm && [ -d "$directory" ] || give_up absent
[ -x "$directory" ] || give_up denied
line() { sed -n "$1p" "$directory/postmaster.pid"; }
pid=$(line 1)
grep -qsxE 'postgres|postmaster' "/proc/$pid/comm" && ! works_elsewhere "$pid" || give_up absent
require_ready() { case $(line 8) in ready* | standby*) ;; *) give_up absent ;; esac; }
require_ready
find_client "$pid" psql

user=$(setting POSTGRES_USER POSTGRESQL_USERNAME POSTGRESQL_USER PGUSER)
password=$(setting POSTGRES_PASSWORD POSTGRESQL_PASSWORD PGPASSWORD)
admin_password=$(setting POSTGRESQL_POSTGRES_PASSWORD POSTGRES_POSTGRES_PASSWORD POSTGRESQL_ADMIN_PASSWORD)
database=$(setting POSTGRES_DB POSTGRESQL_DATABASE PGDATABASE)
unset PGHOSTADDR PGSERVICE
export PGHOST PGUSER PGPASSWORD PGDATABASE PGPORT="$(line 4)" PGCONNECT_TIMEOUT=20 PGCLIENTENCODING=UTF8
export PGTZ=UTC0 PGDATESTYLE=ISO PGOPTIONS='-c statement_timeout=0 -c row_security=off -c search_path=pg_catalog,public'
try() {
  PGUSER=$1 PGPASSWORD=$2
  answer=$("$client" -XAtwc "$question" </dev/null 2>/dev/null) || return
  [ -z "$answer" ] || [ "$answer" -ef "$directory" ] || give_up absent
  greet ready
  exec "$client" -XAtwq -v ON_ERROR_STOP=1 -v VERBOSITY=verbose
}
for question in 'SHOW data_directory' 'SELECT NULL'; do
  for PGDATABASE in postgres "${database:-$user}"; do
    for PGHOST in "$(line 5)" 127.0.0.1; do
      try "${user:-postgres}" "$password"
      try postgres "${admin_password:-$password}"
      try "$(id -un)" ''
    done
  done
done
require_ready
give_up denied
"""
# MySQL hides the tables that a user may not read. A login therefore counts only if it may read everything, or as many
# whole databases as there are directories with tables. Errors 2002 and 2003 mean that nothing listens.
# Without `--host`, the client would prefer a host in its settings to a socket, and that host may be production's.
# The script's other arguments are options for the client.
_MYSQL = r"""
has_exited() { [ -z "$(tr -d '\0' <"/proc/$1/cmdline")" ]; }
pid=
for file in $(grep -lsxE 'mysqld|mariadbd' /proc/[0-9]*/comm); do
  file=${file#/proc/}
  file=${file%/comm}
  works_elsewhere "$file" || has_exited "$file" || pid=$file
done
[ -n "$pid" ] && [ -d "$directory" ] || give_up absent
[ -r "$directory" ] || give_up denied
find_client "$pid" mariadb mysql

count=0
for folder in "$directory"/*/; do
  case ${folder#"$directory"/} in mysql/ | sys/ | performance_schema/ | lost+found/ | '#'*) continue ;; esac
  if [ ! -r "$folder" ] || ls "$folder" | grep -qE '\.(frm|ibd|sdi)$'; then count=$((count + 1)); fi
done
may_read="privilege_type = 'SELECT' AND REPLACE(grantee, '''', '') = CURRENT_USER()"
question="SELECT CONCAT('directory=', @@datadir) FROM DUAL
  WHERE EXISTS (SELECT 1 FROM information_schema.user_privileges WHERE $may_read)
  OR $count <= (SELECT COUNT(DISTINCT t.table_schema) FROM information_schema.tables t
    JOIN information_schema.schema_privileges p ON HEX(t.table_schema) = HEX(REPLACE(p.table_schema, CHAR(92), ''))
    WHERE $may_read AND t.table_schema NOT IN ('mysql', 'sys', 'performance_schema'))"
options="--batch --skip-table --skip-column-names --unbuffered --quick --binary-mode --comments --skip-reconnect
  --skip-force --default-character-set=utf8mb4 --connect-timeout=20 --host=localhost $*"
outcome=absent
try() {
  export MYSQL_PWD="$2"
  answer=$("$client" $options "$address" --user="$1" -e "$question" </dev/null 2>&1)
  case $answer in
    *directory=*) [ "${answer#*directory=}" -ef "$directory" ] || return ;;
    *'ERROR 200'[23]*) return ;;
    *) outcome=denied; return ;;
  esac
  greet ready
  exec "$client" $options "$address" --user="$1"
}
root=$(setting MARIADB_ROOT_USER MYSQL_ROOT_USER)
root_password=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD MYSQL_PWD)
argument=$(tr '\0' '\n' <"/proc/$pid/cmdline" | grep -e '^--socket=')
sockets=$(sed -n 's|.* 00010000 [^/]*/|--socket=/|p' /proc/net/unix | grep -E 'mysql|maria' | grep -v mysqlx)
for address in $argument --host=localhost $sockets --host=127.0.0.1; do
  try "${root:-root}" "$root_password"
  try root ''
  try "$(id -un)" ''
  try "$(setting MARIADB_USER MYSQL_USER DB_USER DB_USERNAME)" "$(setting MARIADB_PASSWORD MYSQL_PASSWORD DB_PASSWORD)"
done
give_up $outcome
"""
POSTGRESQL = FUNCTIONS + _FUNCTIONS + _POSTGRESQL
MYSQL = FUNCTIONS + _FUNCTIONS + _MYSQL
