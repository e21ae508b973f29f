"""Bounded queue of broadcasts that are piggybacked on every datagram (SWIM, section 4.1; HashiCorp's memberlist).

- Each item is transmitted a number of times proportional to log(N), then removed.
- The least transmitted items go first, the newest among them first.
- A newer item replaces an older item with the same subject.
- A full queue drops the most transmitted item. Push-pull exchanges repair the loss.
"""

import math
from collections.abc import Hashable, Sequence
from math import inf

from swarmlet.cluster.gossip.core.codec import LIST_HEADER_BYTES, encode_message, encode_packet, packet_prefix
from swarmlet.cluster.gossip.core.events import SendDatagram
from swarmlet.cluster.gossip.core.members import MemberEntry
from swarmlet.cluster.gossip.core.messages import LivenessVerdict, Message, Record
from swarmlet.cluster.gossip.core.settings import DATAGRAM_SIZE_BYTES_MAX
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness

Subject = Hashable
SCANNED_MAX = 64
"""Maximum number of items examined to fill one datagram."""
ITEM_BYTES_MIN = 16
"""Size of the smallest item. The search stops when less space is left."""


def transmit_limit(retransmit_mult: int, nodes: int) -> int:
    """Return how many times a broadcast is transmitted in a cluster of this size."""
    return retransmit_mult * math.ceil(math.log10(nodes + 1))


class BroadcastQueue:
    """A bounded queue of encoded broadcasts, ordered by transmission count."""

    def __init__(self, items_max: int) -> None:
        self.items_max = items_max
        self._rounds: list[dict[Subject, bytes]] = [{}]
        """Items by number of transmissions so far, oldest first."""
        self._round_of: dict[Subject, int] = {}
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._round_of)

    def has_sent_less_than(self, times: int) -> bool:
        """Return whether any queued item has been transmitted fewer than `times` times."""
        return any(self._rounds[:times])

    def put(self, subject: Subject, item: bytes) -> None:
        """Queue an item, replacing any item with the same subject."""
        self.drop(subject)
        while len(self._round_of) >= self.items_max:
            self._drop_most_sent()
        self._rounds[0][subject] = item
        self._round_of[subject] = 0

    def drop(self, subject: Subject) -> None:
        """Remove the queued item with this subject, if any."""
        at = self._round_of.pop(subject, None)
        if at is not None:
            del self._rounds[at][subject]

    def take_for_datagram(self, budget_bytes: int, limit: int) -> list[bytes]:
        """Return items for one datagram, up to `budget_bytes`, and count them as transmitted."""
        taken: list[tuple[Subject, int]] = []
        items: list[bytes] = []
        scanned = 0
        for at, items_at in enumerate(self._rounds):
            for subject, item in reversed(items_at.items()):
                scanned += 1
                if len(item) <= budget_bytes:
                    budget_bytes -= len(item)
                    items.append(item)
                    taken.append((subject, at))
                if budget_bytes < ITEM_BYTES_MIN or scanned >= SCANNED_MAX:
                    break
            else:
                continue
            break
        for subject, at in reversed(taken):
            self._sent(subject, at, limit)
        return items

    def _sent(self, subject: Subject, at: int, limit: int) -> None:
        item = self._rounds[at].pop(subject)
        if at + 1 >= limit:
            del self._round_of[subject]
            return
        if at + 1 == len(self._rounds):
            self._rounds.append({})
        self._rounds[at + 1][subject] = item
        self._round_of[subject] = at + 1

    def _drop_most_sent(self) -> None:
        for items_at in reversed(self._rounds):
            if items_at:
                subject = next(iter(items_at))
                del items_at[subject], self._round_of[subject]
                self.dropped += 1
                return


VERDICT_BYTES_MAX = 192
"""Space reserved beside the largest broadcast for a verdict about the receiver."""


