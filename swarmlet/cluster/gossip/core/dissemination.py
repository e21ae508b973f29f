"""News on its way: a bounded queue whose items ride on every datagram (SWIM, section 4.1; Lifeguard's memberlist).

- Each item is sent a limited number of times, in proportion to log(N), then it is gone.
- What was sent least goes first, and of those the newest.
- Newer news of the same subject replaces the older.
- A full queue lets go of what was sent most often: exchanges repair what was lost.
"""

import math
from collections.abc import Hashable, Sequence
from math import inf

from swarmlet.cluster.gossip.core.codec import LIST_HEADER_BYTES, encode_message, encode_packet, packet_prefix
from swarmlet.cluster.gossip.core.events import SendDatagram
from swarmlet.cluster.gossip.core.members import MemberEntry
from swarmlet.cluster.gossip.core.messages import Message, Record, Verdict
from swarmlet.cluster.gossip.core.settings import DATAGRAM_SIZE_BYTES_MAX
from swarmlet.cluster.gossip.core.shared import GossipPart, Shared
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness

Subject = Hashable
SCANNED_MAX = 64
"""Items looked at for one datagram that is nearly full."""
ITEM_BYTES_MIN = 16
"""No news is smaller; with less room left nothing is looked for."""


def transmit_limit(retransmit_mult: int, nodes: int) -> int:
    return retransmit_mult * math.ceil(math.log10(nodes + 1))


class Dissemination:
    def __init__(self, items_max: int) -> None:
        self.items_max = items_max
        self._rounds: list[dict[Subject, bytes]] = [{}]
        """By number of transmissions so far; within one, the oldest first."""
        self._round_of: dict[Subject, int] = {}
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._round_of)

    def has_sent_less_than(self, times: int) -> bool:
        """Whether it holds any such item."""
        return any(self._rounds[:times])

    def put(self, subject: Subject, item: bytes) -> None:
        self.drop(subject)
        while len(self._round_of) >= self.items_max:
            self._drop_most_sent()
        self._rounds[0][subject] = item
        self._round_of[subject] = 0

    def drop(self, subject: Subject) -> None:
        at = self._round_of.pop(subject, None)
        if at is not None:
            del self._rounds[at][subject]

    def take(self, budget_bytes: int, limit: int) -> list[bytes]:
        """Items for one datagram, at most `budget_bytes` of them, counted as sent once more."""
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
"""Room that is left beside the largest piece of news: for what its receiver must be told of itself."""


class Broadcaster(GossipPart):
    """Puts datagrams together and sends them: messages of the moment first, then as much news as fits.

    - News rides on every probe and answer (SWIM, section 4.1). While there is any it also travels on its own, each
      gossip interval to a few random peers; this node's own news goes out at once.
    - News of members goes first: a refutation must not wait behind the statuses of a thousand tasks.
    - In a large cluster records get fewer rounds of their own, and at longer intervals; at still longer ones while
      their queue overflows, since exchanges carry a flood more cheaply (decision 153).
    - Whoever is not held for alive is told so in every datagram to it, so that it can refute (Lifeguard's buddy
      system, section IV-C). News goes to the recently dead too: they may be alive behind a cut that just healed.
    """

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._version, self._prefix = self._local.versions.lowest, b""
        self._speak(self._version)
        self._sent_at = self._gossip_at = -inf
        self._urgent = False
        self._urgent_at = -inf
        self._dropped_before = 0
        self._of_members = Dissemination(self._settings.queue_max)
        self._of_records = Dissemination(self._settings.queue_max)

    # News

    @property
    def has_news(self) -> bool:
        """Whether any is worth a datagram of its own."""
        sends = self._settings.own_sends
        of_records = max(self._settings.gossip_fanout, round(sends / self._members.scale))
        return self._of_members.has_sent_less_than(sends) or self._of_records.has_sent_less_than(of_records)

    @property
    def dropped(self) -> int:
        return self._of_members.dropped + self._of_records.dropped

    def spread(self, subject: Subject, message: Message) -> bool:
        """Send this to everyone, in time. False if it is too large to travel as news."""
        item, queue = encode_message(message), self._of_records if isinstance(message, Record) else self._of_members
        if len(item) > self._room_bytes - VERDICT_BYTES_MAX:
            queue.drop(subject)
            return False
        self._of_records.items_max = self._settings.records_queued_max(self._members.node_count)
        queue.put(subject, item)
        if queue is self._of_members:
            self._gossip_at = min(self._gossip_at, self._sent_at + self._settings.gossip_interval_s)
        return True

    def withdraw(self, subject: Subject) -> None:
        """News of a member that is no longer true."""
        self._of_members.drop(subject)

    def hurry(self) -> None:
        """What was spread just now is to go out in this step, or as soon as the last urgent round is over."""
        self._urgent = True

    def deadline(self) -> float:
        if not self.has_news or not (self._members.live or self._members.dead):
            return inf
        return min(self._gossip_at, self._urgent_at) if self._urgent else self._gossip_at

    def on_time(self, now: float) -> None:
        if not self.has_news or not (now >= self._gossip_at or (self._urgent and now >= self._urgent_at)):
            return
        for target in self._targets(now):
            if not self.has_news:
                break
            self.send(target.address, target.node_id, ())
        self._urgent = False
        self._urgent_at = now + self._settings.gossip_urgent_gap_s
        self._sent_at, self._gossip_at = now, now + self._interval_s()
        self._dropped_before = self.dropped

    def _interval_s(self) -> float:
        stretch = self._members.scale
        if self.dropped > self._dropped_before:
            stretch *= stretch
        elif self._of_members.has_sent_less_than(self._settings.own_sends):
            stretch = 1.0
        return max(stretch, self._pace.multiplier) * self._settings.gossip_interval_s

    def _targets(self, now: float) -> list[MemberEntry]:
        recently_dead = [e for e in self._members.dead if now - e.changed_at < self._settings.gossip_to_dead_s]
        return self._members.sample(self._members.live + recently_dead, self._settings.gossip_fanout)

    # Datagrams

    def send(self, address: Address, receiver: NodeId | None, messages: Sequence[Message]) -> None:
        version = self._members.spoken_version(self._local.versions)
        if version != self._version:
            self._speak(version)
        parts = [encode_message(message) for message in messages]
        entry = self._members.get(receiver) if receiver is not None else None
        if self._settings.buddy_system and entry is not None and entry.liveness is not Liveness.ALIVE:
            parts.append(encode_message(Verdict.on(entry.member, self._local.node_id)))
        budget = self._room_bytes - sum(map(len, parts))
        limit = transmit_limit(self._settings.retransmit_mult, self._members.node_count)
        of_members = self._of_members.take(budget, limit)
        parts += of_members + self._of_records.take(budget - sum(map(len, of_members)), limit)
        self._effects.append(SendDatagram(address, encode_packet(self._prefix, parts)))

    def _speak(self, version: int) -> None:
        self._version = version
        self._prefix = packet_prefix(self._local.cluster, self._local.node_id, version)
        self._room_bytes = DATAGRAM_SIZE_BYTES_MAX - LIST_HEADER_BYTES - len(self._prefix)
