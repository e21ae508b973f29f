"""Logging in to several hosts, and working on them in parallel."""

import getpass
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from contextvars import copy_context
from pathlib import Path
from typing import TypeVar

from swarmlet._util.text_files import STANDARD_INPUT, read_input_line, read_text
from swarmlet.cli.arguments import InvalidArgument
from swarmlet.cli.options import is_interactive
from swarmlet.cli.output import heartbeat
from swarmlet.client.ssh import SshDestination
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.machines.ssh.connection import HostConnection

PARALLEL_HOSTS_MAX = 10
ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


class Logins(ExitStack):
    """The SSH logins of one command, which share one sudo password. Leaving the context ends their sessions."""

    def __init__(self, password_file: Path | None) -> None:
        super().__init__()
        self._password_file = password_file
        self._password: str | None = None

    def open(self, destinations: Sequence[str]) -> list[HostConnection]:
        """Log in to hosts, and get the sudo password if one of them needs it. Raises `SwarmletError`."""
        hosts = [self.enter_context(_create_connection(destination)) for destination in destinations]
        # On a terminal, log in to one host at a time, because the prompts of several ssh processes would interleave.
        if is_interactive():
            print(escape_unprintable(f"logging in to {', '.join(destinations)}"), file=sys.stderr)
        with nullcontext() if is_interactive() else heartbeat("logging in"):
            run_on_all(HostConnection.log_in, hosts, parallel=1 if is_interactive() else PARALLEL_HOSTS_MAX)

        hosts_needing_password = [host for host in hosts if host.needs_password]
        if hosts_needing_password:
            if self._password is None:
                self._password = self._read_password(", ".join(host.destination for host in hosts_needing_password))
            for host in hosts_needing_password:
                host.password = self._password
        return hosts

    def _read_password(self, destinations: str) -> str:
        """Read the sudo password from the password file or standard input, or else prompt for it."""
        if self._password_file is not None:
            text = read_input_line() if self._password_file == STANDARD_INPUT else read_text(self._password_file)
            return text.partition("\n")[0]
        if not is_interactive():
            remedy = "pass --sudo-password-file, or log in as root"
            raise ActionFailed("NoPassword", f"{destinations}: sudo needs a password: {remedy}")
        return getpass.getpass(escape_unprintable(f"sudo password for {destinations}: "))


def run_on_all(
    work: Callable[[ItemT], ResultT], items: Sequence[ItemT], parallel: int = PARALLEL_HOSTS_MAX
) -> list[ResultT]:
    """Call `work` for each item in a thread. When all have ended, raise `ActionFailed` with a line for each failure."""
    pool = ThreadPoolExecutor(parallel)
    results = []
    problems = []
    try:
        for future in [pool.submit(copy_context().run, work, item) for item in items]:
            try:
                results.append(future.result())
            except SwarmletError as error:
                problems.append(str(error))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # after Ctrl-C, closing the logins ends the threads
    if problems:
        raise ActionFailed("HostFailed", "\n".join(problems))
    return results


def format_api_address(destination: str) -> str:
    """Return the context address that reaches the API through a destination."""
    return f"ssh://{destination}"


def _create_connection(destination: str) -> HostConnection:
    parsed = SshDestination.parse(format_api_address(destination))
    if parsed is None:
        raise InvalidArgument(destination, "an SSH destination: HOST, USER@HOST, USER@HOST:PORT or USER@[IPV6]")
    return HostConnection(destination, parsed.build_command)
