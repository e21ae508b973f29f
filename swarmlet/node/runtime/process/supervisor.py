"""Per-task supervisor process that outlives the agent, writes the log and records the exit.

Usage: `python -I -S -E supervisor.py FOLDER RUN UID GID WORKING_DIR PORTS LOG_BYTES_MAX LEASE COMMAND…`, with the
task's environment. UID and GID are `-` to keep the current ones. LEASE is `-` or an exclusive task's lease file. It
imports only small standard modules and nothing from swarmlet, since each task has one.

- It detaches first, then writes `ok` or an error message to stdout and closes it.
- `run` and `exit` in FOLDER are replaced atomically.
- SIGTERM is forwarded to the task's process group. When the main process exits, the rest of the group is killed.
- It exits after writing `exit`. A missing `exit` means that the supervisor itself was killed.
- An exclusive task's group is killed when its lease expires (see `lease_files`). Its main process also dies with the
  supervisor.
"""

import ctypes
import os
import select
import signal
import sys
import time

READ_BYTES = 65_536
LINE_BYTES_MAX = 65_536
FAILED_TO_START = 127
EXEC_FAILED = "exec-failed"
"""Begins the report of a program that could not be executed. A shell's exit code and the message follow."""
KEEP_CURRENT_ID = "-"
NO_LEASE = "-"
LEASE_POLL_MS = 250
LEASE_EXPIRED_EXIT_CODE = 137
"""Must match `swarmlet.node.runtime.interface`."""
PR_SET_PDEATHSIG = 1
SYS_PIDFD_OPEN = 434
"""As in `swarmlet._util.syscalls`."""


def main(arguments: list[str]) -> None:
    """Daemonize, start the task, log its output and record its exit."""
    folder, run, uid, gid, working_dir, ports, log_bytes_max, lease_file, *command = arguments
    # Daemonize: the parent exits, so that the supervisor is not a child of the agent.
    if os.fork():
        os._exit(0)
    os.setsid()
    if lease_file != NO_LEASE and not has_valid_lease(lease_file):
        report_startup_result(b"it has no lease")
        os._exit(LEASE_EXPIRED_EXIT_CODE)

    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Block SIGTERM until the task has a process group to which the signal can be forwarded.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    # Start the task. The error pipe stays empty unless that fails.
    stdout_read, stdout_write = os.pipe()
    stderr_read, stderr_write = os.pipe()
    error_read, error_write = os.pipe()
    pid = os.fork()
    if pid == 0:
        # This is the child. It becomes the task or exits, so the call never returns.
        exec_task(command, working_dir, uid, gid, stdout_write, stderr_write, error_write, lease_file)
    for fd in (stdout_write, stderr_write, error_write):
        os.close(fd)
    with os.fdopen(error_read, "rb") as errors:
        failure = errors.read()
    if failure:
        os.waitpid(pid, 0)
        report_startup_result(failure)
        os._exit(FAILED_TO_START)

    signal.signal(signal.SIGTERM, lambda *_: signal_process_group(pid, signal.SIGTERM))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    # Record both processes, so that an agent can find them again.
    own_pid = os.getpid()
    processes = f"{own_pid} {process_start_ticks(own_pid)} {pid} {process_start_ticks(pid)}"
    record = f"{run} {processes} {time.time():.6f} {ports or '-'}\n"
    try:
        replace_file(folder + "/run", record.encode())
    except OSError as error:  # disk full: a process that cannot be found again must not run
        signal_process_group(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        report_startup_result(f"{folder}/run can't be written: {error.strerror}".encode())
        os._exit(FAILED_TO_START)
    report_startup_result(b"ok")

    exit_code = supervise_until_exit(
        pid, {stdout_read: b"o", stderr_read: b"e"}, RotatingLog(folder, int(log_bytes_max)), lease_file
    )
    replace_file(folder + "/exit", f"{run} {exit_code} {time.time():.6f}\n".encode())
    os._exit(0)


def exec_task(
    command: list[str], working_dir: str, uid: str, gid: str, stdout: int, stderr: int, error_pipe: int, lease_file: str
) -> None:
    """Set up the forked child and exec the task. Never returns.

    Errors are written to the error pipe, which a successful exec closes.
    """
    try:
        # List the candidates before switching user: `os.get_exec_path` imports a module, which the new user might be
        # unable to read.
        if "/" in command[0]:
            programs = [command[0]]
        else:
            programs = [f"{directory}/{command[0]}" for directory in os.get_exec_path()]

        os.setsid()
        null_fd = os.open("/dev/null", os.O_RDONLY)
        for source, target in ((null_fd, 0), (stdout, 1), (stderr, 2)):
            os.dup2(source, target)

        # Ignored and blocked signals would be inherited across exec, so restore the defaults.
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])

        os.chdir(working_dir)
        os.umask(0o022)  # the container default, instead of the agent's restrictive umask
        if gid != KEEP_CURRENT_ID:
            os.setgroups([int(gid)])
            os.setgid(int(gid))
        if uid != KEEP_CURRENT_ID:
            os.setuid(int(uid))

        # The supervisor enforces the lease, so a task with a lease must not outlive it.
        if lease_file != NO_LEASE:
            die_with_parent()
        try:
            exec_first_available(programs, command)
        except OSError as error:
            exit_code = 127 if isinstance(error, FileNotFoundError) else 126
            os.write(error_pipe, f"{EXEC_FAILED} {exit_code} ".encode())
            raise
    except OSError as error:
        subject = error.filename if isinstance(error.filename, str) else command[0]
        os.write(error_pipe, f"{subject}: {error.strerror}".encode())
    except Exception as error:  # noqa: BLE001  (the child must not go on as a second supervisor)
        os.write(error_pipe, repr(error).encode())
    finally:
        os._exit(FAILED_TO_START)


