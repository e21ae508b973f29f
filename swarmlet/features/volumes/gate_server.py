"""The agent's side of the output gate on a node where requests enter: it asks the primaries to confirm their writes."""

import asyncio
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import closing

from swarmlet._util.channel import run_all, run_with_background
from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork, PeerUnavailable, RemoteError
from swarmlet.dataplane.host.privileges import find_data_plane_uid
from swarmlet.dataplane.protocol import confirmations
from swarmlet.dataplane.protocol.messages import read_messages, write_message
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import CONFIRM_WRITES, ConfirmRequest
from swarmlet.features.volumes.core.confirmation import group_by_primary
from swarmlet.features.volumes.rounds import MOVED, WritesNotConfirmed
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import VolumeRef

RETRY_S = 0.2
TIMEOUT_S = confirmations.TIMEOUT_S - 2.0
"""Shorter than the data plane's, so that the client is told the reason."""
BACKLOG = 1024


class GateServer:
    """Answers the queries of this node's data plane processes. `is_current` is set once the node has caught up."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, is_current: asyncio.Event) -> None:
        self._consensus = consensus
        self._network = network
        self._is_current = is_current

    async def run(self) -> None:
        """Serve until cancelled."""
        scope = TaskScope("output gate")
        data_plane_uids = (os.geteuid(), find_data_plane_uid())

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if confirmations.read_peer_credentials(writer)[1] in data_plane_uids:
                scope.spawn(self._answer(reader, writer))
            else:
                writer.close()

        address = confirmations.name_socket(self._consensus.node_id)
        with closing(await asyncio.start_unix_server(accept, address, backlog=BACKLOG)):
            try:
                await asyncio.Event().wait()
            finally:
                await scope.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            async for _, (volumes, age_s) in read_messages(reader):
                refs = [VolumeRef(name=name, id=id_, epoch=epoch) for name, id_, epoch in volumes]
                write_message(writer, confirmations.RESULT, await self._find_refusal(refs, time.monotonic() - age_s))

    async def _find_refusal(self, refs: Sequence[VolumeRef], began_at: float) -> str:
        """Return why the writes since a monotonic time are not confirmed, or "". Visitors read this text."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await self._is_current.wait()
                refs_by_node = group_by_primary(self._consensus.replica.state, refs)
                if refs_by_node is None:
                    return MOVED
                asking = run_all(*(self._ask(node, group, began_at) for node, group in refs_by_node.items()))
                await run_with_background(asking, self._fail_when_moved(refs, refs_by_node))
        except WritesNotConfirmed as error:
            return str(error)
        except RemoteError as error:
            is_refusal = error.code == WritesNotConfirmed.__name__
            return "no replica has confirmed its data" if is_refusal else "a server with its data has failed"
        except (TimeoutError, SwarmletError):
            return "a server with its data does not answer"
        return ""

    async def _fail_when_moved(self, refs: Sequence[VolumeRef], asked: Mapping[NodeId, Sequence[VolumeRef]]) -> None:
        replica = self._consensus.replica
        await wait_until(lambda: group_by_primary(replica.state, refs) != asked, replica.changed)
        raise WritesNotConfirmed(MOVED)

    async def _ask(self, node: NodeId, refs: Sequence[VolumeRef], began_at: float) -> None:
        """Have a primary confirm its writes, and wait for its agent if that is restarting."""
        while True:
            revision = self._consensus.replica.state.revision
            request = ConfirmRequest(volumes=tuple(refs), revision=revision, age_s=time.monotonic() - began_at)
            try:
                return await self._network.call(node, CONFIRM_WRITES, request)
            except PeerUnavailable:
                await asyncio.sleep(RETRY_S)
