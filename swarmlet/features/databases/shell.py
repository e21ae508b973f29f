"""The shell functions that the scripts of all engines share.

Scripts take their settings from the variables of the official images, and from the service's command.
"""

# `setting NAME...` prints the first of the variables that is set, or the file that its `NAME_FILE` variable names.
# `find_mount PATH` sets `mount` and `mount_type` to the mount that contains the path.
_BASICS = r"""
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

# For the scripts that start with `scripts.build_argv`: start checks, flushes and examinations.
# While an official image initializes its volume, the temporary server does not listen on TCP, or only on loopback.
# `is_listening PATTERN` looks for a local ADDRESS:PORT, in hexadecimal, in the state LISTEN (0A). So
# `[0-9A-F:]+` is any listener, and `0+:…` one on all addresses.
_CHECKS = r"""
is_running() { grep -qsxE "$1" /proc/[0-9]*/comm; }
is_listening() { grep -qsE "^ *[0-9]+: $1 [0:]+ 0A " /proc/net/tcp /proc/net/tcp6; }
require_volume() {
  find_mount "$1"
  [ "$mount" != / ] && [ "$mount_type" != tmpfs ] || fail "its data is in $1, which is not on a volume"
}
"""
CHECK_FUNCTIONS = _BASICS + _CHECKS

# For the scripts that dump and load.
# - `wait_until COMMAND...` repeats a command until it succeeds, and shows its output if it never does.
# - `require_on_volume DIRECTORY` fails unless the directory is on the volume that is being backed up.
# - `require_none LINES` fails if there are any lines. They name what the dump would omit.
# - `require_no_other_files DIRECTORY` fails if the volume has files outside this data directory, or if one of the
#   directory's entries is not in the dump. Each dump script defines `is_covered PATH` to decide that. The loop
#   skips a pattern that matched nothing, lost+found and the covered entries, and fails on any other entry.
_DUMPS = r"""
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
DUMP_FUNCTIONS = _BASICS + _DUMPS

# For the scripts that find the server on the data directory `$1`, log in, and become its client. Such a script first
# prints a `sql.Greeting` and the id of the user who owns the directory. It tries the credentials in the variables of
# the common images, and then the logins that need none.
# `give_up` stays until its input ends, because Podman can drop the last output of a program that exits.
# `find_client PID NAME...` sets `client`. It looks beside the server first, since that need not be on the PATH.
_LOGINS = r"""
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
LOGIN_FUNCTIONS = _BASICS + _LOGINS
