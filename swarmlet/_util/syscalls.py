"""Linux system calls that `os` lacks in interpreters built against an old C library, such as conda-forge's."""

import ctypes
import os

MFD_CLOEXEC = 1
SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434
"""The same on every architecture. The C library has functions for them only since glibc 2.36."""

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, which is closed on exec. Raises `OSError`."""
    return _check(_libc.memfd_create(name.encode(), MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits, and is closed on exec. Raises `OSError`."""
    return _check(_libc.syscall(ctypes.c_long(SYS_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0)))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a descriptor. Raises `OSError`."""
    _check(_libc.syscall(*map(ctypes.c_long, (SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0))))


def _check(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
