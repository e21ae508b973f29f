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
"""The key that identifies what a broadcast is about, such as a member or one record."""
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
        self._buckets: list[dict[Subject, bytes]] = [{}]
        """The bucket at index n holds the items that have been transmitted n times, oldest first."""
        self._send_counts: dict[Subject, int] = {}
        """How often each item has been transmitted, which is the index of its bucket."""
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._send_counts)

    def has_sent_less_than(self, times: int) -> bool:
        """Return whether any queued item has been transmitted fewer than `times` times."""
        return any(self._buckets[:times])

    def put(self, subject: Subject, item: bytes) -> None:
        """Queue an item, replacing any item with the same subject."""
        self.drop(subject)
        while len(self._send_counts) >= self.items_max:
            self._drop_most_sent()
        self._buckets[0][subject] = item
        self._send_counts[subject] = 0

    def drop(self, subject: Subject) -> None:
        """Remove the queued item with this subject, if any."""
        send_count = self._send_counts.pop(subject, None)
        if send_count is not None:
            del self._buckets[send_count][subject]

    def take_for_datagram(self, budget_bytes: int, limit: int) -> list[bytes]:
        """Return items for one datagram, up to `budget_bytes`, and count them as transmitted.

        The least transmitted items go first, newest first. An item leaves the queue after `limit` transmissions.
        """
        taken: list[tuple[Subject, int]] = []
        items: list[bytes] = []
        scanned = 0
        is_search_over = False
        for send_count, bucket in enumerate(self._buckets):
            for subject, item in reversed(bucket.items()):
                scanned += 1
                if len(item) <= budget_bytes:
                    budget_bytes -= len(item)
                    items.append(item)
                    taken.append((subject, send_count))
                is_search_over = budget_bytes < ITEM_BYTES_MIN or scanned >= SCANNED_MAX
                if is_search_over:
                    break
            if is_search_over:
                break

        # Go in reverse, so that the items keep their oldest-first order in the next bucket.
        for subject, send_count in reversed(taken):
            self._count_transmission(subject, send_count, limit)
        return items

    def _count_transmission(self, subject: Subject, send_count: int, limit: int) -> None:
        """Move a transmitted item to the next bucket, or remove it once it has been transmitted `limit` times."""
        item = self._buckets[send_count].pop(subject)
        if send_count + 1 >= limit:
            del self._send_counts[subject]
            return
        if send_count + 1 == len(self._buckets):
            self._buckets.append({})
        self._buckets[send_count + 1][subject] = item
        self._send_counts[subject] = send_count + 1

    def _drop_most_sent(self) -> None:
        """Make room by dropping the oldest of the most often transmitted items."""
        for bucket in reversed(self._buckets):
            if bucket:
                subject = next(iter(bucket))
                del bucket[subject], self._send_counts[subject]
                self.dropped += 1
                return


VERDICT_BYTES_MAX = 192
"""Space that every datagram keeps free for telling its receiver that it is considered suspect or dead."""


