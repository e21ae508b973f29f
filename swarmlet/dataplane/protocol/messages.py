"""The control protocol between an agent and its data plane, over a Unix socket in the node's data directory.

Each message is a four-byte length and a msgpack array of the kind and its payload. Messages are one-way, and neither
side waits for a response.

During an upgrade, agent and data plane briefly run different releases. A process with another `FORMAT` is only told to
start its successor, which must read its handover state, so fields are only added at the end and with a default.
Messages from the data plane are the same in all formats. Unknown kinds are ignored.
"""

import asyncio
import os
import struct
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import structlog

from swarmlet.model.ids import Address, NodeId

FORMAT = 2
"""Version of the agent's messages. Increment it on every change."""
HEARTBEAT_INTERVAL_S = 5.0
SOCKET_NAME = "dataplane.sock"
MESSAGE_BYTES_MAX = 64 << 20
"""A routing table with 100,000 endpoints takes 10 MB."""
LENGTH = struct.Struct("!I")
RULES_RESTORED_EVENT = "nftables_restored"
"""A log event that the agent reacts to."""
LOG_LEVELS = frozenset({"debug", "info", "warning", "error", "critical"})


class ControlKind(StrEnum):
    """The kinds of control message: first those from the agent, then those from the data plane."""

    ROUTING_UPDATE = "update"
    """A routing table update (`table.RoutingUpdate`)."""
    CEDED_PORTS = "ceded_ports"
    """The ports that are left to other programs (`table.PublishedAddress`)."""
    PEERS = "peers"
    """The other nodes (`RelayPeer`)."""
    NODE_UNREACHABLE = "silent"
    """A node that is unreachable and may have failed."""
    CERTIFICATES = "certificates"
    """The node's certificate chain and the trusted CAs."""
    AUTHORIZED_PEERS = "gate"
    """The peers that may connect (`pki.peer_gate.PeerAuthorizer`)."""
    RELAY_RESTRICTIONS = "guarded"
    """The tasks that accept relays only from certain nodes (`relay.RelayRestriction`)."""
    SERVICES = "services"
    """The service directory, versioned like the routing table (`directory.ServiceEntry`)."""
    LOCAL_TASKS = "clients"
    """The service of each local task IP, whether that list is complete, the container subnet, and the one-off IPs."""
    NODES = "nodes"
    """The addresses of all nodes, by name."""
    EGRESS = "egress"
    """The egress policy (`egress.EgressPolicy`), and whether the agent is known to be up to date."""
    INGRESS = "ingress"
    """The ingress rules (`ingress.rules.Rule`), versioned like the routing table."""
    HOST_CERTIFICATES = "host_certificates"
    """Changed ingress certificates (`ingress.certificates.Certificates.apply_update`)."""
    CHALLENGES = "challenges"
    """All pending ACME challenges (`ingress.challenges.AcmeChallenges`)."""
    CANARY_COUNTS_REQUEST = "canaries"
    """The tasks whose requests must be counted (`ingress.canary_counter.CanaryCounter.poll`)."""
    PORT_STATS_REQUEST = "show"
    """A request for port statistics, answered by `PORT_STATS`."""
    CALL_LOG_REQUEST = "notes"
    """A query (see `queries`) for a task's `call_log.CallRecords`, by task IP and start timestamp."""
    BLOCKED_ATTEMPTS_REQUEST = "blocked"
    """A query for the destinations that a stack's isolated services could not reach."""
    SAMPLE_REQUEST = "sample"
    """A query for the URLs that the ingress has sampled, by stack and `Rule.stack_created`."""
    MIRROR_REQUEST = "mirror"
    """A query for the copies of a stack's requests (`ingress.mirror`), with the arguments of `SAMPLE_REQUEST`."""
    BARRIER = "barrier"
    """A number, which `BARRIER_PASSED` repeats once DNS and the firewall reflect all earlier messages."""
    START_SUCCESSOR = "succeed"
    """An order to start a successor with this command, environment and setup, and hand it all listeners."""

    SETUP = "setup"
    """The data plane's first message, with its setup and process ID."""
    FIREWALL_INSTALLED = "fenced"
    """Sent once to each agent when the nftables rules for this node's containers are installed."""
    BARRIER_PASSED = "barrier_passed"
    """The number of a `BARRIER`. It also stands for all earlier ones."""
    UPDATE_REJECTED = "refused"
    """The last update was rejected, because it was stale or a delta to another table."""
    REPORT = "report"
    """Counters, failed published ports and other problems, sent on change."""
    INGRESS_METRICS = "served"
    """Cumulative ingress metrics per route (`route_metrics.RouteMetrics`), sent at first and on change."""
    CANARY_COUNTS = "counted"
    """Canary request counts since the last poll. Each process sends one in response to `CANARY_COUNTS_REQUEST`."""
    REQUEST_OUTCOMES = "outcomes"
    """The outcomes of the last second's requests (`outcome_counter.ShapeOutcomes`), from each process that had any."""
    HEARTBEAT = "alive"
    """A heartbeat, sent every `HEARTBEAT_INTERVAL_S`."""
    SERVICE_USED = "used"
    """A scale-to-zero service has received traffic."""
    PORT_STATS = "shown"
    """Port and endpoint statistics (`port_stats.PortStats`), in response to `PORT_STATS_REQUEST`."""
    QUERY_RESULT = "noted"
    """The number of a query, and its result."""
    CONNECTION_REFUSED = "call_refused"
    """A refused connection, from a worker to the main process (`call_log.TaskNetworkLog.record_refusal`)."""
    LOG = "log"
    """An event for the agent's log: level, name and fields."""


