"""What both clients share: where the peers are, the credential, and which peer is asked next.

People write where peers are as HOST:PORT, http(s)://HOST:PORT, or unix:///PATH of a socket on this host.

What did not reach a peer, or was certainly not done there, goes to the next address. Where that is uncertain (no
answer came, or a leader may have done it) it depends: most requests may be done twice, and also go on to the next. What
must not be done twice comes with the command that shows its outcome (`shown_by`): people are told that it is unknown.
"""

import copy
import os
import re
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple, Self

from pydantic import ValidationError

from swarmlet.api.client.calls import ApiRequest
from swarmlet.api.client.contexts import LOCAL, SavedContext, chosen_context, present_token, read_contexts
from swarmlet.api.client.errors import ADDRESS_VARIABLE, ApiError, BrokenOff, NoPeer, OutcomeUnknown
from swarmlet.api.client.tls import ClientTls, PinMismatch, TlsFiles, explained
from swarmlet.api.schema import Problem
from swarmlet.errors import Failed, SwarmletError
from swarmlet.model.ids import API_PORT, PEER_PORT

SYSTEM_SOCKET = "/var/lib/swarmlet/api.sock"
USER_SOCKETS = ".local/share/swarmlet/*/api.sock"
"""Where agents put their sockets, unless told otherwise: root's, and in another user's home one a node."""
PORT_MAX = 65_535
ADDRESS = re.compile(r"(?:https?://)?(\[[^\x00-\x20\x7f\[\]]+\]|[^\x00-\x20\x7f/:\[\]?#@]+)(?::([0-9]{1,5}))?/?")
TOKEN_VARIABLE = "SWARMLET_TOKEN"
FOREIGN_TEXT_MAX = 200
"""Characters shown of an error that is no problem document: it may be a whole web page."""
ASK_ANOTHER = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.MISDIRECTED_REQUEST)


class ApiAddress(NamedTuple):
    text: str
    """As the user wrote it."""
    host: str = "localhost"
    port: int = 80
    socket_path: str | None = None

    @classmethod
    def parse(cls, text: str) -> "ApiAddress":
        """Raises `NoPeer`."""
        if text.startswith("unix:"):
            path = text.removeprefix("unix:").removeprefix("//")
            if path and "\0" not in path:
                return cls(text, socket_path=path)
        elif found := ADDRESS.fullmatch(text):
            host, port = found[1], int(found[2] or API_PORT)
            with suppress(UnicodeError):
                host.encode("idna")
                if 0 < port <= PORT_MAX:
                    return cls(text, host.strip("[]"), port)
        raise NoPeer([f"{text}: write HOST:PORT, https://HOST:PORT or unix:///PATH"])


class ApiPeers:
    """It holds no connection: threads and tasks may share a client, and nobody has to close it."""

    def __init__(
        self, addresses: str | Sequence[str], token: str | None = None, *, tls: TlsFiles | None = None
    ) -> None:
        """Raises `NoPeer` for a malformed address, `Failed` for a malformed token."""
        self.addresses = tuple(map(ApiAddress.parse, [addresses] if isinstance(addresses, str) else addresses))
        if token is not None and (not (token.isascii() and token.isprintable()) or " " in token):
            remedy = "set it to the one word that 'swarmlet auth token' has printed"
            raise Failed("BadToken", f"{TOKEN_VARIABLE} holds what can be no token: {remedy}")
        self._token: Callable[[], str | None] = lambda: token
        self._tls = ClientTls(TlsFiles.from_environment() if tls is None else tls, token)
        self._ruled_out: tuple[str, ...] = ()
        """Where else a peer was looked for, and why in vain."""
        self._is_linearizable = False

    @classmethod
    def from_environment(cls, context: str | None = None) -> Self:
        """Finds the cluster as the command does: by a context, by the environment, or else on this host."""
        if (name := chosen_context(context)) == LOCAL:
            return cls(addresses_here(), None, tls=TlsFiles())
        if name is not None:
            return cls.of_context(name, read_contexts().named(name))
        given = tuple(part.strip() for part in os.environ.get(ADDRESS_VARIABLE, "").split(",") if part.strip())
        addresses = given or addresses_here()
        client = cls(addresses, os.environ.get(TOKEN_VARIABLE))
        if not given and not addresses[0].startswith("unix:"):
            client._ruled_out = (_no_socket(),)
        return client

    @classmethod
    def of_context(cls, name: str, context: SavedContext) -> Self:
        files = TlsFiles(context.ca_file, context.cert_file, context.key_file)
        client = cls(context.addresses, context.token, tls=files)
        client._token = lambda: present_token(name, context)  # a command may last longer than an ID token
        return client

    @property
    def latest(self) -> Self:
        """The same client with linearizable reads: they show every write acknowledged before, and need a leader."""
        client = copy.copy(self)
        client._is_linearizable = True
        return client

    def _prepared(self, request: ApiRequest) -> ApiRequest:
        """With its credential. It blocks while a login is renewed."""
        headers = {"Accept": "application/json", **request.headers}
        if token := self._token():
            headers["Authorization"] = f"Bearer {token}"
        if self._is_linearizable and request.method == "GET":
            request = request._replace(query={"consistency": "linearizable", **request.query})
        return request._replace(headers=headers)

    def _uses_tls(self, address: ApiAddress) -> bool:
        return address.socket_path is None and self._tls.is_meant(address.text, address.host)


