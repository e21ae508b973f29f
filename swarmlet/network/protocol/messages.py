"""What an agent and its host's traffic process say to each other, over a Unix socket in the node's data directory.

Each message is four bytes of length and a msgpack array: its kind, then what it carries. The agent only tells, the
process only reports; nobody waits for an answer.

Agent and process are of different releases for a moment of each upgrade. So a process that was started with another
`FORMAT` is told nothing but to start its successor, which reads what it hands on: fields are only added, last and with
a default. What a process says is the same in all formats. Whoever meets a kind that it doesn't know passes it over.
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

FORMAT = 1
"""Of what an agent tells; another number for each change of it."""
ALIVE_EVERY_S = 5.0
SOCKET_NAME = "traffic.sock"
MESSAGE_BYTES_MAX = 64 << 20
"""A table of a hundred thousand endpoints has 10 MB."""
LENGTH = struct.Struct("!I")
RULES_MENDED = "nftables_mended"
"""An event of the log on which the agent acts."""
LOG_LEVELS = frozenset({"debug", "info", "warning", "error", "critical"})


class ControlKind(StrEnum):
    """Of the agent's messages, then of the process's."""

    UPDATE = "update"
    """of the table (`table.Update`)"""
    PEERS = "peers"
    """relay addresses of other nodes: those that are new or have moved"""
    SILENT = "silent"
    """a node that nobody hears of: its host may be lost"""
    CERTIFICATES = "certificates"
    """the chain to show, the authorities to trust"""
    GATE = "gate"
    """which peers may have connections (`security.peer_gate.PeerGate`)"""
    GUARDED = "guarded"
    """which tasks take relays from some nodes only (`relay.GuardedTasks`)"""
    SERVICES = "services"
    """all that have names, with the stamp that tables have (`names.directory.NamedService`)"""
    CLIENTS = "clients"
    """whose task on this node has which address, whether these are all, and the subnet of this node's containers"""
    NODES = "nodes"
    """addresses of all in the cluster, by their names"""
    EGRESS = "egress"
    """what this node's tasks reach beside services (`egress.policy.EgressPolicy`), and whether the agent is certain"""
    INGRESS = "ingress"
    """which hosts and paths lead to which service (`ingress.rules.Rule`), with the stamp that tables have"""
    HOST_CERTIFICATES = "host_certificates"
    """of the ingress, those that changed (`ingress.certificates.Certificates.learn`)"""
    CHALLENGES = "challenges"
    """of certificate authorities, all that are open (`ingress.challenges.Challenges`)"""
    CANARIES = "canaries"
    """the tasks whose requests are to be counted (`ingress.canary_counter.CanaryCounter.poll`)"""
    ROSTER = "roster"
    """the nodes to which there may be links (`links.choice.LinkRoster`), and whether the agent is certain of them"""
    SHOW = "show"
    """what it carries (`SHOWN`), for people"""
    NOTES = "notes"
    """a number, a task's address and a wall time: what the task has asked and was refused since (`NOTED`)"""
    SUCCEED = "succeed"
    """start another process with this command and environment for that setup; it gets all that listens here"""

    SETUP = "setup"
    """first of all: what this process was started for, and its id"""
    FENCED = "fenced"
    """once to each agent: the kernel has the rules for this node's containers"""
    REFUSED = "refused"
    """the last update: it was older, or a difference to another table"""
    REPORT = "report"
    """counters, published ports that don't listen and why, and other problems: when any of it changed"""
    SERVED = "served"
    """by the ingress since the process began, a route each (`ingress.measures.Measured`): when any of it changed"""
    COUNTED = "counted"
    """requests to canaries since the last poll: answers `CANARIES`, once for each process"""
    ALIVE = "alive"
    """every `ALIVE_EVERY_S`"""
    USED = "used"
    """a service that sleeps otherwise"""
    SHOWN = "shown"
    """ports and endpoints, as `proxy.ShownPort` has them: answers `SHOW`"""
    NOTED = "noted"
    """that number, and `call_notes.Notes`: answers `NOTES`"""
    CALL_REFUSED = "call_refused"
    """from a helper to the first process (`call_notes.CallNotes.refused`)"""
    LINKS = "links"
    """to other nodes, by their ids (`links.choice.LinkReport`): when any of them changed"""
    LOG = "log"
    """an event for the agent's log: level, name, fields"""