def exec_first_available(programs: list[str], command: list[str]) -> None:
    """Exec the first usable program. Raises `OSError` if there is none."""
    permission_error: OSError | None = None
    for program in programs:
        try:
            # A successful exec replaces this process, so the loop continues only after a failure.
            os.execve(program, command, os.environ)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except PermissionError as error:
            permission_error = error
    raise permission_error or FileNotFoundError(2, "No such file or directory", command[0])


def supervise_until_exit(pid: int, streams: dict[int, bytes], log: "RotatingLog", lease_file: str) -> int:
    """Copy the task's output to its log until it exits or loses its lease, and return its exit code."""
    timeout_ms = None if lease_file == NO_LEASE else LEASE_POLL_MS
    partial_lines = dict.fromkeys(streams, b"")
    exit_fd = open_pidfd(pid)
    poll = select.poll()
    for fd in (*streams, exit_fd):
        poll.register(fd, select.POLLIN)

    is_alive = True
    while is_alive:
        if timeout_ms is not None and not has_valid_lease(lease_file):
            break
        # The pidfd becomes readable when the task exits. A readable pipe that yields no data has been closed.
        for fd, _ in poll.poll(timeout_ms):
            if fd == exit_fd:
                is_alive = False
            elif not copy_output_to_log(fd, streams[fd], partial_lines, log):
                poll.unregister(fd)

    # Kill the group before waitpid frees its id for reuse.
    signal_process_group(pid, signal.SIGKILL)
    _, status = os.waitpid(pid, 0)
    for fd, stream_tag in streams.items():
        # Drain without blocking: a grandchild that left the group may hold the pipe open.
        os.set_blocking(fd, False)
        while copy_output_to_log(fd, stream_tag, partial_lines, log):
            pass
        if partial_lines[fd]:
            log.write(stream_tag, partial_lines[fd])

    # If the task was still alive after the loop, it was killed because its lease had expired.
    if is_alive:
        return LEASE_EXPIRED_EXIT_CODE
    return os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)


def has_valid_lease(lease_file: str) -> bool:
    """Return whether the lease file is from this boot and has not expired."""
    try:
        boot_id, until_centiseconds = read_file(lease_file).split()
        uptime_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        is_this_boot = boot_id == read_file("/proc/sys/kernel/random/boot_id").strip()
        return is_this_boot and uptime_s * 100 < int(until_centiseconds)
    except (OSError, ValueError):
        return False


def read_file(path: str) -> str:
    """Return a file's text."""
    with open(path, encoding="utf-8", errors="replace") as opened:  # noqa: PTH123
        return opened.read()


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def copy_output_to_log(fd: int, stream_tag: bytes, partial_lines: dict[int, bytes], log: "RotatingLog") -> bool:
    """Copy complete lines from a pipe to the log. Return False if no data was read."""
    try:
        data = os.read(fd, READ_BYTES)
    except BlockingIOError:
        return False
    *lines, rest = (partial_lines[fd] + data).split(b"\n")
    for line in lines:
        log.write(stream_tag, line)
    if len(rest) > LINE_BYTES_MAX:
        log.write(stream_tag, rest)
        rest = b""
    partial_lines[fd] = rest
    return bool(data)


class RotatingLog:
    """A log of `TIME o|e TEXT` lines, rotated from `log` to `log.1` at half the size limit."""

    def __init__(self, folder: str, bytes_max: int) -> None:
        self.path = folder + "/log"
        self.file_bytes_max = bytes_max // 2
        self.fd = -1
        self.size = 0
        self.open()

    def open(self) -> None:
        """Open the log file for appending."""
        self.fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self.size = os.fstat(self.fd).st_size

    def write(self, stream_tag: bytes, text: bytes) -> None:
        """Append a timestamped line, rotating the file if needed."""
        line = b"%.6f %s %s\n" % (time.time(), stream_tag, text)
        try:
            if self.size and self.size + len(line) > self.file_bytes_max:
                os.close(self.fd)
                os.rename(self.path, self.path + ".1")  # noqa: PTH104  (pathlib costs as much as all the rest)
                self.open()
            self.size += os.write(self.fd, line)
        except OSError:
            # On a full disk, drop log lines rather than kill the task.
            return


def process_start_ticks(pid: int) -> int:
    """Return a process's start time in clock ticks, which disambiguates reused pids."""
    # Read the main thread's file, because qemu-user emulates a process's own /proc/PID/stat and reports the parent's
    # start time there after a fork.
    fields_after_name = read_file(f"/proc/{pid}/task/{pid}/stat").rpartition(")")[2].split()
    return int(fields_after_name[19])  # `starttime` in proc_pid_stat(5)


def signal_process_group(pid: int, number: int) -> None:
    """Send a signal to a process group, if it still exists."""
    try:
        os.killpg(pid, number)
    except ProcessLookupError:
        return


def report_startup_result(message: bytes) -> None:
    """Write the startup result to stdout, then redirect the standard streams to /dev/null."""
    os.write(1, message)
    null_fd = os.open("/dev/null", os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(null_fd, fd)


def replace_file(path: str, content: bytes) -> None:
    """Replace a file's content atomically."""
    fd = os.open(path + ".new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    os.write(fd, content)
    os.close(fd)
    os.rename(path + ".new", path)  # noqa: PTH104


if __name__ == "__main__":
    main(sys.argv[1:])
