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
    """The user has typed the detach keys."""


def terminal_size() -> tuple[int, int]:
    """Return the local terminal's (rows, columns), or 24 by 80 without a terminal."""
    sizes = (termios.tcgetwinsize(descriptor) for descriptor in (STDIN, STDOUT, STDERR) if os.isatty(descriptor))
    # A terminal whose size is not set reports zero rows or columns, and is skipped.
    return next(filter(all, sizes), DEFAULT_TERMINAL_SIZE)


def relay_session(session: OpenSession, request: AttachRequest, *, may_detach: bool = False) -> int:
    """Relay standard input and output to a session, and return the program's exit code (0 after detaching)."""
    with session, ExitStack() as cleanup:
        # A signal such as SIGWINCH (window resized) writes a byte to this pipe, which wakes the thread that reads the
        # input. The pipe is never closed, because that thread uses it until the process exits.
        wakeup_reader, wakeup_writer = os.pipe()
        os.set_blocking(wakeup_reader, False)
        os.set_blocking(wakeup_writer, False)
        if request.tty:
            previous_wakeup_fd = signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
            cleanup.callback(signal.set_wakeup_fd, previous_wakeup_fd)
            # Python writes to the pipe only for signals that have a handler.
            signal.signal(signal.SIGWINCH, lambda *_: None)
            os.write(wakeup_writer, b"!")  # the window may have changed while the session was opened

        input_chunks = _read_input(session, request, wakeup_reader)
        if request.tty and request.stdin:
            # Exit through an exception on these signals, so that the terminal's modes are restored.
            for number in (signal.SIGTERM, signal.SIGQUIT):
                signal.signal(number, lambda received, _frame: sys.exit(128 + received))
            cleanup.callback(termios.tcsetattr, STDIN, termios.TCSANOW, termios.tcgetattr(STDIN))
            tty.setraw(STDIN, termios.TCSANOW)
            input_chunks = _until_detached(input_chunks) if may_detach else input_chunks
        try:
            return session.communicate(input_chunks, partial(_write, STDOUT), partial(_write, STDERR))
        except _Detached:
            return 0


def send_input(session: OpenSession) -> None:
    """Send standard input to a session without a terminal, and discard its output until the program ends."""
    session.communicate(iter(partial(os.read, STDIN, PAYLOAD_BYTES_MAX), b""), lambda _: None)


def _read_input(session: OpenSession, request: AttachRequest, wakeup_reader: int) -> Iterator[bytes]:
    """Yield standard input, and send window size changes to the session in order with it."""
    size = request.rows, request.columns
    while request.stdin or request.tty:
        watched = [wakeup_reader, STDIN] if request.stdin else [wakeup_reader]
        ready, _, _ = select.select(watched, [], [])
        if request.tty:
            previous_size, size = size, terminal_size()
            if size != previous_size:
                session.resize(*size)
        if wakeup_reader in ready:
            os.read(wakeup_reader, PAYLOAD_BYTES_MAX)  # empty the pipe, whose bytes serve only to end `select`
        elif data := os.read(STDIN, PAYLOAD_BYTES_MAX):
            yield data
        else:
            return  # standard input has ended


def _until_detached(input_chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the input up to the detach keys, then raise `_Detached`."""
    withheld = b""
    for data in input_chunks:
        typed, detach_keys, _ = (withheld + data).partition(DETACH_KEYS)
        # The first detach key is held back until the next read shows whether the second follows.
        withheld = DETACH_KEYS[:1] if typed.endswith(DETACH_KEYS[:1]) else b""
        yield typed.removesuffix(withheld)
        if detach_keys:
            raise _Detached


def _write(descriptor: int, data: bytes) -> None:
    """Write all of `data` to a file descriptor."""
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another program left the terminal in non-blocking mode
            select.select([], [descriptor], [])
