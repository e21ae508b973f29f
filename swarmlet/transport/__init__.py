"""How agents reach each other: sealed datagrams, and mutually authenticated streams on one port."""

from swarmlet.transport.errors import (
    BUSY,
    NOT_PERMITTED,
    CallFailed,
    CannotListen,
    PeerBusy,
    PeerTimeout,
    PeerUnavailable,
    RemoteError,
)
from swarmlet.transport.peers import PeerNetwork
from swarmlet.transport.sockets import lacks_resources, takes_connections
