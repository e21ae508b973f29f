"""Runs the external programs of providers, with a deadline and bounded output."""

import os
import selectors
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress

from swarmlet.features.machines.providers.common import Deadline
from swarmlet.features.machines.providers.interface import ProviderFailed, ProviderRefused
from swarmlet.model.quantities import format_size

OUTPUT_BYTES_MAX = 1 << 20
CHUNK_BYTES = 1 << 16
POLL_S = 0.05
INHERITED_VARIABLES = ("PATH", "HOME", "XDG_RUNTIME_DIR")


def run_program(
    command: Sequence[str], deadline: Deadline, stdin: str = "", environment: Mapping[str, str] | None = None
) -> str:
    """Run a program without a shell, and return its standard output.

    Raises:
        ProviderRefused: If it can't be started.
        ProviderFailed: If it exits with an error, or is killed with its process group for exceeding a limit.
    """
    deadline.check()
    inherited = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
    try:
        process = subprocess.Popen(
            command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**inherited, "LC_ALL": "C.UTF-8", **(environment or {})},
            start_new_session=True,
        )
    except OSError as error:
        raise ProviderRefused(f"can't run {command[0]} ({error.strerror}): install it on every voter") from None
    with process:
        try:
            stdout, stderr = _communicate(process, stdin.encode(), deadline)
        except ProviderFailed as error:
            raise ProviderFailed(f"{command[0]} was killed: {error}") from None
        finally:
            # The program is still running only after an error or an exceeded limit. Kill it with its children.
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    if process.returncode:
        last_lines = " ".join(stderr.strip().splitlines()[-3:]) or "no error message"
        raise ProviderFailed(f"{command[0]} exited with status {process.returncode}: {last_lines}")
    return stdout


def _communicate(process: subprocess.Popen[bytes], stdin: bytes, deadline: Deadline) -> tuple[str, str]:
    """Feed a process its input and collect its output until it exits, within the deadline and the size limit."""
    assert process.stdin
    assert process.stdout
    assert process.stderr
    stdout = bytearray()
    stderr = bytearray()
    os.set_blocking(process.stdin.fileno(), False)

    with selectors.DefaultSelector() as selector:
        selector.register(process.stdin, selectors.EVENT_WRITE)
        selector.register(process.stdout, selectors.EVENT_READ, stdout)
        selector.register(process.stderr, selectors.EVENT_READ, stderr)
        while True:
            # Wait for the exit, not for end of file: a daemon that the program started may keep the pipes open.
            has_exited = process.poll() is not None
            events = selector.select(0 if has_exited else min(POLL_S, deadline.check()))
            if has_exited and not events:
                return stdout.decode(errors="replace"), stderr.decode(errors="replace")

            for key, _ in events:
                if key.data is None:  # stdin, which was registered without an output buffer
                    try:
                        written_bytes = os.write(key.fd, stdin[:CHUNK_BYTES])
                        stdin = stdin[written_bytes:]
                    except BrokenPipeError:
                        stdin = b""
                    if not stdin:
                        selector.unregister(key.fd)
                        process.stdin.close()
                elif chunk := os.read(key.fd, CHUNK_BYTES):
                    key.data.extend(chunk)  # the buffer that was registered with this pipe
                else:  # end of file
                    selector.unregister(key.fd)
            if len(stdout) + len(stderr) > OUTPUT_BYTES_MAX:
                raise ProviderFailed(f"it printed more than {format_size(OUTPUT_BYTES_MAX)}")
