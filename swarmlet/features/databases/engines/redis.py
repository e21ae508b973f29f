"""Redis and Valkey: their start check, their save before a snapshot, and their examination."""

from itertools import pairwise

from swarmlet.features.databases.interface import NOT_YET, Absent, DatabaseEngine, Examiner, PeriodicSaves
from swarmlet.model.databases import DatabaseKind, list_command_arguments
from swarmlet.model.spec import TaskTemplate

# Finds the password, port and socket in the variables, in the service's command (the script's arguments) and in any
# configuration file that the command names. `option NAME FILE` prints a file's last value of a setting, unquoted.
_SETTINGS = r"""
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
# and `has FIELD:VALUE`, which tests the server's persistence status. `cli` prints only the server's reply, since the
# client warns about a password that the server does not need, such as one from a shared env file.
_CLIENT = r"""case $password in
  '$(cat '*')') password=${password#'$(cat '} && password=$(cat "${password%')'}") ;;
  '$'*) password=$(printenv "$(printf %s "$password" | tr -d '${}')" || printf %s "$password") ;;
esac
[ -z "$password" ] || export REDISCLI_AUTH="$password"
program=$(command -v redis-cli || echo valkey-cli)
client() { "$program" -p "$port" ${socket:+-s "$socket"} "$@"; }
cli() { client "$@" 2>/dev/null; }
has() { cli info persistence | grep -q "^$1"; }
"""
# A server that is not running, is still loading or is only a sentinel has nothing to save.
# With an append-only file, wait for the two seconds for which Redis may hold back writes. Otherwise run BGSAVE, which
# Redis refuses while it has another child process. A cache has no save points, so `config get save` prints only "save".
# After a failed save Redis refuses all writes, so no save is tried unless the disk has room for its memory plus 32 MiB.
# `set --` splits the line of `df`, whose fourth column (`$4`) is the free space in KiB.
_FLUSH = r"""
is_running '(redis|valkey)-server' || exit 0
case $(cli ping) in *PONG*) ;; *LOADING*) exit 0 ;; *) fail "cannot log in to save it: $(client ping 2>&1)" ;; esac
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
  case $reply in *"in progress"* | *"child process"*) sleep 1 ;; *) fail "cannot save it: ${reply:-no reply}" ;; esac
done
while has rdb_bgsave_in_progress:1; do sleep 0.2; done
has rdb_last_bgsave_status:ok || fail "BGSAVE has failed: see its log"
"""
# Redis has started if it answers PONG, and has not if it answers LOADING. After any other answer, such as a refused
# login, it counts as started once it listens on some port.
_HAS_STARTED = f"""
case $(cli ping) in *PONG*) ;; *LOADING*) exit {NOT_YET} ;; *) is_listening '[0-9A-F:]+' || exit {NOT_YET} ;; esac
"""
# Without save points, `config get save` prints only "save".
_EXAMINE = r"""
list_other_programs "redis-server valkey-server"
case $(cli ping) in *PONG*) ;; *) unexamined "Redis has refused the login" ;; esac
if ! has aof_enabled:1 && cli info keyspace | grep -q ^db; then
  case $(cli config get save | sed -n 2p) in [0-9]*) ;; *) echo "volatile its keys, which it never saves" ;; esac
fi
"""


def _has_append_only_file(template: TaskTemplate) -> bool:
    """Return whether a server is known to log every write, by its command or a configuration file."""
    words = list(list_command_arguments(template))
    for value in template.environment.values():
        words += value.split()
    for file in template.files:
        words += file.content.decode(errors="replace").split()
    arguments = [word.lstrip("-").strip("'\"").lower() for word in words]
    return ("appendonly", "yes") in pairwise(arguments)


ENGINE = DatabaseEngine(
    kind=DatabaseKind.REDIS,
    name="Redis",
    start_script=_SETTINGS + _CLIENT + _HAS_STARTED,
    flush_script=_SETTINGS + _CLIENT + _FLUSH,
    examiner=Examiner("(redis|valkey)-server", _SETTINGS + _CLIENT + _EXAMINE),
    dump=Absent("After a flush, its files are a dump."),
    profiling=Absent("It has no tables. A rehearsal compares its files."),
    conversion=Absent("A newer server reads the files of an older one."),
    build_guard=Absent("Its files do not depend on the image's libraries."),
    data_directory=Absent("Its `dir` is not read from a template. The flush fails if that is not on a volume."),
    periodic_saves=PeriodicSaves(log_option="--appendonly yes", has_log=_has_append_only_file),
    logins=Absent("Its passwords are in its configuration."),
    has_logins_in_data=False,
    has_unlogged_tables=False,
)