class RelayPeer(NamedTuple):
    """Another node's data plane."""

    node: NodeId
    host: str
    """Empty if it cannot be dialled."""
    port: int
    offers: int = 0
    """How many spare connections to keep open to the peer for its use, because this node accepts no connections."""


class DataPlaneConfig(NamedTuple):
    """The immutable configuration of a data plane process. Changing it requires a successor process."""

    version: str
    """The release and control protocol format (see `protocol_version`)."""
    node: NodeId
    listen_host: str
    """The default bind address for published ports."""
    relays: Address
    """The address on which relays from other nodes are accepted."""
    agent_timeout_s: float
    """How long the agent may be down before its tasks are rescheduled."""
    descriptors: int
    """The agent's file descriptor limit, which also applies to the data plane."""
    cores: int = 1
    """The number of data plane processes, including this one."""
    virtual: str = ""
    """The service IP range, or empty if service discovery is off on this node."""
    containers: str = ""
    """The cluster-wide container IP range, or empty if the container engines assign addresses."""
    http_port: int = 0
    """The port that the ingress opens once it has a rule, or 0 to disable it."""
    https_port: int = 0
    trusted_proxies: tuple[str, ...] = ()
    """Networks whose forwarding headers, such as X-Forwarded-For, are trusted."""
    access_log: float = 0.0
    """The fraction of requests to write to the access log."""
    internal_networks: tuple[str, ...] | None = None
    """Networks whose clients may use internal ingress routes. None means the private ranges."""

    @classmethod
    def from_wire(cls, plain: tuple[Any, ...]) -> "DataPlaneConfig":
        """Decode the configuration from its wire format."""
        version, node, listen_host, relays, *others = plain[: len(cls._fields)]
        return cls(version, node, listen_host, Address(*relays), *others)


def protocol_version(release: str) -> str:
    """Return the version string that combines a release with the control protocol format."""
    return f"{release}/{FORMAT}"


class StartupState(NamedTuple):
    """The initial state that a data plane process reads from standard input."""

    setup: DataPlaneConfig
    certificates: tuple[bytes, bytes]
    """The node's certificate chain and the trusted CAs."""
    table: bytes = b""
    """The predecessor's routing table as a packed update, or empty."""
    peers: tuple[tuple[Any, ...], ...] = ()
    """The other nodes (`RelayPeer`)."""
    listeners: tuple[tuple[str, int, int], ...] = ()
    """Inherited listening sockets as (host, port, descriptor)."""
    ready: int = -1
    """For a successor process: the descriptor to which it writes a byte once it has taken over. Otherwise -1."""
    helps: tuple[int, int] | None = None
    """For a worker process: the sockets on which it receives control messages and clients. None in the main process."""
    names: tuple[tuple[Any, ...], ...] = ()
    """The predecessor's service directory and task IPs."""
    shared: tuple[tuple[str, int], ...] = ()
    """UDP ports that the predecessor holds until this process is ready."""
    rules: tuple[Any, ...] = ()
    """The predecessor's ingress rules (`ControlKind.INGRESS`)."""
    host_certificates: tuple[Any, ...] = ()
    """The predecessor's ingress certificates. The agent resends pending ACME challenges."""
    gate: tuple[Any, ...] = ()
    """The payload of `ControlKind.AUTHORIZED_PEERS`."""
    guarded: tuple[Any, ...] = ()
    """The payload of `ControlKind.RELAY_RESTRICTIONS`."""

    def pack(self) -> bytes:
        """Serialize the startup state with msgpack."""
        return msgpack.packb(self)

    @classmethod
    def unpack(cls, packed: bytes) -> "StartupState":
        """Deserialize the startup state, ignoring unknown trailing fields."""
        setup, *others = msgpack.unpackb(packed, use_list=False)[: len(cls._fields)]
        return cls(DataPlaneConfig.from_wire(setup), *others)


def forward_logs(send: Callable[[str, str, dict[str, str]], None]) -> None:
    """Redirect this process's log events to a callback that takes level, name and fields."""

    def end_of_chain(_logger: object, _method: str, event: Any) -> str:
        send(event.pop("level"), event.pop("event"), {name: str(value) for name, value in event.items()})
        return ""

    structlog.configure(
        processors=[structlog.processors.add_log_level, structlog.processors.format_exc_info, end_of_chain],
        logger_factory=structlog.ReturnLoggerFactory(),
    )


def log_forwarded_event(level: str, event: str, fields: dict[str, str]) -> None:
    """Log an event that another process forwarded with `forward_logs`."""
    getattr(structlog.get_logger(), level if level in LOG_LEVELS else "error")(event, **fields)


def write_message(writer: asyncio.StreamWriter, kind: str, *payload: Any) -> None:
    """Send a control message, unless the connection is closing. Aborts it if the peer has stopped reading."""
    if not writer.transport.is_closing() and writer.transport.get_write_buffer_size() > MESSAGE_BYTES_MAX:
        writer.transport.abort()
    if writer.transport.is_closing():
        return
    body = msgpack.packb((kind, *payload))
    writer.write(LENGTH.pack(len(body)) + body)


async def read_messages(reader: asyncio.StreamReader) -> AsyncGenerator[tuple[str, tuple[Any, ...]], None]:
    """Yield control messages as (kind, payload) until the connection ends."""
    try:
        while True:
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            if length > MESSAGE_BYTES_MAX:
                return
            kind, *payload = msgpack.unpackb(await reader.readexactly(length), use_list=False)
            yield kind, tuple(payload)
    except (asyncio.IncompleteReadError, ConnectionError):
        return


@contextmanager
def short_socket_path(directory: Path, name: str) -> Iterator[str]:
    """Yield a temporary short alias for a file, since Unix socket paths are limited to 107 bytes."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)
