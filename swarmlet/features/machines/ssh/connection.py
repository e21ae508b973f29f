"""Running shell scripts as root on a host, through the system's `ssh`.

All scripts share one login, which an idle session keeps open, so ssh prompts at most once.

Secrets travel only on standard input. The remote shell reads the sudo password and gives it to sudo through a pipe of
its own. The script gets the remaining input through a FIFO. So the script never sees the password, even if sudo does
not ask for it, and sudo never takes the script's input for another attempt.
"""

import shlex
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, Self

from swarmlet.errors import HEARTBEAT_PREFIX, ActionFailed

INPUT_CHUNK_BYTES = 64 * 1024
LOGIN_TIMEOUT_S = 180.0
"""Long enough to compare a host key and to type a passphrase."""
OUTPUT_BYTES_MAX = 1024 * 1024
ERROR_LINES_MAX = 3
ERROR_CHARS_MAX = 600
SSH_FAILED = 255
"""The exit status with which ssh reports its own errors."""
GREETING = "swarmlet-login"
LOGIN = f"""
if [ "$(id -u)" = 0 ]; then privilege=root
elif ! command -v sudo >/dev/null; then privilege=none
elif sudo -n sh -c : 2>/dev/null </dev/null; then privilege=sudo
else privilege=password; fi
echo; echo "{GREETING} $(id -u) $privilege"
while read -r _; do :; done
"""
"""Prints the greeting, the user ID and how to become root, and then idles to keep the SSH connection open."""
SUDO_WITH_PASSWORD = r"""
IFS= read -r password
directory=$(mktemp -d) && mkfifo "$directory/input" || exit
exec 3<&0
cat <&3 2>/dev/null >"$directory/input" &
printf "%s\n" "$password" | LC_ALL=C sudo -S -p "" -- sh -c 'exec <"$0"; exec "$@"' "$directory/input" "$@"
status=$?
kill $! 2>/dev/null; rm -r "$directory"
exit $status
"""
"""Runs its arguments with sudo. The first input line is the password, and the rest is the command's input.

sudo's own input is only the password. A background `cat` copies the rest into a named pipe, through descriptor 3
because a background job has no standard input. The inner shell gets the pipe as `$0`, and makes it the command's input.
"""
BEGIN = "swarmlet-output-begins"
END = "swarmlet-output-ends"
FRAME = f'echo {BEGIN}; echo {BEGIN} >&2; "$@"; status=$?; echo {END}; echo {END} >&2; exit $status'
"""Runs its arguments between two markers, since the user's login shell may print anything before and after them."""
PREAMBLE = "export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin; umask 022; cd /\n"
WRONG_PASSWORD = "sudo rejected the password: try again with the password of that user"
KNOWN_FAILURES = {
    "REMOTE HOST IDENTIFICATION HAS CHANGED": (
        "its host key differs from the known one, so this may be another machine: "
        "if you reinstalled it, remove the old key with 'ssh-keygen -R'"
    ),
    "Host key verification failed": "its host key is not known: log in once with ssh, and verify the key",
    "incorrect password attempt": WRONG_PASSWORD,
    "Authentication failed, try again": WRONG_PASSWORD,  # sudo-rs
}
"""Maps a phrase in the error output of ssh or sudo to the explanation that the user gets instead."""


class HostFailed(ActionFailed):
    """A problem on one host."""

    def __init__(self, destination: str, problem: str) -> None:
        super().__init__("HostFailed", f"{destination}: {problem}")


