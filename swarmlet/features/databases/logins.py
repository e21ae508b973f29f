"""The logins of a server as data, by which a copy of its files gets the passwords of another server.

A listing comes from a server that others control, so no part of it is ever taken as SQL.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from swarmlet.errors import SwarmletError, quote_for_message

ACCOUNTS_MAX = 100
_HEX_FIELD = re.compile(r"(?:[0-9a-fA-F]{2})*")
_FIELD_COUNTS = {"version": 1, "database": 1, "account": 4, "listed": 0}


class LoginsRefused(SwarmletError):
    """A server's logins cannot be listed, or do not fit another server's files."""


class Account(NamedTuple):
    """A user who may log in. `host` and `method` are empty in an engine that has none."""

    name: bytes
    host: bytes
    method: bytes
    password_hash: bytes


class Logins(NamedTuple):
    """What clients need of a server."""

    version: bytes
    """Servers of different versions cannot use each other's files."""
    databases: frozenset[bytes]
    accounts: tuple[Account, ...]


class LoginTransfer(NamedTuple):
    """An engine's way to give one server the passwords of another. Both scripts run through `scripts.build_argv`."""

    list_script: str
    """Prints lines of a word and hexadecimal fields: `version`, `database`, `account`, and at last `listed`."""
    build_script: Callable[[tuple[Account, ...], tuple[Account, ...]], str]
    """Returns the script that sets the passwords of the first accounts, and disables the second."""
    are_versions_strict: bool
    """Whether a server refuses the files of an earlier version."""


def parse_logins(output: str) -> Logins:
    """Return the logins in the output of a `list_script`. Raises `LoginsRefused`."""
    rows: dict[str, list[list[bytes]]] = {word: [] for word in _FIELD_COUNTS}
    for line in output.splitlines():
        word, *fields = line.split(" ")
        if len(fields) == _FIELD_COUNTS.get(word) and all(map(_HEX_FIELD.fullmatch, fields)):
            rows[word].append([bytes.fromhex(field) for field in fields])
    if not rows["listed"] or not rows["version"]:
        raise LoginsRefused("its users could not be listed with the administrator's login in its variables")
    if len(rows["account"]) > ACCOUNTS_MAX:
        raise LoginsRefused(f"it has more than {ACCOUNTS_MAX} users")
    databases = frozenset(name for (name,) in rows["database"])
    return Logins(rows["version"][0][0], databases, tuple(Account(*fields) for fields in rows["account"]))


def build_transfer(transfer: LoginTransfer, wanted: Logins, present: Logins) -> str:
    """Return the script that gives a server with the `present` logins the `wanted` passwords, and no others.

    Raises:
        LoginsRefused: If the clients of the wanted logins could not use that server's data.
    """
    if transfer.are_versions_strict and wanted.version != present.version:
        versions = f"{_quote(wanted.version)} and {_quote(present.version)}"
        raise LoginsRefused(f"the two stacks run the versions {versions}. Deploy the same one to both")
    if missing_databases := wanted.databases - present.databases:
        cause = f"the copied data has no database {_quote(min(missing_databases))}"
        raise LoginsRefused(f"{cause}. Use the same name in both stacks, or let the sanitizer create it")

    present_users = {(account.name, account.host) for account in present.accounts}
    for account in wanted.accounts:
        if (account.name, account.host) not in present_users:
            cause = f"the copied data has no user {_quote(account.name)}"
            raise LoginsRefused(f"{cause}. Use the same name in both stacks, or let the sanitizer create it")
    wanted_users = {(account.name, account.host) for account in wanted.accounts}
    foreign = tuple(account for account in present.accounts if (account.name, account.host) not in wanted_users)
    return transfer.build_script(wanted.accounts, foreign)


def _quote(name: bytes) -> str:
    return quote_for_message(name.decode(errors="replace"))
