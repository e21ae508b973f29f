"""The client's node addresses, credentials and failover.

An address is HOST:PORT, http(s)://HOST:PORT, unix:///PATH or ssh://[USER@]HOST[:PORT].

A request that certainly was not applied is retried at the next address. If the outcome is uncertain, only idempotent
requests are retried. The others raise `OutcomeUnknown` with the command that shows their outcome (`shown_by`).
"""

import copy
import json
import os
import re
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple, Self

from pydantic import ValidationError

from swarmlet.api.relay import SYSTEM_SOCKET, USER_SOCKETS
from swarmlet.api.schema import Problem
from swarmlet.client.calls import ApiRequest
from swarmlet.client.contexts import LOCAL, SavedContext, get_bearer_token, read_contexts, select_context
from swarmlet.client.errors import ADDRESS_VARIABLE, ApiError, ConnectionLostError, NoAgentError, OutcomeUnknown
from swarmlet.client.ssh import SshDestination, SshFailed
from swarmlet.client.tls import CaPinMismatch, ClientTls, TlsFiles, describe_tls_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.model.ids import API_PORT, PEER_PORT

PORT_MAX = 65_535
ADDRESS = re.compile(r"(?:https?://)?(\[[^\x00-\x20\x7f\[\]]+\]|[^\x00-\x20\x7f/:\[\]?#@]+)(?::([0-9]{1,5}))?/?")
"""Matches `[http[s]://]HOST[:PORT][/]`. Group 1 is a name or an IP address (IPv6 in brackets), group 2 the port."""
TOKEN_VARIABLE = "SWARMLET_TOKEN"
ERROR_EXCERPT_CHARS_MAX = 200
"""Characters shown of an error body that is not a problem document; it may be a whole web page."""
CONFIG_DIRECTORY = Path("/etc/swarmlet")
FAILOVER_STATUSES = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.MISDIRECTED_REQUEST)


class ApiAddress(NamedTuple):
    """The parsed address of a node's API."""

    text: str
    """The address as the user wrote it."""
    host: str = "localhost"
    port: int = 80
    socket_path: str | None = None
    ssh: SshDestination | None = None

    @classmethod
    def parse(cls, text: str) -> "ApiAddress":
        """Parse an address. Raises `NoAgentError` if it is malformed."""
        if text.startswith("unix:"):
            path = text.removeprefix("unix:").removeprefix("//")
            if path and "\0" not in path:
                return cls(text, socket_path=path)
        elif destination := SshDestination.parse(text):
            return cls(text, ssh=destination)
        elif match := ADDRESS.fullmatch(text):
            host = match[1]
            port = int(match[2] or API_PORT)
            with suppress(UnicodeError):
                host.encode("idna")  # raises for an invalid host name
                if 0 < port <= PORT_MAX:
                    return cls(text, host.strip("[]"), port)
        raise NoAgentError([f"{text}: expected HOST:PORT, https://HOST:PORT, ssh://[USER@]HOST[:PORT] or unix:///PATH"])


WaitIndicator = Callable[[str], AbstractContextManager[object]]
"""Creates a context manager that surrounds each wait for a node. The CLI shows its description as progress."""


