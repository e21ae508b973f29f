"""What peers ask an agent: who may ask what, and the calls about one task (its log, another attempt at it).

Everything that can be asked is in `ANYBODY_MAY` or `MEMBERS_MAY`; what is not, nobody may. A peer is the node that its
certificate names, and whoever has a key of the cluster can make one. So anybody may ask what a node has to before the
others know it; everything else is for those whom the cluster knows.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgpack

from swarmlet.drivers import exclusive_leases, keyring, voter_clocks
from swarmlet.drivers.gossip import death_quorum, formation, memberlist, stream_probes, twins
from swarmlet.drivers.gossip.memberlist import Memberlist
from swarmlet.drivers.raft import consensus, log_positions, state_transfer
from swarmlet.drivers.raft.consensus import Consensus
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.node.loop import NodeLoop
from swarmlet.runtime.interface import LogLine
from swarmlet.traffic.feeder import Traffic
from swarmlet.traffic.shown import ShownPort, shown_ports
from swarmlet.traffic.vip.calls import VIP_LEASE
from swarmlet.transport import PeerNetwork

LOGS, RETRY, TRAFFIC = "node.logs", "node.retry", "node.traffic"
CALL_TIMEOUT_S = 3.0

ANYBODY_MAY = {
    memberlist.EXCHANGE,  # this is how it is known
    stream_probes.PROBE,
    twins.IDENTITY,
    formation.GRANT,
    consensus.RAFT,  # a new node knows no leader yet; the core and `log_filter` judge each message
}
MEMBERS_MAY = {
    log_positions.LOG_POSITIONS,
    consensus.SUBMIT,
    consensus.READ_INDEX,
    state_transfer.STATE,
    death_quorum.GONE,  # only voters' opinions count
    voter_clocks.CLOCK,
    exclusive_leases.RENEW,  # for its own tasks
    keyring.STATE,
    keyring.FETCH,
    keyring.TAKE,
    LOGS,
    RETRY,
    TRAFFIC,
    VIP_LEASE,
}


def may_ask(log: Consensus, gossip: Memberlist, peer: NodeId, method: str) -> bool:
    """A member is a node that is gossiped of, on record, or in the log's membership."""
    if method in ANYBODY_MAY:
        return True
    is_member = peer in gossip.members() or peer in log.replica.state.nodes or peer in log.raft.membership.members
    return is_member and method in MEMBERS_MAY


class TaskCalls:
    def __init__(self, node_id: NodeId, node_loop: NodeLoop, network: PeerNetwork) -> None:
        self._node_id, self._node_loop, self._network = node_id, node_loop, network
        network.on_stream(LOGS, self._on_logs)
        network.on_call(RETRY, self._on_retry)

    async def logs(self, task: Task, tail: int | None, follow: bool) -> AsyncGenerator[LogLine, None]:
        if task.node == self._node_id:
            async for line in self._node_loop.task_logs(task.id, tail, follow):
                yield line
            return
        request: bytes = msgpack.packb((task.id, tail, follow))
        async with aclosing(self._network.stream(task.node, LOGS, request)) as lines:
            async for body in lines:
                yield LogLine(*msgpack.unpackb(body))

    async def retry(self, task: Task) -> None:
        await self._network.call(task.node, RETRY, task.id.encode(), CALL_TIMEOUT_S)

    async def _on_logs(self, _sender: NodeId, body: bytes) -> AsyncGenerator[bytes, None]:
        task, tail, follow = msgpack.unpackb(body)
        async for line in self._node_loop.task_logs(TaskId(task), tail, follow):
            yield msgpack.packb((line.at, line.stream, line.text))

    async def _on_retry(self, _sender: NodeId, body: bytes) -> bytes:
        self._node_loop.retry(TaskId(body.decode()))
        return b""


class TrafficCalls:
    def __init__(self, node_id: NodeId, traffic: Traffic, network: PeerNetwork) -> None:
        self._node_id, self._traffic, self._network = node_id, traffic, network
        network.on_call(TRAFFIC, self._on_asked)

    async def show(self, node: NodeId) -> list[ShownPort]:
        """What a node carries. Raises its refusal."""
        if node == self._node_id:
            return shown_ports(await self._traffic.show())
        return shown_ports(
            msgpack.unpackb(await self._network.call(node, TRAFFIC, b"", CALL_TIMEOUT_S), use_list=False)
        )

    async def _on_asked(self, _sender: NodeId, _body: bytes) -> bytes:
        return bytes(msgpack.packb(await self._traffic.show()))
