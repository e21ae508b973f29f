"""A small HTTP client for the API: several addresses tried in turn, TCP or a Unix socket, problems as errors.

People write where peers are as HOST:PORT, http(s)://HOST:PORT, or unix:///PATH of a socket on this host.

What did not reach a peer, or was certainly not done there, goes to the next address. Where that is uncertain (no
answer came, or a leader may have done it) it depends: most requests may be done twice, and also go on to the next. What
must not be done twice comes with the command that shows its outcome (`shown_by`): people are told that it is unknown.
"""

import http.client
import os
import re
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

import typer
from pydantic import BaseModel, ValidationError

from swarmlet.api.schema import DRY_RUNS, ROOT, Problem, WriteReply
from swarmlet.cli.contexts import LOCAL, chosen_context
from swarmlet.cli.output import Failed
from swarmlet.cli.tls import ClientTls, TlsFiles, explained
from swarmlet.errors import SwarmletError

if TYPE_CHECKING:
    from swarmlet.cli.contexts.file import SavedContext

ADDRESS_VARIABLE = "SWARMLET_ADDR"
API_PORT = 8420
SYSTEM_SOCKET = "/var/lib/swarmlet/api.sock"
USER_SOCKETS = ".local/share/swarmlet/*/api.sock"
"""Where agents put their sockets, unless told otherwise: root's, and in another user's home one a node."""
PORT_MAX = 65_535
ADDRESS = re.compile(r"(?:https?://)?(\[[^\x00-\x20\x7f\[\]]+\]|[^\x00-\x20\x7f/:\[\]?#@]+)(?::([0-9]{1,5}))?/?")
TOKEN_VARIABLE = "SWARMLET_TOKEN"
PART_BYTES = 256 * 1024
FOREIGN_TEXT_MAX = 200
"""Characters shown of an error that is no problem document: it may be a whole web page."""
JSON_HEADERS = {"Content-Type": "application/json"}
PASSING = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
"""The peer that answers can't have what is asked for now, from the leader or from a task's node."""
ASK_ANOTHER = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.MISDIRECTED_REQUEST)
TIMEOUT_S = 15.0
"""Longer than a peer takes to say that there is no leader."""

ModelT = TypeVar("ModelT", bound=BaseModel)
Query = Mapping[str, str | int | None]
"""None leaves a name out."""


class NoPeer(SwarmletError):
    def __init__(self, failures: list[str]) -> None:
        tried = "; ".join(failures)
        super().__init__(
            f"no peer answered ({tried}): is an agent running? one that was just started takes a few seconds; "
            f"for one on another host, set {ADDRESS_VARIABLE} to its address"
        )