class BaseApiClient:
    """The addresses and credential of an API client.

    It holds no connection, so threads can share a client and it needs no closing.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        token: str | None = None,
        *,
        tls: TlsFiles | None = None,
        # Optional: programs that use the client need no more than an address and a token.
        get_current_token: Callable[[], str | None] | None = None,
        # Optional: only the CLI shows progress.
        while_waiting: WaitIndicator = nullcontext,
    ) -> None:
        """Create a client. Raises `NoAgentError` for a malformed address and `ActionFailed` for a malformed token.

        `get_current_token` supplies the token of each request, if `token` may be replaced while the client is in use.
        """
        self.addresses = tuple(map(ApiAddress.parse, [addresses] if isinstance(addresses, str) else addresses))
        is_malformed = token is not None and (not token.isascii() or not token.isprintable() or " " in token)
        if is_malformed:
            remedy = "set it to the output of 'swarmlet auth token'"
            raise ActionFailed("BadToken", f"{TOKEN_VARIABLE} is not a valid token: {remedy}")
        self._token = get_current_token or (lambda: token)
        self._tls = ClientTls(TlsFiles.from_environment() if tls is None else tls, token)
        self._discovery_failures: tuple[str, ...] = ()
        """Why no local agent's socket was found. It is included in the error if the TCP port fails too."""
        self._is_linearizable = False
        self._failed_at: dict[str, float] = {}
        """The monotonic time at which each address last gave no response. Copies of the client share it."""
        self._while_waiting = while_waiting

    @classmethod
    def from_environment(cls, context: str | None = None, *, while_waiting: WaitIndicator = nullcontext) -> Self:
        """Create a client as the CLI does: from a context, environment variables or the local agent."""
        if (name := select_context(context)) == LOCAL:
            return cls(local_agent_addresses(), None, tls=TlsFiles(), while_waiting=while_waiting)
        if name is not None:
            return cls.from_context(name, read_contexts().get_context(name), while_waiting=while_waiting)
        parts = os.environ.get(ADDRESS_VARIABLE, "").split(",")
        configured_addresses = tuple(part.strip() for part in parts if part.strip())
        addresses = configured_addresses or local_agent_addresses()
        client = cls(addresses, os.environ.get(TOKEN_VARIABLE), while_waiting=while_waiting)
        has_fallen_back_to_tcp = not configured_addresses and not addresses[0].startswith("unix:")
        if has_fallen_back_to_tcp:
            client._discovery_failures = (_describe_missing_socket(),)
        return client

    @classmethod
    def from_context(cls, name: str, context: SavedContext, *, while_waiting: WaitIndicator = nullcontext) -> Self:
        """Create a client from a saved context."""
        files = TlsFiles(context.ca_file, context.cert_file, context.key_file)
        get_token = partial(get_bearer_token, name, context)  # a command may outlive an ID token
        return cls(
            context.addresses, context.token, tls=files, get_current_token=get_token, while_waiting=while_waiting
        )

    @property
    def latest(self) -> Self:
        """A copy of the client with linearizable reads, which see all acknowledged writes and need a leader."""
        client = copy.copy(self)
        client._is_linearizable = True
        return client

    def at(self, address: str) -> Self:
        """Return a copy of the client that uses only one node, for requests that depend on that node's files."""
        client = copy.copy(self)
        client.addresses = (ApiAddress.parse(address),)
        return client

    def _prepare_request(self, request: ApiRequest) -> ApiRequest:
        """Add the credential and read consistency to a request. Blocks while a login is refreshed."""
        headers = {"Accept": "application/json", **request.headers}
        if token := self._token():
            headers["Authorization"] = f"Bearer {token}"
        if self._is_linearizable and request.method == "GET":
            request = request._replace(query={"consistency": "linearizable", **request.query})
        return request._replace(headers=headers)

    def _uses_tls(self, address: ApiAddress) -> bool:
        is_tcp = address.socket_path is None and address.ssh is None
        return is_tcp and self._tls.should_use_tls(address.text, address.host)


class FailoverAttempts:
    """Failover state of one request. Each method returns to try the next node, or raises to give up."""

    def __init__(self, request: ApiRequest, discovery_failures: Sequence[str], failed_at: dict[str, float]) -> None:
        self._failed_at = failed_at
        self._outcome_command = request.shown_by
        """The CLI command that shows whether the request was applied. None if the request is safe to repeat."""
        self._failures = list(discovery_failures)
        self._last_api_error: ApiError | None = None
        self._was_distrusted = False
        self._was_slow = False
        # `discovery_failures` is set if the user gave no address, and no local agent's socket was found.
        self._advice = _advise_without_address() if discovery_failures else ""

    def sort_by_last_failure(self, addresses: Sequence[ApiAddress]) -> list[ApiAddress]:
        """Move the addresses that have recently failed to the end, so that a lost host delays only one request."""
        return sorted(addresses, key=lambda address: self._failed_at.get(address.text, 0.0))

    def record_no_response(self, address: ApiAddress, error: BaseException, was_connected: bool) -> None:
        """Record that a node did not respond. Raises `OutcomeUnknown` if a retry is unsafe."""
        self._failed_at[address.text] = time.monotonic()
        advice = error.advice if isinstance(error, SshFailed) else _port_advice(address)
        # Once connected, the node may have received and applied the request. A request with an outcome command is
        # unsafe to repeat, so it must not be sent again.
        if was_connected and self._outcome_command is not None:
            cause = _describe_error(error)
            if advice:
                cause += f" ({advice})"
            raise OutcomeUnknown(address.text, cause, self._outcome_command) from error
        self._failures.append(f"{address.text}: {_describe_error(error)}")
        self._advice = self._advice or advice
        self._was_distrusted |= isinstance(error, (ssl.SSLCertVerificationError, CaPinMismatch))
        self._was_slow |= was_connected and isinstance(error, TimeoutError)

    def record_error_response(self, address: str, status: int, reason: str, body: bytes) -> None:
        """Record an error response, and raise unless another node may succeed."""
        problem = _parse_problem(address, status, reason, body.decode(errors="replace"))
        if status not in FAILOVER_STATUSES:
            raise ApiError(problem)
        may_have_been_applied = status == HTTPStatus.SERVICE_UNAVAILABLE and not problem.safe_to_retry
        if may_have_been_applied and self._outcome_command is not None:
            raise OutcomeUnknown(address, problem.detail, self._outcome_command)
        # Remember the error and try the next node, which may know the leader or be a voter.
        self._last_api_error = ApiError(problem)

    def final_error(self) -> SwarmletError:
        """Return the error to raise after every address has failed."""
        return self._last_api_error or NoAgentError(
            self._failures, was_distrusted=self._was_distrusted, was_slow=self._was_slow, advice=self._advice
        )


