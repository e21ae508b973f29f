"""Connect an exec or attach session to this process's standard input and output.

With a TTY, keystrokes (raw mode) and window size changes are forwarded to the program. The terminal's modes are
restored however the command ends, except on SIGKILL.
"""

import os
import select
import signal
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from swarmlet.client.session import OpenSession
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX
from swarmlet.node.exec.requests import AttachRequest

STDIN = 0
STDOUT = 1
STDERR = 2
DETACH_KEYS = b"\x10\x11"
"""Ctrl-P, Ctrl-Q, as with Docker."""
DEFAULT_TERMINAL_SIZE = (24, 80)


class _Detached(Exception):
    pass


def terminal_size() -> tuple[int, int]:
    """Return the local terminal's (rows, columns), or 24 by 80 without a terminal."""
    sizes = (termios.tcgetwinsize(descriptor) for descriptor in (STDIN, STDOUT, STDERR) if os.isatty(descriptor))
    return next(filter(all, sizes), DEFAULT_TERMINAL_SIZE)


def relay_session(session: OpenSession, request: AttachRequest, *, may_detach: bool = False) -> int:
    """Relay standard input and output to a session, and return the program's exit code (0 after detaching)."""
    with session, ExitStack() as restoring:
        # never closed: the reader thread uses them until the process exits
        signals, wake = os.pipe()
        os.set_blocking(signals, False)
        os.set_blocking(wake, False)
        if request.tty:
            previous_wake = signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
            restoring.callback(signal.set_wakeup_fd, previous_wake)
            signal.signal(signal.SIGWINCH, lambda *_: None)
            os.write(wake, b"!")  # the window may have changed while the session was opened

        keys = _read_input(session, request, signals)
        if request.tty and request.stdin:
            for number in (signal.SIGTERM, signal.SIGQUIT):
                signal.signal(number, lambda got, _frame: sys.exit(128 + got))
            restoring.callback(termios.tcsetattr, STDIN, termios.TCSANOW, termios.tcgetattr(STDIN))
            tty.setraw(STDIN, termios.TCSANOW)
            keys = _until_detached(keys) if may_detach else keys
        try:
            return session.communicate(keys, partial(_write, STDOUT), partial(_write, STDERR))
        except _Detached:
            return 0


def send_input(session: OpenSession) -> None:
    """Send standard input to a session without a terminal, and discard its output until the program ends."""
    session.communicate(iter(partial(os.read, STDIN, PAYLOAD_BYTES_MAX), b""), lambda _: None)


def _read_input(session: OpenSession, request: AttachRequest, signals: int) -> Iterator[bytes]:
    """Yield standard input, and send window size changes to the session in order with it."""
    size = request.rows, request.columns
    while request.stdin or request.tty:
        watched = [signals, STDIN] if request.stdin else [signals]
        ready, _, _ = select.select(watched, [], [])
        if request.tty:
            previous_size, size = size, terminal_size()
            if size != previous_size:
                session.resize(*size)
        if signals in ready:
            os.read(signals, PAYLOAD_BYTES_MAX)
        elif data := os.read(STDIN, PAYLOAD_BYTES_MAX):
            yield data
        else:
            return


def _until_detached(keys: Iterator[bytes]) -> Iterator[bytes]:
    held = b""
    for data in keys:
        typed, detach_keys, _ = (held + data).partition(DETACH_KEYS)
        # The first detach key is held back until the next read shows whether the second follows.
        held = DETACH_KEYS[:1] if typed.endswith(DETACH_KEYS[:1]) else b""
        yield typed.removesuffix(held)
        if detach_keys:
            raise _Detached


def _write(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another program left the terminal in non-blocking mode
            select.select([], [descriptor], [])