class ApiError(SwarmletError):
    """The peer refused, in its own words."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.detail)
        self.problem = problem


class OutcomeUnknown(SwarmletError):
    """It may have been done or not, and must not be done twice."""

    def __init__(self, address: str, why: str, shown_by: str) -> None:
        super().__init__(f"{address}: {why}; it may have been done or not: see '{shown_by}' before you do it again")
        self.shown_by = shown_by


class BrokenOff(SwarmletError):
    def __init__(self, address: str, why: str) -> None:
        super().__init__(f"the answer of {address} broke off ({why}): try again")
        self.address = address


def may_pass(error: SwarmletError) -> bool:
    """Whether the same request may be answered in a moment: an agent restarts, say, or a leader is being elected."""
    return isinstance(error, NoPeer | BrokenOff) or (isinstance(error, ApiError) and error.problem.status in PASSING)


class NotAPeer(SwarmletError):
    def __init__(self, what: str, address: str = "") -> None:
        where = f" at {address}" if address else ""
        super().__init__(
            f"what answers{where} is no peer of this version ({what}): set {ADDRESS_VARIABLE} to a peer's address"
        )


def addresses_here() -> tuple[str, ...]:
    """Of the agent on this host: the socket that this user may use, else its port. Raises `Failed` for several.

    Never both: behind them is the same agent, which would ask for a token where the socket's answer says what is wrong.
    """
    if os.access(SYSTEM_SOCKET, os.W_OK):
        return (f"unix://{SYSTEM_SOCKET}",)
    own = sorted(map(str, Path(os.environ.get("HOME", "/")).glob(USER_SOCKETS)))
    if len(own) > 1:
        told = f"{len(own)} agents of yours have run on this host: say which one is meant, as in "
        raise Failed("SeveralAgents", f"{told}{ADDRESS_VARIABLE}=unix://{own[0]}")
    return (f"unix://{own[0]}",) if own else (f"127.0.0.1:{API_PORT}",)


def _no_socket() -> str:
    if os.geteuid() == 0:
        return f"unix://{SYSTEM_SOCKET}: there is no such socket"
    return f"unix://{SYSTEM_SOCKET} and ~/{USER_SOCKETS}: there is no socket that this user may use"


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=TIMEOUT_S)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def _connection_to(address: str) -> http.client.HTTPConnection:
    """Not opened yet. Raises `NoPeer` where the address is none."""
    if address.startswith("unix:"):
        path = address.removeprefix("unix:").removeprefix("//")
        if path and "\0" not in path:
            return _UnixConnection(path)
    elif found := ADDRESS.fullmatch(address):
        host, port = found[1], int(found[2] or API_PORT)
        with suppress(UnicodeError):
            host.encode("idna")
            if 0 < port <= PORT_MAX:
                return http.client.HTTPConnection(host.strip("[]"), port, timeout=TIMEOUT_S)
    raise NoPeer([f"{address}: write HOST:PORT, https://HOST:PORT or unix:///PATH"])


def _notice_lost_host(connection: socket.socket) -> None:
    """Within half a minute: a host without power says nothing, nor may a peer for hours that is there."""
    if connection.family is not socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in ((socket.TCP_KEEPIDLE, 15), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


class _Request(NamedTuple):
    method: str
    path: str
    query: Query | None
    content: bytes | None = None
    headers: Mapping[str, str] | None = None
    shown_by: str | None = None

    @property
    def target(self) -> str:
        wanted = {name: value for name, value in (self.query or {}).items() if value is not None}
        return f"{self.path}?{urlencode(wanted, errors='surrogateescape')}" if wanted else self.path


DRY_RUN: ContextVar[bool] = ContextVar("dry run", default=False)


def _choose(wanted: bool) -> bool:
    DRY_RUN.set(wanted)
    return wanted


DryRunOption = Annotated[
    bool,
    typer.Option("--dry-run", callback=_choose, help="Change nothing: show what would come of it, or why it can't be."),
]
"""Of commands that change what is agreed. They end with the first write, which becomes a plan."""


def path_to(*parts: str) -> str:
    """Of the parts of a path under /v1, as they are: whatever is in a name, it stays one part."""
    return ROOT + "/".join(quote(part, safe="", errors="surrogateescape") for part in parts)


def parsed(kind: type[ModelT], text: str | bytes, address: str = "") -> ModelT:
    """Raises `NotAPeer`."""
    try:
        return kind.model_validate_json(text)
    except ValidationError as error:
        fault = error.errors()[0]
        place = ".".join(str(part) for part in fault["loc"])
        raise NotAPeer(f"{place}: {fault['msg']}" if place else fault["msg"], address) from error


class ApiClient:
    def __init__(
        self,
        addresses: tuple[str, ...],
        token: str | None,
        ruled_out: tuple[str, ...] = (),
        tls: TlsFiles | None = None,
    ) -> None:
        """`ruled_out`: where else a peer was looked for, and why in vain.

        Raises `NoPeer` and `Failed` for addresses and a token that can be none.
        """
        for address in addresses:
            _connection_to(address)
        if token is not None and (not (token.isascii() and token.isprintable()) or " " in token):
            remedy = "set it to the one word that 'swarmlet access token' has printed"
            raise Failed("BadToken", f"{TOKEN_VARIABLE} holds what can be no token: {remedy}")
        self._addresses = addresses
        self._token: Callable[[], str | None] = lambda: token
        self._tls = ClientTls(TlsFiles.from_environment() if tls is None else tls, token)
        self._ruled_out = ruled_out

    @classmethod
    def from_environment(cls) -> "ApiClient":
        """To the peers that a context or the environment names, or to the agent on this host."""
        if (name := chosen_context()) == LOCAL:
            return cls(addresses_here(), None, tls=TlsFiles())
        if name is not None:
            from swarmlet.cli.contexts.file import read_contexts

            return cls.of_context(name, read_contexts().named(name))
        given = tuple(part.strip() for part in os.environ.get(ADDRESS_VARIABLE, "").split(",") if part.strip())
        addresses = given or addresses_here()
        lacks_socket = not given and not addresses[0].startswith("unix:")
        return cls(addresses, os.environ.get(TOKEN_VARIABLE), (_no_socket(),) if lacks_socket else ())

    @classmethod
    def of_context(cls, name: str, context: "SavedContext") -> "ApiClient":
        from swarmlet.cli.contexts.file import present_token

        files = TlsFiles(context.ca_file, context.cert_file, context.key_file)
        client = cls(context.addresses, context.token, tls=files)
        client._token = lambda: present_token(name, context)  # a command may last longer than an ID token
        return client

    def get(self, path: str, kind: type[ModelT], **query: str | int | None) -> ModelT:
        return self.request("GET", path, kind, query=query)

    def latest(self, path: str, kind: type[ModelT], **query: str | int | None) -> ModelT:
        """With every write that was acknowledged before: a peer that has just restarted knows none at first."""
        return self.get(path, kind, consistency="linearizable", **query)

    def request(
        self,
        method: str,
        path: str,
        kind: type[ModelT],
        body: BaseModel | None = None,
        query: Query | None = None,
        *,
        content: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        shown_by: str | None = None,
    ) -> ModelT:
        """`kind`: of the answer. `content` is sent as it is, in place of a `body` in JSON. `shown_by`: the command that
        shows what became of it, where it must not be done twice; then it may raise `OutcomeUnknown`."""
        if body is not None:
            try:
                content, headers = body.model_dump_json().encode(), JSON_HEADERS
            except ValueError as error:
                raise Failed("NotText", "what is to be sent is no text: write names and values in UTF-8") from error
        if DRY_RUN.get() and method != "GET":
            from swarmlet.api.schema.stacks import PlanView
            from swarmlet.cli.commands.stacks import tell

            # A path of its own: an agent of an earlier release, which has no dry runs, refuses it.
            dry_run = _Request(method, DRY_RUNS + path.removeprefix(ROOT), query, content, headers)
            tell(self._answered(dry_run, PlanView))
            raise typer.Exit
        return self._answered(_Request(method, path, query, content, headers, shown_by), kind)

    def write(
        self, method: str, path: str, body: BaseModel | None = None, *, shown_by: str | None = None
    ) -> WriteReply:
        return self.request(method, path, WriteReply, body, shown_by=shown_by)

    def lines(self, path: str, content_type: str, timeout_s: float | None, **query: str | int | None) -> Iterator[str]:
        """A streamed answer, line by line, without the line ends. None waits for ever between two lines."""
        with self._open(_Request("GET", path, query), timeout_s) as (address, response):
            if response.headers.get_content_type() != content_type:
                raise NotAPeer(f"it sends {response.headers.get_content_type()}", address)
            begun = b""
            for part in _parts(address, response):
                *whole, begun = (begun + part).split(b"\n")
                for line in whole:
                    yield line.decode(errors="replace")
            if begun:
                yield begun.decode(errors="replace")

    def parts(self, path: str, **query: str | int | None) -> Iterator[bytes]:
        """A large answer, as it arrives."""
        with self._open(_Request("GET", path, query), TIMEOUT_S) as (address, response):
            yield from _parts(address, response)

    def _answered(self, request: _Request, kind: type[ModelT]) -> ModelT:
        try:
            with self._open(request, TIMEOUT_S) as (address, response):
                return parsed(kind, b"".join(_parts(address, response)), address)
        except BrokenOff as error:
            if request.shown_by is None:
                raise
            raise OutcomeUnknown(error.address, "its answer broke off", request.shown_by) from error

    @contextmanager
    def _open(self, request: _Request, timeout_s: float | None) -> Iterator[tuple[str, http.client.HTTPResponse]]:
        """The answer, and whose it is. Raises `ApiError`, `NoPeer`, `OutcomeUnknown`."""
        failures = list(self._ruled_out)
        unavailable: ApiError | None = None
        token = self._token()
        for address in self._addresses:
            is_connected = False
            with ExitStack() as opened:
                try:
                    connection = opened.enter_context(closing(self._connection(address)))
                    connection.connect()
                    is_connected = True
                    connection.sock.settimeout(timeout_s)
                    if timeout_s is None:
                        _notice_lost_host(connection.sock)
                    response = self._send(connection, request, token)
                except (OSError, http.client.HTTPException) as error:
                    if is_connected and request.shown_by is not None:
                        raise OutcomeUnknown(address, _why(error), request.shown_by) from error
                    failures.append(f"{address}: {_why(error)}")
                    continue
                with response:
                    if response.status < 400:
                        yield address, response
                        return
                    problem = _problem(address, response)
                if response.status not in ASK_ANOTHER:
                    raise ApiError(problem)
                if request.shown_by is not None and response.status == 503 and not problem.nothing_done:
                    raise OutcomeUnknown(address, problem.detail, request.shown_by)
                # Another peer may know a leader that this one does not, or be a voter.
                unavailable = ApiError(problem)
        raise unavailable or NoPeer(failures)

    def _connection(self, address: str) -> http.client.HTTPConnection:
        plain = _connection_to(address)
        if isinstance(plain, _UnixConnection) or not self._tls.is_meant(address, plain.host):
            return plain
        return self._tls.connection(plain.host, plain.port, TIMEOUT_S)

    def _send(
        self, connection: http.client.HTTPConnection, request: _Request, token: str | None
    ) -> http.client.HTTPResponse:
        sent = {"Accept": "application/json", **(request.headers or {})}
        if token:
            sent["Authorization"] = f"Bearer {token}"
        connection.request(request.method, request.target, body=request.content, headers=sent)
        return connection.getresponse()


def _parts(address: str, response: http.client.HTTPResponse) -> Iterator[bytes]:
    """A body to its end. Raises `BrokenOff` where that does not come: what was there so far is not all."""
    try:
        while part := response.read1(PART_BYTES):
            yield part
    except (OSError, http.client.HTTPException) as error:
        raise BrokenOff(address, _why(error)) from error
    if response.length:
        raise BrokenOff(address, f"{response.length} bytes are missing")


def _problem(address: str, response: http.client.HTTPResponse) -> Problem:
    """The peer's own, or one made of whatever came in its place. Raises `BrokenOff`."""
    text = b"".join(_parts(address, response)).decode(errors="replace")
    try:
        return Problem.model_validate_json(text)
    except ValidationError:
        told = " ".join(text.split())[:FOREIGN_TEXT_MAX] or response.reason
        whose = f"status {response.status} from {address}, not in a peer's words"
        detail = f"{told} ({whose}: if it is none, set {ADDRESS_VARIABLE} to a peer's address)"
        return Problem(title=response.reason, status=response.status, detail=detail)


def _why(error: Exception) -> str:
    return explained(error) if isinstance(error, ssl.SSLError) else str(error) or type(error).__name__