class Broadcaster(GossipComponent):
    """Sender of gossip datagrams, which fills the space after direct messages with queued broadcasts.

    - Broadcasts are piggybacked on every probe and ack (SWIM, section 4.1), and also sent to a few random peers each
      gossip interval. This node's own updates are sent immediately.
    - Membership updates go first: a refutation must not wait behind a thousand task statuses.
    - The larger the cluster, the less often records are sent in datagrams of their own. An overflowing queue slows this
      down further, because the state exchanges over TCP carry a burst of records more cheaply.
    - A peer that is not considered alive is told so in every datagram, so that it can refute (Lifeguard's buddy system,
      section IV-C). Recently dead peers get broadcasts too: they may be alive behind a healed partition.
    """

    def __init__(self, shared: SharedGossipState) -> None:
        super().__init__(shared)
        self._version = self._local.versions.lowest
        self._prefix = b""
        self._set_protocol_version(self._version)
        # A gossip round sends the queued broadcasts to a few random peers. An urgent round skips the regular interval.
        self._last_round_at = -inf
        self._next_round_at = -inf
        self._is_urgent = False
        self._urgent_allowed_at = -inf
        self._dropped_at_last_round = 0
        self._member_queue = BroadcastQueue(self._settings.queue_max)
        self._record_queue = BroadcastQueue(self._settings.queue_max)

    # Broadcasts

    @property
    def has_pending_broadcasts(self) -> bool:
        """Whether any broadcast is so new that it gets datagrams of its own, rather than only riding on probes."""
        member_sends = self._settings.own_sends
        # In a large cluster, records get fewer dedicated datagrams than membership updates.
        record_sends = max(self._settings.gossip_fanout, round(member_sends / self._members.interval_scale_factor))
        has_new_member_updates = self._member_queue.has_sent_less_than(member_sends)
        return has_new_member_updates or self._record_queue.has_sent_less_than(record_sends)

    @property
    def dropped(self) -> int:
        """The number of broadcasts dropped from full queues."""
        return self._member_queue.dropped + self._record_queue.dropped

    def queue_broadcast(self, subject: Subject, message: Message) -> bool:
        """Queue a message for broadcast to all nodes. Return False if it is too large for a datagram."""
        item = encode_message(message)
        queue = self._record_queue if isinstance(message, Record) else self._member_queue
        # Every datagram must keep room for telling its receiver that it is considered suspect or dead.
        if len(item) > self._capacity_bytes - VERDICT_BYTES_MAX:
            # Any queued broadcast with the same subject is outdated by this message.
            queue.drop(subject)
            return False
        self._record_queue.items_max = self._settings.records_queued_max(self._members.node_count)
        queue.put(subject, item)
        if queue is self._member_queue:
            # A membership update must not wait for a round that was postponed because only records were queued.
            self._next_round_at = min(self._next_round_at, self._last_round_at + self._settings.gossip_interval_s)
        return True

    def cancel_broadcast(self, subject: Subject) -> None:
        """Cancel a queued membership update that is no longer true."""
        self._member_queue.drop(subject)

    def flush_soon(self) -> None:
        """Send queued broadcasts in this step, or as soon as the rate limit for urgent rounds allows."""
        self._is_urgent = True

    def deadline(self) -> float:
        """Return the time of the next gossip round, or infinity if there is nothing to send."""
        if not self.has_pending_broadcasts:
            return inf
        if not self._members.live and not self._members.dead:
            return inf  # there is no receiver; dead peers count, because they may be alive behind a partition
        return min(self._next_round_at, self._urgent_allowed_at) if self._is_urgent else self._next_round_at

    def on_time(self, now: float) -> None:
        """Send queued broadcasts to a few random peers if a gossip round is due."""
        is_due = now >= self._next_round_at or (self._is_urgent and now >= self._urgent_allowed_at)
        if not self.has_pending_broadcasts or not is_due:
            return
        for target in self._choose_targets(now):
            if not self.has_pending_broadcasts:
                break
            self.send(target.address, target.node_id, messages=())  # `send` fills the datagram with broadcasts

        self._is_urgent = False
        self._urgent_allowed_at = now + self._settings.gossip_urgent_gap_s
        self._last_round_at = now
        self._next_round_at = now + self._interval_s()
        self._dropped_at_last_round = self.dropped

    def _interval_s(self) -> float:
        """Return the time until the next gossip round. It grows with the cluster size and with CPU overload."""
        slowdown = self._members.interval_scale_factor  # grows with the size of the cluster
        if self.dropped > self._dropped_at_last_round:
            # A queue has overflowed, and state exchanges carry such bursts more cheaply. Apply the factor
            # a second time, which slows a large cluster much more than a small one.
            slowdown *= slowdown
        elif self._member_queue.has_sent_less_than(self._settings.own_sends):
            # Membership updates are pending, and they spread at full speed in a cluster of any size.
            slowdown = 1.0
        return max(slowdown, self._cpu_backoff.multiplier) * self._settings.gossip_interval_s

    def _choose_targets(self, now: float) -> list[MemberEntry]:
        """Choose random receivers for a gossip round, including recently dead peers, which may in fact be alive."""
        recently_dead = [
            entry for entry in self._members.dead if now - entry.changed_at < self._settings.gossip_to_dead_s
        ]
        return self._members.sample(self._members.live + recently_dead, self._settings.gossip_fanout)

    # Datagrams

    def send(self, address: Address, receiver: NodeId | None, messages: Sequence[Message]) -> None:
        """Send the messages in one datagram, with as many queued broadcasts as fit."""
        version = self._members.common_protocol_version(self._local.versions)
        if version != self._version:
            self._set_protocol_version(version)

        parts = [encode_message(message) for message in messages]
        # Tell a receiver that is not considered alive about its state, so that it can refute the verdict.
        entry = self._members.get(receiver) if receiver is not None else None
        if self._settings.buddy_system and entry is not None and entry.liveness is not Liveness.ALIVE:
            parts.append(encode_message(LivenessVerdict.for_member(entry.member, self._local.node_id)))

        # Fill the remaining space with broadcasts, those about members first.
        budget_bytes = self._capacity_bytes - sum(map(len, parts))
        limit = transmit_limit(self._settings.retransmit_mult, self._members.node_count)
        member_broadcasts = self._member_queue.take_for_datagram(budget_bytes, limit)
        budget_bytes -= sum(map(len, member_broadcasts))
        record_broadcasts = self._record_queue.take_for_datagram(budget_bytes, limit)
        parts += member_broadcasts + record_broadcasts
        self._effects.append(SendDatagram(address, encode_packet(self._prefix, parts), receiver))

    def _set_protocol_version(self, version: int) -> None:
        """Rebuild the datagram prefix for a protocol version, and compute the space that remains for messages."""
        self._version = version
        self._prefix = packet_prefix(self._local.cluster, self._local.node_id, version)
        self._capacity_bytes = DATAGRAM_SIZE_BYTES_MAX - LIST_HEADER_BYTES - len(self._prefix)
