"""The scripts that log in to PostgreSQL."""

from swarmlet.features.databases.shell import LOGIN_FUNCTIONS

# Sets the login, and defines `sql`, which runs psql with it. `find_server` sets the port and the socket's directory
# from lines 4 and 5 of postmaster.pid. Variables that a service shares with its clients can name any host, which may be
# unreachable or another server, so only a local one counts.
CLIENT = r"""
PGUSER=$(setting POSTGRES_USER POSTGRESQL_USERNAME) PGPASSWORD=$(setting POSTGRES_PASSWORD POSTGRESQL_PASSWORD)
export PGUSER="${PGUSER:-postgres}" PGPASSWORD
unset PGHOSTADDR PGSERVICE
case ${PGHOST:-} in /* | localhost | 127.0.0.1 | ::1) ;; *) unset PGHOST ;; esac
find_server() {
  port=$(sed -n 4p "${PGDATA:-}/postmaster.pid" 2>/dev/null || true)
  sockets=$(sed -n 5p "${PGDATA:-}/postmaster.pid" 2>/dev/null || true)
  export PGPORT="${port:-${PGPORT:-5432}}"
  case ${PGHOST:-/}:$sockets in /*:/*) export PGHOST="$sockets" ;; esac
}
find_server
sql() { psql -X -q -t -A -w -v ON_ERROR_STOP=1 -d postgres "$@"; }
"""

# A rehearsal's login makes no assumption about the image.
# postmaster.pid has the process id on line 1, the port on line 4, the socket's directory on 5 and the status on 8.
# PGOPTIONS overrides the settings of roles and databases. Without `row_security`, a query fails if it would miss rows.
# The first round accepts only a superuser. Any other user sees all tables too, and fails on those that it cannot read.
_LOGIN = r"""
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
LOGIN = LOGIN_FUNCTIONS + _LOGIN
