"""Joins a session to this command's own input and output.

With a terminal, keys go to the program as they are (raw mode), and so does each change of the window's size. The
terminal gets its modes back however the command ends, except by SIGKILL.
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

from swarmlet.api.client.sessions.connection import OpenSession
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX
from swarmlet.node.exec.requests import AttachRequest

STDIN, STDOUT, STDERR = 0, 1, 2
DETACH_KEYS = b"\x10\x11"
"""Ctrl-P, Ctrl-Q, as with Docker."""
USUAL_SIZE = (24, 80)


class _Detached(Exception):
    pass


def terminal_size() -> tuple[int, int]:
    """Rows and columns."""
    sizes = (termios.tcgetwinsize(each) for each in (STDIN, STDOUT, STDERR) if os.isatty(each))
    return next(filter(all, sizes), USUAL_SIZE)


def converse(session: OpenSession, wanted: AttachRequest, *, may_detach: bool = False) -> int:
    """The program's exit code; 0 after the detach keys."""
    with session, ExitStack() as restoring:
        signals, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)  # the reading thread has them until the process ends
        if wanted.tty:
            restoring.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(wake, warn_on_full_buffer=False))
            signal.signal(signal.SIGWINCH, lambda *_: None)
            os.write(wake, b"!")  # the window may have changed while the session was opened
        keys = _typed(session, wanted, signals)
        if wanted.tty and wanted.stdin:
            for number in (signal.SIGTERM, signal.SIGQUIT):
                signal.signal(number, lambda got, _frame: sys.exit(128 + got))
            restoring.callback(termios.tcsetattr, STDIN, termios.TCSANOW, termios.tcgetattr(STDIN))
            tty.setraw(STDIN, termios.TCSANOW)
            keys = _until_detached(keys) if may_detach else keys
        try:
            return session.communicate(keys, partial(_write, STDOUT), partial(_write, STDERR))
        except _Detached:
            return 0


def _typed(session: OpenSession, wanted: AttachRequest, signals: int) -> Iterator[bytes]:
    """It also tells the session the window's size, in order with the keys."""
    size = wanted.rows, wanted.columns
    while wanted.stdin or wanted.tty:
        ready = select.select([signals, STDIN] if wanted.stdin else [signals], [], [])[0]
        if wanted.tty and size != (size := terminal_size()):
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
        before, found, _ = (held + data).partition(DETACH_KEYS)
        held = DETACH_KEYS[:1] if before.endswith(DETACH_KEYS[:1]) else b""
        yield before.removesuffix(held)
        if found:
            raise _Detached


def _write(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another program has left the terminal so
            select.select([], [descriptor], [])
