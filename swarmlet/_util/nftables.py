"""Two ways to nftables: its program, which is always safe, and its library, which is quicker.

The library ends the whole process where it gets no socket, and where its socket has a number that select(2) can't take:
so it does in any process with a thousand connections. It is therefore opened at a process's start only, and kept.
Decision record 0151. The netlink socket here sends nothing: it only shows which descriptor the library would get.
"""

import ctypes
import os
import shutil
import socket
import subprocess
from contextlib import suppress
from threading import Lock, RLock

from swarmlet.errors import SwarmletError

NETLINK_NETFILTER = 12

LIBRARY = "libnftables.so.1"
SYSTEM_PROGRAMS = "/usr/sbin:/sbin"
FD_SETSIZE = 1024
PROGRAM_TIMEOUT_S = 30.0
WITH_HANDLES, TERSE = 1 << 3, 1 << 11
"""NFT_CTX_OUTPUT_HANDLE and _TERSE: libnftables(3)"""
_IN_THE_LIBRARY = Lock()
"""All contexts share its list of interfaces, and each command frees that list."""


class CannotProgram(SwarmletError):
    """In the words of nftables."""


class Nftables:
    """By the program, in the network of the calling thread. Its methods block, and are for whichever thread."""

    def __init__(self) -> None:
        self.one_at_a_time = RLock()

    def run(self, commands: str) -> str:
        """One transaction; what it says. Raises `CannotProgram`, also where this process may not change anything."""
        with self.one_at_a_time:
            return _run_program("--file", "-", commands=commands)

    def outline(self, table: str) -> str:
        """Without the elements of its sets. It has its handle, so a copy that took its place looks different.
        Raises `CannotProgram`."""
        return _run_program("--terse", "--handle", f"list table {table}")

    def ruleset(self) -> str:
        """Without the elements of named sets: a long block list takes seconds, and each change starts the reading anew.
        Raises `CannotProgram`."""
        return _run_program("--terse", "list", "ruleset")


class _ByLibrary(Nftables):
    def __init__(self, library: ctypes.CDLL) -> None:
        super().__init__()
        self._library = library
        library.nft_ctx_new.restype = ctypes.c_void_p
        library.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
        library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
        self._context = ctypes.c_void_p(library.nft_ctx_new(0))
        library.nft_ctx_buffer_output(self._context)
        library.nft_ctx_buffer_error(self._context)

    def run(self, commands: str) -> str:
        with self.one_at_a_time, _IN_THE_LIBRARY:
            status = self._library.nft_run_cmd_from_buffer(self._context, commands.encode())
            output = self._library.nft_ctx_get_output_buffer(self._context)
            problem = self._library.nft_ctx_get_error_buffer(self._context)
        return _outcome(status, output, problem)

    def outline(self, table: str) -> str:
        with self.one_at_a_time:
            self._library.nft_ctx_output_set_flags(self._context, WITH_HANDLES | TERSE)
            try:
                return self.run(f"list table {table}")
            finally:
                self._library.nft_ctx_output_set_flags(self._context, 0)


def quickest_nftables() -> Nftables:
    """For whoever has many commands. Call it before the process takes connections, and keep what it gives."""
    with suppress(OSError):  # then the program says what is missing
        library = ctypes.CDLL(LIBRARY)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as probe:
            next_descriptor = probe.fileno()
        if next_descriptor < FD_SETSIZE:
            return _ByLibrary(library)
    return Nftables()


def _run_program(*arguments: str, commands: str = "") -> str:
    program = shutil.which("nft", path=f"{os.environ.get('PATH', os.defpath)}:{SYSTEM_PROGRAMS}")
    if program is None:
        raise CannotProgram("nft is missing: install nftables")
    try:
        done = subprocess.run(
            [program, *arguments], input=commands.encode(), capture_output=True, timeout=PROGRAM_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CannotProgram(f"nft can't be run: {error}") from error
    return _outcome(done.returncode, done.stdout, done.stderr)


def _outcome(status: int, output: bytes, problem: bytes) -> str:
    if status:
        raise CannotProgram(" ".join(problem.decode(errors="replace").split()) or "nftables gives no reason")
    return output.decode(errors="replace")
