"""Access to nftables through the `nft` program, which is always safe, or through libnftables, which is faster.

The library aborts the process if it cannot open a socket or if the descriptor is too high for select(2), as in any
process with a thousand connections. It is therefore opened only at startup and kept. The netlink socket here sends
nothing; it only reveals which descriptor the library would get.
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
"""select(2), which libnftables uses, handles only file descriptors below this number."""
PROGRAM_TIMEOUT_S = 30.0
WITH_HANDLES = 1 << 3
"""NFT_CTX_OUTPUT_HANDLE: libnftables(3)"""
TERSE = 1 << 11
"""NFT_CTX_OUTPUT_TERSE: libnftables(3)"""
_LIBRARY_LOCK = Lock()
"""All library contexts share one interface cache, which each command frees."""


class NftablesError(SwarmletError):
    """An nftables command failed. The message comes from nftables."""


class Nftables:
    """A blocking, thread-safe nftables client that runs `nft` in the calling thread's network namespace."""

    def __init__(self) -> None:
        self.lock = RLock()

    def run(self, commands: str) -> str:
        """Run commands as one transaction and return the output.

        Raises `NftablesError`, also for missing privileges.
        """
        with self.lock:
            return _run_program("--file", "-", commands=commands)

    def list_table(self, table: str) -> str:
        """List a table without set elements. The output includes handles, so a recreated table looks different.

        Raises `NftablesError`.
        """
        return _run_program("--terse", "--handle", f"list table {table}")

    def list_table_as_json(self, table: str) -> str:
        """List a table with its set elements, in the format of libnftables-json(5). Raises `NftablesError`."""
        return _run_program("--json", f"list table {table}")

    def list_ruleset(self) -> str:
        """List the whole ruleset without the elements of named sets.

        A large set, such as a block list, takes seconds to read, and `nft` starts over if anything changes meanwhile.
        Raises `NftablesError`.
        """
        return _run_program("--terse", "list", "ruleset")


class _LibraryNftables(Nftables):
    """An nftables client that calls libnftables in this process instead of running `nft`."""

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
        with self.lock, _LIBRARY_LOCK:
            status = self._library.nft_run_cmd_from_buffer(self._context, commands.encode())
            output = self._library.nft_ctx_get_output_buffer(self._context)
            error_output = self._library.nft_ctx_get_error_buffer(self._context)
        return _output_or_raise(status, output, error_output)

    def list_table(self, table: str) -> str:
        with self.lock:
            self._library.nft_ctx_output_set_flags(self._context, WITH_HANDLES | TERSE)
            try:
                return self.run(f"list table {table}")
            finally:
                self._library.nft_ctx_output_set_flags(self._context, 0)


def open_nftables() -> Nftables:
    """Return a libnftables client if that is safe, otherwise one that runs `nft`.

    Call this before the process accepts connections, and keep the result.
    """
    with suppress(OSError):  # fall back to `nft`, which reports what is missing
        library = ctypes.CDLL(LIBRARY)
        # Find out which descriptor the library's socket would get. If it is too high, the library aborts the process.
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as probe:
            next_descriptor = probe.fileno()
        if next_descriptor < FD_SETSIZE:
            return _LibraryNftables(library)
    return Nftables()


def _run_program(*arguments: str, commands: str = "") -> str:
    """Run `nft` with `commands` as its input, and return its output. Raises `NftablesError`."""
    program = shutil.which("nft", path=f"{os.environ.get('PATH', os.defpath)}:{SYSTEM_PROGRAMS}")
    if program is None:
        raise NftablesError("nft is missing: install nftables")
    try:
        result = subprocess.run(
            [program, *arguments], input=commands.encode(), capture_output=True, timeout=PROGRAM_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NftablesError(f"nft can't be run: {error}") from error
    return _output_or_raise(result.returncode, result.stdout, result.stderr)


def _output_or_raise(status: int, output: bytes, error_output: bytes) -> str:
    """Return the decoded output, or raise `NftablesError` with the error text if the status is not 0."""
    if status:
        raise NftablesError(" ".join(error_output.decode(errors="replace").split()) or "nftables gives no reason")
    return output.decode(errors="replace")