class PeerAttempts:
    """The failures of one request. A method returns if the next peer is to be asked, and raises otherwise."""

    def __init__(self, request: ApiRequest, ruled_out: Sequence[str]) -> None:
        self._shown_by = request.shown_by
        self._failures = list(ruled_out)
        self._unavailable: ApiError | None = None
        self._was_distrusted = False
        self._advice = ""

    def unanswered(self, address: ApiAddress, error: BaseException, was_connected: bool) -> None:
        advice = _port_advice(address)
        if was_connected and self._shown_by is not None:
            raise OutcomeUnknown(address.text, _why(error) + (advice and f" ({advice})"), self._shown_by) from error
        self._failures.append(f"{address.text}: {_why(error)}")
        self._advice = self._advice or advice
        self._was_distrusted |= isinstance(error, (ssl.SSLCertVerificationError, PinMismatch))

    def refused(self, address: str, status: int, reason: str, body: bytes) -> None:
        problem = _problem(address, status, reason, body.decode(errors="replace"))
        if status not in ASK_ANOTHER:
            raise ApiError(problem)
        if self._shown_by is not None and status == HTTPStatus.SERVICE_UNAVAILABLE and not problem.nothing_done:
            raise OutcomeUnknown(address, problem.detail, self._shown_by)
        # Another peer may know a leader that this one does not, or be a voter.
        self._unavailable = ApiError(problem)

    def exhausted(self) -> SwarmletError:
        return self._unavailable or NoPeer(self._failures, was_distrusted=self._was_distrusted, advice=self._advice)


def broken_off(request: ApiRequest, address: str, error: Exception) -> SwarmletError:
    if request.shown_by is not None:
        return OutcomeUnknown(address, "its answer broke off", request.shown_by)
    return BrokenOff(address, _why(error))


def notice_lost_host(connection: socket.socket) -> None:
    """Within half a minute: a host without power says nothing, nor may a peer for hours that is there."""
    if connection.family is not socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in ((socket.TCP_KEEPIDLE, 15), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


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


def _port_advice(address: ApiAddress) -> str:
    """It goes by the number: the peers' port tells a client of the API nothing."""
    if address.port != PEER_PORT:
        return ""
    meant = f"{address.text.rpartition(':')[0]}:{API_PORT}"
    return f"{PEER_PORT} is the peers' port by default, not the API's: write {meant}, or the port of its api.listen"


def _no_socket() -> str:
    if os.geteuid() == 0:
        return f"unix://{SYSTEM_SOCKET}: there is no such socket"
    return f"unix://{SYSTEM_SOCKET} and ~/{USER_SOCKETS}: there is no socket that this user may use"


def _problem(address: str, status: int, reason: str, text: str) -> Problem:
    """The peer's own, or one made of whatever came in its place."""
    try:
        return Problem.model_validate_json(text)
    except ValidationError:
        told = " ".join(text.split())[:FOREIGN_TEXT_MAX] or reason
        whose = f"status {status} from {address}, not in a peer's words"
        detail = f"{told} ({whose}: if it is none, set {ADDRESS_VARIABLE} to a peer's address)"
        return Problem(title=reason, status=status, detail=detail)


def _why(error: BaseException) -> str:
    return explained(error) if isinstance(error, ssl.SSLError) else str(error) or type(error).__name__
