"""The interface of the probes that tell which tables cannot be written at this moment, and their shared parts.

A clone has no traffic, so no session waits for a lock. The probes therefore look for the locks that a write would meet.
No engine lists row locks cheaply. An UPDATE or DELETE is taken to lock its table once it has run for a while,
which spares a backfill in small batches.
"""

import re
from typing import Annotated, NamedTuple, Protocol

from msgspec import Meta

ROWS_MAX = 20_000
STATEMENT_CHARACTERS_MAX = 1024
COMMENT_PATTERN = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
# In a text with several statements, any of them could be the slow one.
WRITE_PATTERN = re.compile(r"(?:UPDATE|DELETE\s+FROM)\s+(?:ONLY\s+|IGNORE\s+)?([^\s;]++)[^;]*+;?", re.IGNORECASE)

Name = Annotated[str, Meta(max_length=512)]


class HeldLock(NamedTuple):
    """A table that cannot be written at the moment of an observation."""

    database: str
    table: str
    blocks_reads: bool


class LockProbe(Protocol):
    """The observer of one server's locks. Its methods raise `ProfileFailed`."""

    async def prepare(self) -> None:
        """Get ready, before the migration begins."""

    async def observe(self) -> list[HeldLock]:
        """Return the tables that cannot be written."""


def find_written_table(statement: str) -> list[str]:
    """Return the lowercase parts of the table's name in an UPDATE or a DELETE, or else one empty part."""
    code = COMMENT_PATTERN.sub(" ", statement[:STATEMENT_CHARACTERS_MAX]).strip()
    match = WRITE_PATTERN.fullmatch(code)
    name = match[1].lower() if match else ""
    return [part.strip('"`') for part in name.split(".")]