class HostConnection:
    """A login on one host. Call `log_in` first, and use it as a context manager. Other threads may close it."""

    def __init__(self, destination: str, build_command: Callable[[str], list[str]]) -> None:
        """Create a connection. `build_command` turns a remote command into the command line of a multiplexing ssh."""
        self.destination = destination
        self.user_id = 0
        self.needs_password = False
        self.password = ""  # not yet known
        self._build_command = build_command
        self._processes: list[subprocess.Popen[bytes]] = []
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        for process in self._processes:
            process.kill()
            process.wait()
        # The first process is the idle login session, whose input was left open to keep it running.
        if self._processes and (idle_input := self._processes[0].stdin):
            idle_input.close()

    def log_in(self) -> None:
        """Log in, and find out how to become root. ssh may prompt on the terminal. Raises `HostFailed`."""
        with self._start(["sh", "-c", LOGIN], LOGIN_TIMEOUT_S) as (process, errors, _):
            # Read up to our greeting, and leave the session running. If the output ends first, the login has failed.
            banner = ""
            for line in _read_lines(process):
                if line.startswith(f"{GREETING} "):
                    _, user_id, privilege = line.split()
                    break
                banner = line or banner  # a cloud image may print the user to log in as, and disconnect
            else:
                process.wait()
                problem = _summarize(_read_text(errors)) or banner or "ssh ended without a message"
                has_own_advice = problem in KNOWN_FAILURES.values()
                hint = "" if has_own_advice else ": check that ssh logs you in there"
                raise HostFailed(self.destination, problem + hint)
        if privilege == "none":
            raise HostFailed(self.destination, "this user is not root, and sudo is not installed: log in as root")
        self.user_id = int(user_id)
        self.needs_password = privilege == "password"

    def run(
        self,
        script: str,
        *arguments: str,
        timeout_s: float,
        stdin: IO[bytes] | None = None,
        on_line: Callable[[str], None] = lambda _: None,
    ) -> str:
        """Run a script with `sh -e` as root, and return its output. Raises `HostFailed`.

        Args:
            script: The script. Like its arguments, it is visible in process lists and in sudo's log.
            arguments: The script's positional parameters.
            timeout_s: How long it may go without taking input or printing a line.
            stdin: The script's input, which it must read before it prints much.
            on_line: Called with each line of output as it arrives.
        """
        # The first argument after a script ("swarmlet") becomes its `$0`.
        argv = ["sh", "-ec", PREAMBLE + script, "swarmlet", *arguments]
        if self.needs_password:
            argv = ["sh", "-c", SUDO_WITH_PASSWORD, "swarmlet", *argv]
        elif self.user_id != 0:
            argv = ["sudo", "-n", "--", *argv]

        with self._start(["sh", "-c", FRAME, "swarmlet", *argv], timeout_s) as (process, errors, made_progress):
            assert process.stdin is not None
            with suppress(BrokenPipeError), process.stdin:  # if the script exits early, its status is reported
                if self.needs_password:
                    process.stdin.write(f"{self.password}\n".encode())
                while stdin is not None and (chunk := stdin.read(INPUT_CHUNK_BYTES)):
                    process.stdin.write(chunk)
                    made_progress.set()

            lines = []
            for line in _select_framed_lines(_read_lines(process)):
                made_progress.set()
                lines.append(line)
                on_line(line)
            status = process.wait()
            before_script, marker, script_errors = _read_text(errors).partition(BEGIN)
            if status == 0 and marker:
                return "\n".join(lines)
            # Without the marker, the script never started, and the message is from ssh or from the login shell.
            problem = _summarize(script_errors.partition(END)[0] if marker else before_script)

        if status == 0:
            problem = "its login shell did not run the command: log in as a user with an ordinary shell"

        elif status == SSH_FAILED or status < 0:
            detail = f" ({problem})" if problem else ""
            problem = f"the connection was lost or timed out{detail}: run the command again"
        raise HostFailed(self.destination, problem or f"a command failed with status {status}")

    @contextmanager
    def _start(
        self, argv: list[str], timeout_s: float
    ) -> Iterator[tuple["subprocess.Popen[bytes]", IO[bytes], threading.Event]]:
        """Start ssh with a remote command, and yield the process, its stderr file, and a progress event.

        A watchdog thread kills the process if the caller does not set the event for `timeout_s`.
        """
        with tempfile.TemporaryFile() as errors:
            try:
                command = self._build_command(" ".join(map(_quote, argv)))
                process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)
            except OSError as error:
                raise HostFailed(self.destination, f"ssh cannot be run ({error}): install OpenSSH") from error
            self._processes.append(process)
            made_progress = threading.Event()
            is_finished = threading.Event()

            def kill_when_stalled() -> None:
                while not is_finished.is_set() and not self._is_closed:
                    if not made_progress.wait(timeout_s):
                        break  # the process has stalled
                    made_progress.clear()
                if not is_finished.is_set():
                    process.kill()

            threading.Thread(target=kill_when_stalled, daemon=True).start()
            try:
                yield process, errors, made_progress
            finally:
                is_finished.set()
                made_progress.set()  # wakes the watchdog, so that it ends


def _quote(argument: str) -> str:
    """Quote an argument for the login shell. Backslashes go outside the quotes, within which fish interprets them."""
    return shlex.quote(argument).replace("\\", r"'\\'")


def _select_framed_lines(lines: Iterable[str]) -> Iterator[str]:
    """Consume all lines, and yield those between the markers. A marker follows any text that lacks a newline."""
    is_inside = False
    for line in lines:
        if not is_inside:
            is_inside = line.endswith(BEGIN)
        elif line.endswith(END):
            is_inside = False
            if last_line := line.removesuffix(END).rstrip():
                yield last_line
        else:
            yield line


def _read_lines(process: "subprocess.Popen[bytes]") -> Iterator[str]:
    """Yield the lines of a process's output, up to `OUTPUT_BYTES_MAX` in total."""
    assert process.stdout is not None
    remaining_bytes = OUTPUT_BYTES_MAX
    with process.stdout:
        while line := process.stdout.readline(remaining_bytes):
            remaining_bytes -= len(line)
            yield line.decode(errors="replace").rstrip()


def _read_text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read(OUTPUT_BYTES_MAX).decode(errors="replace")


def _summarize(errors: str) -> str:
    """Reduce the error output of ssh, sudo or a script to one line."""
    for phrase, problem in KNOWN_FAILURES.items():
        if phrase in errors:
            return problem

    messages = []
    for line in errors.splitlines():
        message = line.strip().removeprefix("swarmlet: ").removeprefix("error: ")
        if message and not line.startswith(HEARTBEAT_PREFIX):
            messages.append(message)
    summary = " ".join(messages[-ERROR_LINES_MAX:])
    return summary[-ERROR_CHARS_MAX:].rstrip(".")
