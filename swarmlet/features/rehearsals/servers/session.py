"""A conversation with a database's client, which runs in the server's container for as long as it is needed.

Every client prints rows as lines of tab-separated fields with backslash escapes. A random marker ends each answer, so a
partial answer is never taken for a whole one. The output is untrusted. Error messages may quote data, so only their
codes are passed on.
"""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeVar

import msgspec

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.errors import SwarmletError
from swarmlet.features.databases.interface import Profiling
from swarmlet.features.databases.sql import TOO_LARGE, Greeting, ProfileFailed
from swarmlet.node.exec.frames import FrameType, SessionFrame
from swarmlet.node.exec.requests import ExecRequest

LOGIN_TIMEOUT_S = 120.0
ANSWER_BYTES_MAX = 16 << 20
ANSWER_ROWS_MAX = 200_000
ANSWER_FIELDS_MAX = 4_000_000
INLINE_PARSE_BYTES_MAX = 4096
TAIL_BYTES = 4096
ERROR_CODE_PATTERN = re.compile(rb"^(?:psql:\S* )?(?:ERROR|FATAL):? +([0-9A-Z]{4,5})\b", re.MULTILINE)
ESCAPE_PATTERN = re.compile(rb"\\(.)")
ESCAPES = {b"0": b"\0", b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"v": b"\v"}
DENIED = (
    "No login to the database can read all of its data. Give its service the administrator's credentials, "
    "in POSTGRES_USER and POSTGRES_PASSWORD or in MYSQL_ROOT_PASSWORD."
)
MALFORMED = "The database's client gave an unexpected answer. Check the client's configuration files in the image."

T = TypeVar("T")
Execute = Callable[[ExecRequest, Channel], Awaitable[int]]
"""Runs a command in one container, and returns its exit status."""


class ServerNotRunning(SwarmletError):
    """The container runs no server on the data directory, or none that accepts connections yet."""


class ClientExited(ProfileFailed):
    """A query has failed, or the server or its container has stopped."""

    def __init__(self, code: str, *, is_denied: bool = False) -> None:
        cause = f"A query failed with the database's error {code}." if code else "The database's client was cut off."
        super().__init__(DENIED if is_denied else f"{cause} See the database's log, and rehearse again.")
        self.code = code


class Answer(NamedTuple):
    """The whole lines that the client has printed for a request."""

    output: bytes
    is_cut: bool


class Session:
    """The `Channel` of a client's exec session, which an engine uses as a `Client`. Its callers set the deadlines."""

    def __init__(self, disconnected_codes: tuple[str, ...]) -> None:
        self.received_bytes = 0
        self.error_code = ""
        self._disconnected_codes = disconnected_codes
        self._marker = secrets.token_hex(16)
        self._input = asyncio.Queue[bytes](1)
        self._output = asyncio.Queue[bytes](1)
        self._stderr_tail = b""

    async def request(self, statements: str, size_bytes_max: int = ANSWER_BYTES_MAX) -> Answer:
        """Run statements. Little input may follow one that prints much, or the two could block each other."""
        await self._input.put(f"{statements}\nSELECT '{self._marker}';\n".encode())
        return await self.read_until(f"{self._marker}\n".encode(), size_bytes_max)

    async def query(self, statements: str, row_type: type[T], rows_max: int = ANSWER_ROWS_MAX) -> list[T]:
        """Run statements, and return all rows that they print."""
        answer = await self.request(statements)
        if answer.is_cut:
            raise ProfileFailed(TOO_LARGE)
        if len(answer.output) <= INLINE_PARSE_BYTES_MAX:
            return parse_rows(answer.output, row_type, rows_max)
        return await asyncio.to_thread(parse_rows, answer.output, row_type, rows_max)

    async def compute(self, function: Callable[[], T]) -> T:
        """Call a slow function without stalling the event loop."""
        return await asyncio.to_thread(function)

    async def pause(self) -> None:
        """Let other tasks run."""
        await asyncio.sleep(0)

    async def read_until(self, end: bytes, size_bytes_max: int) -> Answer:
        """Return the output before `end`, without the lines that exceed the limit."""
        output = bytearray()
        tail = b""
        while not tail.endswith(end):
            chunk = await self._output.get()
            tail = (tail + chunk)[-len(end) :]
            if len(output) <= size_bytes_max + len(end):
                output += chunk
        is_cut = len(output) > size_bytes_max + len(end)
        size_bytes = output.rfind(b"\n", 0, size_bytes_max) + 1 if is_cut else len(output) - len(end)
        self.received_bytes += size_bytes
        return Answer(bytes(output[:size_bytes]), is_cut)

    async def accept(self) -> None:
        """Do nothing, since no user waits for this session."""

    async def send(self, message: bytes) -> None:
        """Handle a frame of the client's output."""
        frame = SessionFrame.parse(message)
        if frame.type is FrameType.OUTPUT:
            await self._output.put(frame.payload)
            return
        errors = self._stderr_tail + frame.payload
        self._stderr_tail = errors[-TAIL_BYTES:]
        for code in ERROR_CODE_PATTERN.findall(errors):
            if code.decode() in self._disconnected_codes:
                raise ClientExited("")
            self.error_code = code.decode()

    async def receive(self) -> bytes:
        """Return the next frame of the client's input."""
        return FrameType.INPUT.frame(await self._input.get())


