"""Collect the effects of a Raft step, and hold back messages until the state they depend on is persisted.

Rules:

- All disk changes of a step form one `Persist`. Sequence numbers are consecutive and writes complete in order.
- `send_when_persisted` waits for everything staged so far, including this step. Votes, vote requests and append
  acknowledgements use it, because a server must remember them after a crash (§5.1).
- `send` does not wait, so a leader's entries may reach followers before its own disk (thesis §10.2.1).
- Messages that a server sends to itself are returned by `pop_messages_to_self` once they are released.
"""

from collections import deque
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.raft.core import events
from swarmlet.cluster.raft.core.durable import Entry, HardState, Snapshot
from swarmlet.cluster.raft.core.messages import Message
from swarmlet.model.ids import NodeId

Notification = events.ProposalAccepted | events.ReadReady | events.RequestRefused | events.FollowerUnresponsive


EMPTY_PERSIST = events.Persist(0)


class PendingWrite(Struct):
    """A Raft disk write in progress, and the state that its completion makes durable."""

    sequence: int
    persisted_index: int
    """The last log index that this write makes durable. Lowered if the log is truncated meanwhile."""
    installed: Snapshot | None
    """The snapshot from the leader that this write installs, if any."""
    staged_at: float


class Outbox:
    """Buffers a Raft server's disk writes, messages and results until the end of a step."""

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._sequence = 0
        self._staged = EMPTY_PERSIST
        """The disk changes of the current step, except for its entries."""
        self._entries: list[Entry] = []
        self._unsynced: deque[PendingWrite] = deque()
        self._awaiting_sync: deque[tuple[int, NodeId, Message]] = deque()
        """Messages that wait for a disk write, as (the write's sequence number, recipient, message)."""
        self._messages_to_self: list[Message] = []
        self._sends: list[events.SendMessage] = []
        self._answers: list[Notification] = []
        self._applied: list[events.ApplySnapshot | events.ApplyEntries] = []

    # Disk writes

    def write_hard_state(self, state: HardState) -> None:
        """Stage the term and vote for writing to disk."""
        self._staged = replace(self._staged, hard_state=state)

    def write_entries(self, entries: Sequence[Entry]) -> None:
        """Stage log entries for appending on disk."""
        self._entries.extend(entries)

    def write_truncation(self, from_index: int) -> None:
        """Stage the deletion of all log entries from `from_index` on, including unsynced ones."""
        before = self._staged.truncate_from
        self._staged = replace(self._staged, truncate_from=from_index if before is None else min(before, from_index))
        self._entries = [entry for entry in self._entries if entry.index < from_index]
        # A pending write of the old entries must not make their replacements count as persisted.
        for write in self._unsynced:
            write.persisted_index = min(write.persisted_index, from_index - 1)

    def write_installed_snapshot(self, snapshot: Snapshot) -> None:
        """Stage a received snapshot that replaces the whole log."""
        self.write_truncation(from_index=0)
        self._staged = replace(self._staged, snapshot=snapshot)

    def write_compaction(self, snapshot: Snapshot | None, compact_to: int | None) -> None:
        """Stage a local snapshot and the deletion of log entries up to `compact_to`."""
        staged = self._staged
        self._staged = replace(staged, snapshot=snapshot or staged.snapshot, compact_to=compact_to or staged.compact_to)

    def mark_persisted(self, sequence: int) -> list[PendingWrite]:
        """Mark writes up to `sequence` as synced, release the messages held for them, and return those writes."""
        done: list[PendingWrite] = []
        while self._unsynced and self._unsynced[0].sequence <= sequence:
            done.append(self._unsynced.popleft())
        while self._awaiting_sync and self._awaiting_sync[0][0] <= sequence:
            _, to, message = self._awaiting_sync.popleft()
            self.send(to, message)
        return done

    def oldest_write_age_s(self, now: float) -> float:
        """Return how long the oldest unsynced write has been pending, or 0 if there is none."""
        return now - self._unsynced[0].staged_at if self._unsynced else 0.0

    # Messages

    def send(self, to: NodeId, message: Message) -> None:
        """Queue a message without waiting for pending disk writes."""
        if to == self._node_id:
            self._messages_to_self.append(message)
        else:
            self._sends.append(events.SendMessage(to, message))

    def send_when_persisted(self, to: NodeId, message: Message) -> None:
        """Queue a message to be sent once all writes staged so far are synced."""
        if self._has_staged_writes:
            self._awaiting_sync.append((self._sequence + 1, to, message))
        elif self._unsynced:
            # The message may depend on an earlier step's write, as when a vote is requested twice.
            self._awaiting_sync.append((self._unsynced[-1].sequence, to, message))
        else:
            self.send(to, message)

    def pop_messages_to_self(self) -> list[Message]:
        """Remove and return the released messages that this server sent to itself."""
        messages, self._messages_to_self = self._messages_to_self, []
        return messages

    # Effects for the shell

    def queue_notification(self, answer: Notification) -> None:
        """Queue a request's result, or a failure detection hint, for the code that drives the Raft core."""
        self._answers.append(answer)

    def queue_apply(self, effect: events.ApplySnapshot | events.ApplyEntries) -> None:
        """Queue committed entries or a snapshot for the state machine."""
        self._applied.append(effect)

    def flush(self, role_changed: events.RoleChanged | None, now: float) -> list[events.Effect]:
        """Remove and return the pending disk writes, messages and results, in the order of their execution."""
        effects: list[events.Effect] = [role_changed] if role_changed else []
        if self._has_staged_writes:
            effects.append(self._write(now))
        effects += self._sends
        effects += self._answers
        effects += self._applied
        self._sends = []
        self._answers = []
        self._applied = []
        return effects

    @property
    def _has_staged_writes(self) -> bool:
        """Whether this step has staged any disk changes."""
        return self._staged is not EMPTY_PERSIST or bool(self._entries)

    def _write(self, now: float) -> events.Persist:
        """Combine the staged disk changes into one `Persist` effect, and track it until it is synced."""
        self._sequence += 1
        write = replace(self._staged, sequence=self._sequence, entries=tuple(self._entries))
        self._staged = EMPTY_PERSIST
        self._entries = []
        # Truncating from index 0 marks a snapshot from the leader, as opposed to a local compaction.
        installed = write.snapshot if write.truncate_from == 0 else None
        installed_index = installed.last_index if installed else 0
        index = write.entries[-1].index if write.entries else installed_index
        self._unsynced.append(PendingWrite(self._sequence, index, installed, now))
        return write
