"""Transport between agents: multiplexed RPC and relayed connections over mTLS, all on one port."""

from swarmlet.cluster.transport.errors import (
    BUSY,
    NOT_PERMITTED,
    CallFailed,
    CannotListen,
    MalformedMessage,
    PeerBusy,
    PeerTimeout,
    PeerUnavailable,
    RemoteError,
)
from swarmlet.cluster.transport.peers import PeerHooks, PeerNetwork
from swarmlet.cluster.transport.rpc.declarations import (
    EMPTY,
    DuplexRpc,
    Notification,
    Rpc,
    StreamRpc,
    TrustLevel,
    decode_message,
    encode_message,
)
from swarmlet.cluster.transport.sockets import accepts_connections, is_resource_exhaustion