def interrupted_response_error(request: ApiRequest, address: str, error: Exception) -> SwarmletError:
    """Return the error for a response that was interrupted."""
    # Only a request that is unsafe to repeat has `shown_by`: the command that shows whether it was applied.
    if request.shown_by is not None:
        return OutcomeUnknown(address, "its response was interrupted", request.shown_by)
    return ConnectionLostError(address, _describe_error(error))


def enable_tcp_keepalive(connection: socket.socket) -> None:
    """Enable TCP keep-alive to detect a dead host within 30 seconds, even on an idle stream."""
    if connection.family is not socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        idle = getattr(socket, "TCP_KEEPIDLE", None) or vars(socket)["TCP_KEEPALIVE"]  # its name on macOS
        # The first probe follows 15 s of silence, and the connection fails after 3 probes that are 5 s apart.
        for option, value in ((idle, 15), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


def local_agent_addresses() -> tuple[str, ...]:
    """Return the local agent's address: its Unix socket if accessible, else its TCP port.

    It never returns both, because the port's demand for a token would hide the socket's more useful error. Raises
    `ActionFailed` if the user has several agents.
    """
    if os.access(SYSTEM_SOCKET, os.W_OK):
        return (f"unix://{SYSTEM_SOCKET}",)
    sockets = sorted(map(str, Path(os.environ.get("HOME", "/")).glob(USER_SOCKETS)))
    if len(sockets) > 1:
        message = f"found {len(sockets)} of your agents on this host: select one, for example with "
        raise ActionFailed("SeveralAgents", f"{message}{ADDRESS_VARIABLE}=unix://{sockets[0]}")
    return (f"unix://{sockets[0]}",) if sockets else (f"127.0.0.1:{API_PORT}",)


def _port_advice(address: ApiAddress) -> str:
    """Return a hint if the address uses the default peer port instead of the API port."""
    if address.port != PEER_PORT:
        return ""
    api_address = f"{address.text.rpartition(':')[0]}:{API_PORT}"
    return f"{PEER_PORT} is the default peer port, not the API port: use {api_address}, or the port in its api.listen"


def _describe_missing_socket() -> str:
    """Return why the system agent's Unix socket cannot be used."""
    # If an agent was set up on this host, a user other than root probably just lacks access to its socket.
    is_hidden = os.geteuid() != 0 and _has_had_agent()
    return f"unix://{SYSTEM_SOCKET}: {'not accessible to this user' if is_hidden else 'no such socket'}"


def _advise_without_address() -> str:
    """Return the next step for a user who has configured no address and has no reachable local agent."""
    if _has_had_agent():
        custom = f"{ADDRESS_VARIABLE}=unix://DATA_DIR/{Path(SYSTEM_SOCKET).name}"
        return f"is the agent running? It takes a few seconds to start; for a custom data_dir, set {custom}"
    return "create a cluster with 'swarmlet machine init', or connect to one with 'swarmlet context create'"


def _has_had_agent() -> bool:
    """Return whether an agent's data or configuration directory exists on this host."""
    return Path(SYSTEM_SOCKET).parent.exists() or CONFIG_DIRECTORY.exists()


def _parse_problem(address: str, status: int, reason: str, text: str) -> Problem:
    """Parse a problem document, or synthesize one from any other error body."""
    try:
        return Problem.model_validate_json(text)
    except ValidationError:
        with suppress(ValueError, LookupError, TypeError):  # the registry's routes use the OCI error format
            error = json.loads(text)["errors"][0]
            return Problem(title=error["code"], status=status, detail=error["message"])
        excerpt = " ".join(text.split())[:ERROR_EXCERPT_CHARS_MAX] or reason
        origin = f"status {status} from {address}, not a swarmlet response"
        detail = f"{excerpt} ({origin}: if that is not an agent, set {ADDRESS_VARIABLE} to an agent's address)"
        return Problem(title=reason, status=status, detail=detail)


def _describe_error(error: BaseException) -> str:
    return describe_tls_error(error) if isinstance(error, ssl.SSLError) else str(error) or type(error).__name__