class Setup(NamedTuple):
    """What a traffic process is for. It never changes: for another one there is a successor."""

    version: str
    """Of the release, and with it the format in which its agent tells (`version_of`)."""
    node: NodeId
    listen_host: str
    """Where ports are published whose service names no address."""
    relays: Address
    """Where other nodes' traffic processes ask for tasks of this node."""
    away_max_s: float
    """How long the agent may be gone before its tasks are replaced elsewhere."""
    descriptors: int
    """How many the agent may have open: as many as it gives to the process."""
    cores: int = 1
    """So many processes share the work, this one among them."""
    virtual: str = ""
    """The range of services' virtual addresses; empty where this node has no names."""
    containers: str = ""
    """The range of all containers' own addresses in the whole cluster; empty where engines choose them."""
    is_direct: bool = False
    """Whether the kernel may take connections past the process (`proxy.direct`)."""
    unencrypted_networks: tuple[str, ...] = ()
    """On which relays need no encryption."""
    http_port: int = 0
    """Where the ingress answers as soon as there is a rule for it; 0: nowhere."""
    https_port: int = 0
    trusted_proxies: tuple[str, ...] = ()
    """Networks of those who may say for whom they ask (X-Forwarded-For and the like)."""
    access_log: float = 0.0
    """Which part of all requests the log tells of."""
    has_envoy: bool = False
    """Envoy answers at the ingress' ports."""

    @classmethod
    def of(cls, plain: tuple[Any, ...]) -> "Setup":
        version, node, listen_host, relays, *others = plain[: len(cls._fields)]
        return cls(version, node, listen_host, Address(*relays), *others)


def version_of(release: str) -> str:
    return f"{release}/{FORMAT}"


class Start(NamedTuple):
    """What a process begins with, on its standard input."""

    setup: Setup
    certificates: tuple[bytes, bytes]
    table: bytes = b""
    """Of the process that it succeeds, as an update; empty where there is none."""
    peers: tuple[tuple[NodeId, str, int], ...] = ()
    listeners: tuple[tuple[str, int, int], ...] = ()
    """Address, port, and the descriptor that listens there."""
    ready: int = -1
    """A descriptor: a byte written there says that all of it has been taken over."""
    helps: tuple[int, int] | None = None
    """For a process that helps another one (`helpers`): the sockets by which it is told, and given clients."""
    names: tuple[tuple[Any, ...], ...] = ()
    """What the process before it was told of services, and of clients."""
    shared: tuple[tuple[str, int], ...] = ()
    """UDP ports that the process before it has until this one is ready."""
    rules: tuple[Any, ...] = ()
    """What the process before it was told of the ingress (`ControlKind.INGRESS`)."""
    host_certificates: tuple[Any, ...] = ()
    """And of its certificates (`ControlKind.HOST_CERTIFICATES`). Its agent soon tells it the open challenges."""
    gate: tuple[Any, ...] = ()
    """As `ControlKind.GATE`."""
    guarded: tuple[Any, ...] = ()
    """As `ControlKind.GUARDED`."""

    def pack(self) -> bytes:
        return msgpack.packb(self)

    @classmethod
    def unpack(cls, packed: bytes) -> "Start":
        setup, *others = msgpack.unpackb(packed, use_list=False)[: len(cls._fields)]
        return cls(Setup.of(setup), *others)


def tell_log(tell: Callable[[str, str, dict[str, str]], None]) -> None:
    """Each event of this process's log is told (level, name, fields) instead of printed."""

    def end_of_chain(_logger: object, _method: str, event: Any) -> str:
        tell(event.pop("level"), event.pop("event"), {name: str(value) for name, value in event.items()})
        return ""

    structlog.configure(
        processors=[structlog.processors.add_log_level, structlog.processors.format_exc_info, end_of_chain],
        logger_factory=structlog.ReturnLoggerFactory(),
    )


def log_told(level: str, event: str, fields: dict[str, str]) -> None:
    """The other end of `tell_log`."""
    getattr(structlog.get_logger(), level if level in LOG_LEVELS else "error")(event, **fields)


def write(writer: asyncio.StreamWriter, kind: str, *what: Any) -> None:
    """Whoever reads nothing for long is given up. To one who has gone nothing is said: its reader finds that out."""
    if not writer.transport.is_closing() and writer.transport.get_write_buffer_size() > MESSAGE_BYTES_MAX:
        writer.transport.abort()
    if writer.transport.is_closing():
        return
    body = msgpack.packb((kind, *what))
    writer.write(LENGTH.pack(len(body)) + body)


async def read_all(reader: asyncio.StreamReader) -> AsyncGenerator[tuple[str, tuple[Any, ...]], None]:
    """Until the other end is gone."""
    try:
        while True:
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            if length > MESSAGE_BYTES_MAX:
                return
            kind, *what = msgpack.unpackb(await reader.readexactly(length), use_list=False)
            yield kind, tuple(what)
    except (asyncio.IncompleteReadError, ConnectionError):
        return


@contextmanager
def short_path(directory: Path, name: str) -> Iterator[str]:
    """For the same file, while the block lasts: the kernel takes no path of more than 107 bytes for a socket."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)