async def run_client(
    execute: Execute, profiling: Profiling, arguments: tuple[str, ...], converse: Callable[[Session], Awaitable[T]]
) -> T:
    """Run an engine's login script, and return the result of a conversation with the client that it starts."""
    try:
        return await _run_as("", execute, profiling, arguments, converse)
    except _LoginFailed as failure:
        # A distribution's packages let the server's own user log in. The container names it, so root is ruled out.
        if not re.fullmatch(r"[1-9][0-9]{0,8}", failure.owner):
            raise
        return await _run_as(failure.owner, execute, profiling, arguments, converse)


def parse_rows(output: bytes, row_type: type[T], rows_max: int) -> list[T]:
    """Convert each line to a tuple of the given type. Raises `ProfileFailed`."""
    if output.count(b"\n") > rows_max or output.count(b"\t") > ANSWER_FIELDS_MAX:
        raise ProfileFailed(TOO_LARGE)
    rows = []
    for line in output.split(b"\n")[:-1]:
        fields = [_decode_field(field) for field in line.split(b"\t")]
        try:
            rows.append(msgspec.convert(fields, row_type, strict=False))
        except msgspec.ValidationError:
            raise ProfileFailed(MALFORMED) from None
    return rows


class _LoginFailed(ProfileFailed):
    def __init__(self, message: str, owner: str) -> None:
        super().__init__(message)
        self.owner = owner


async def _run_as(
    user: str,
    execute: Execute,
    profiling: Profiling,
    arguments: tuple[str, ...],
    converse: Callable[[Session], Awaitable[T]],
) -> T:
    command = ("sh", "-c", profiling.login_script, "swarmlet", *arguments)
    session = Session(profiling.disconnected_codes)

    async def run_command() -> None:
        try:
            await execute(ExecRequest(command=command, stdin=True, user=user), session)
        except (SwarmletError, OSError) as error:
            raise ClientExited("") from error
        if not session.received_bytes:
            raise ServerNotRunning("The container has no shell with which to look for a database server.")
        raise ClientExited(session.error_code, is_denied=session.error_code in profiling.denied_codes)

    async def log_in_and_converse() -> T:
        await _await_login(session)
        return await converse(session)

    return await run_with_background(log_in_and_converse(), run_command())


async def _await_login(session: Session) -> None:
    async with asyncio.timeout(LOGIN_TIMEOUT_S):
        answer = await session.read_until(b"\n", TAIL_BYTES)
    greeting, _, owner = answer.output.decode(errors="replace").partition("\t")
    match greeting:
        case Greeting.READY:
            return
        case Greeting.ABSENT:
            raise ServerNotRunning("The container runs no database server on this directory.")
        case Greeting.NO_CLIENT:
            raise _LoginFailed("The database's image has no client. Add psql, mariadb or mysql to it.", owner)
        case Greeting.DENIED:
            raise _LoginFailed(DENIED, owner)
    raise ProfileFailed(MALFORMED)


def _decode_field(field: bytes) -> str:
    if b"\\" in field:
        field = ESCAPE_PATTERN.sub(lambda match: ESCAPES.get(match[1], match[1]), field)
    return field.decode(errors="backslashreplace")
