"""Finds those that this node has no contact with: the cluster at first, and later the dead.

- While no live peer is known, the join addresses are asked again and again, with back-off.
- The dead are probed now and then in case they come back, and forgotten after long. A dead peer's probe tells it that
  it is held for dead; if it lives, it refutes and is a member again. With every node trying one random dead peer each
  interval, two halves of a cluster find each other soon after a cut has healed, however long it lasted.
- The sweep also lets go of old tombstones, and of records whose node never became a member.
"""

from math import inf

from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import Forgotten
from swarmlet.cluster.gossip.core.exchange import Exchanger
from swarmlet.cluster.gossip.core.messages import Ping
from swarmlet.cluster.gossip.core.records import RecordNews, Records
from swarmlet.cluster.gossip.core.shared import GossipPart, Shared
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

ADDRESSES_MAX = 64
ASKED_AT_ONCE = 3
JITTER = 0.25
"""Of the delay, so that a whole cluster that starts at once does not ask in step."""


class Joining(GossipPart):
    def __init__(self, shared: Shared, exchanger: Exchanger) -> None:
        super().__init__(shared)
        self._exchanger = exchanger
        self._addresses: tuple[Address, ...] = ()
        self._delay_s = self._settings.join_retry_min_s
        self._next_at = -inf

    def join(self, addresses: tuple[Address, ...]) -> None:
        own = self._local.member.address
        self._addresses = tuple(address for address in addresses[:ADDRESSES_MAX] if address != own)
        self._delay_s, self._next_at = self._settings.join_retry_min_s, -inf

    def deadline(self) -> float:
        return self._next_at if self._addresses and not self._members.live else inf

    def on_time(self, now: float) -> None:
        if self._members.live:
            self._delay_s = self._settings.join_retry_min_s
            return
        if not self._addresses or now < self._next_at:
            return
        for address in self._rng.sample(self._addresses, min(ASKED_AT_ONCE, len(self._addresses))):
            self._exchanger.ask(address, now)
        self._next_at = now + self._delay_s * self._rng.uniform(1 - JITTER, 1 + JITTER)
        self._delay_s = min(self._settings.join_retry_max_s, 2 * self._delay_s)


NO_PROBE = 0
"""The sequence of a ping whose answer is not waited for: whoever answers it refutes as well."""


class Reaper(GossipPart):
    def __init__(
        self, shared: Shared, records: Records, record_news: RecordNews, broadcaster: Broadcaster, now: float
    ) -> None:
        super().__init__(shared)
        self._records, self._record_news, self._broadcaster = records, record_news, broadcaster
        self._reclaim_at = now
        self._sweep_at = now + self._settings.sweep_interval_s
        self._strangers: set[NodeId] = set()

    def deadline(self) -> float:
        return min(self._sweep_at, self._reclaim_at if self._members.dead else inf)

    def on_time(self, now: float) -> None:
        if now >= self._reclaim_at and self._members.dead:
            self._reclaim_at = now + self._members.scale * self._settings.reclaim_interval_s
            peer = self._rng.choice(self._members.dead)
            self._broadcaster.send(peer.address, peer.node_id, [Ping(NO_PROBE, peer.node_id)])
        if now >= self._sweep_at:
            self._sweep_at = now + self._settings.sweep_interval_s
            self._sweep(now)

    def forget(self, node_id: NodeId) -> None:
        self._record_news.forget(node_id)
        self._members.remove(node_id)
        self._effects.append(Forgotten(node_id))

    def _sweep(self, now: float) -> None:
        for entry in self._members.entries():
            if now - entry.changed_at >= self._settings.kept_s(entry.liveness):
                self.forget(entry.node_id)
        self._records.purge_tombstones(now - self._settings.tombstone_retention_s)
        strangers = {node_id for node_id in self._records.nodes() if self._members.get(node_id) is None}
        for node_id in sorted(strangers & self._strangers):
            self._record_news.forget(node_id)
        self._strangers = strangers - self._strangers