class Broadcaster(GossipComponent):
    """Sender of gossip datagrams, which fills the space after direct messages with queued broadcasts.

    - Broadcasts are piggybacked on every probe and ack (SWIM, section 4.1), and also sent to a few random peers each
      gossip interval. This node's own updates are sent immediately.
    - Membership updates go first: a refutation must not wait behind a thousand task statuses.
    - In a large cluster records get fewer and rarer dedicated rounds, rarer still while their queue overflows, since
      exchanges carry bursts more cheaply.
    - A peer that is not considered alive is told so in every datagram, so that it can refute (Lifeguard's buddy system,
      section IV-C). Recently dead peers get broadcasts too: they may be alive behind a healed partition.
    """

    def __init__(self, shared: SharedGossipState) -> None:
        super().__init__(shared)
        self._version = self._local.versions.lowest
        self._prefix = b""
        self._set_protocol_version(self._version)
        self._sent_at = self._gossip_at = -inf
        self._urgent = False
        self._urgent_at = -inf
        self._dropped_before = 0
        self._member_queue = BroadcastQueue(self._settings.queue_max)
        self._record_queue = BroadcastQueue(self._settings.queue_max)

    # Broadcasts

    @property
    def has_pending_broadcasts(self) -> bool:
        """Whether any queued broadcast justifies a dedicated datagram."""
        sends = self._settings.own_sends
        of_records = max(self._settings.gossip_fanout, round(sends / self._members.interval_scale_factor))
        return self._member_queue.has_sent_less_than(sends) or self._record_queue.has_sent_less_than(of_records)

    @property
    def dropped(self) -> int:
        """The number of broadcasts dropped from full queues."""
        return self._member_queue.dropped + self._record_queue.dropped

    def queue_broadcast(self, subject: Subject, message: Message) -> bool:
        """Queue a message for broadcast to all nodes. Return False if it is too large for a datagram."""
        item = encode_message(message)
        queue = self._record_queue if isinstance(message, Record) else self._member_queue
        if len(item) > self._capacity_bytes - VERDICT_BYTES_MAX:
            queue.drop(subject)
            return False
        self._record_queue.items_max = self._settings.records_queued_max(self._members.node_count)
        queue.put(subject, item)
        if queue is self._member_queue:
            self._gossip_at = min(self._gossip_at, self._sent_at + self._settings.gossip_interval_s)
        return True

    def cancel_broadcast(self, subject: Subject) -> None:
        """Cancel a queued membership update that is no longer true."""
        self._member_queue.drop(subject)

    def flush_soon(self) -> None:
        """Send queued broadcasts in this step, or as soon as the rate limit for urgent rounds allows."""
        self._urgent = True

    def deadline(self) -> float:
        """Return the time of the next gossip round, or infinity if there is nothing to send."""
        if not self.has_pending_broadcasts or not (self._members.live or self._members.dead):
            return inf
        return min(self._gossip_at, self._urgent_at) if self._urgent else self._gossip_at

    def on_time(self, now: float) -> None:
        """Send queued broadcasts to a few random peers if a gossip round is due."""
        is_due = now >= self._gossip_at or (self._urgent and now >= self._urgent_at)
        if not self.has_pending_broadcasts or not is_due:
            return
        for target in self._targets(now):
            if not self.has_pending_broadcasts:
                break
            self.send(target.address, target.node_id, ())

        self._urgent = False
        self._urgent_at = now + self._settings.gossip_urgent_gap_s
        self._sent_at = now
        self._gossip_at = now + self._interval_s()
        self._dropped_before = self.dropped

    def _interval_s(self) -> float:
        stretch = self._members.interval_scale_factor
        if self.dropped > self._dropped_before:
            stretch *= stretch
        elif self._member_queue.has_sent_less_than(self._settings.own_sends):
            stretch = 1.0
        return max(stretch, self._pace.multiplier) * self._settings.gossip_interval_s

    def _targets(self, now: float) -> list[MemberEntry]:
        recently_dead = [e for e in self._members.dead if now - e.changed_at < self._settings.gossip_to_dead_s]
        return self._members.sample(self._members.live + recently_dead, self._settings.gossip_fanout)

    # Datagrams

    def send(self, address: Address, receiver: NodeId | None, messages: Sequence[Message]) -> None:
        """Send the messages in one datagram, with as many queued broadcasts as fit."""
        version = self._members.common_protocol_version(self._local.versions)
        if version != self._version:
            self._set_protocol_version(version)

        parts = [encode_message(message) for message in messages]
        entry = self._members.get(receiver) if receiver is not None else None
        if self._settings.buddy_system and entry is not None and entry.liveness is not Liveness.ALIVE:
            parts.append(encode_message(LivenessVerdict.for_member(entry.member, self._local.node_id)))

        # Fill the remaining space with broadcasts, those about members first.
        budget = self._capacity_bytes - sum(map(len, parts))
        limit = transmit_limit(self._settings.retransmit_mult, self._members.node_count)
        member_broadcasts = self._member_queue.take_for_datagram(budget, limit)
        budget -= sum(map(len, member_broadcasts))
        record_broadcasts = self._record_queue.take_for_datagram(budget, limit)
        parts += member_broadcasts + record_broadcasts
        self._effects.append(SendDatagram(address, encode_packet(self._prefix, parts), receiver))

    def _set_protocol_version(self, version: int) -> None:
        self._version = version
        self._prefix = packet_prefix(self._local.cluster, self._local.node_id, version)
        self._capacity_bytes = DATAGRAM_SIZE_BYTES_MAX - LIST_HEADER_BYTES - len(self._prefix)
