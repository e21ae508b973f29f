"""Collects one step's effects, and holds back what must not be said before it is on disk.

Rules:
- All that a step changes on disk is one `Persist`; sequences grow by one, and what is done is done in order.
- `send_when_persisted` waits for everything staged so far, this step's part included. Votes, requests for votes and
  acknowledgements of entries go this way: after a crash this server must still know what it told others (§5.1).
- `send` does not wait: a leader's entries may reach others before its own disk (thesis §10.2.1).
- A message to this server itself comes back from `take_own` when its time has come.
"""

from collections import deque
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.raft.core import events
from swarmlet.cluster.raft.core.durable import Entry, HardState, Snapshot
from swarmlet.cluster.raft.core.messages import Message
from swarmlet.model.ids import NodeId

Answer = events.ProposalAccepted | events.ReadReady | events.RequestRefused | events.FollowerSilent


NOTHING = events.Persist(0)


class Write(Struct):
    """A `Persist` that is under way, and what its end makes true."""

    sequence: int
    persisted_index: int
    """The log is on disk up to here; lowered when the entries are cut off meanwhile."""
    installed: Snapshot | None
    staged_at: float


class Outbox:
    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._sequence = 0
        self._staged = NOTHING
        """This step's part of what goes to disk, but for its entries."""
        self._entries: list[Entry] = []
        self._unsynced: deque[Write] = deque()
        self._held: deque[tuple[int, NodeId, Message]] = deque()
        self._own: list[Message] = []
        self._sends: list[events.Send] = []
        self._answers: list[Answer] = []
        self._applied: list[events.ApplySnapshot | events.ApplyEntries] = []

    # To disk

    def write_hard_state(self, state: HardState) -> None:
        self._staged = replace(self._staged, hard_state=state)

    def write_entries(self, entries: Sequence[Entry]) -> None:
        self._entries.extend(entries)

    def write_truncation(self, from_index: int) -> None:
        before = self._staged.truncate_from
        self._staged = replace(self._staged, truncate_from=from_index if before is None else min(before, from_index))
        self._entries = [entry for entry in self._entries if entry.index < from_index]
        for write in self._unsynced:
            write.persisted_index = min(write.persisted_index, from_index - 1)

    def write_installed(self, snapshot: Snapshot) -> None:
        """A snapshot in place of the whole log."""
        self.write_truncation(0)
        self._staged = replace(self._staged, snapshot=snapshot)

    def write_compacted(self, snapshot: Snapshot | None, compact_to: int | None) -> None:
        """A snapshot in place of the log's beginning."""
        staged = self._staged
        self._staged = replace(staged, snapshot=snapshot or staged.snapshot, compact_to=compact_to or staged.compact_to)

    def persisted(self, sequence: int) -> list[Write]:
        """Takes note of `PersistDone` and releases what waited for it."""
        done: list[Write] = []
        while self._unsynced and self._unsynced[0].sequence <= sequence:
            done.append(self._unsynced.popleft())
        while self._held and self._held[0][0] <= sequence:
            _, to, message = self._held.popleft()
            self.send(to, message)
        return done

    def stalled_s(self, now: float) -> float:
        """How long the oldest write has been under way."""
        return now - self._unsynced[0].staged_at if self._unsynced else 0.0

    # To others

    def send(self, to: NodeId, message: Message) -> None:
        if to == self._node_id:
            self._own.append(message)
        else:
            self._sends.append(events.Send(to, message))

    def send_when_persisted(self, to: NodeId, message: Message) -> None:
        if self._writes:
            self._held.append((self._sequence + 1, to, message))
        elif self._unsynced:
            self._held.append((self._unsynced[-1].sequence, to, message))
        else:
            self.send(to, message)

    def take_own(self) -> list[Message]:
        own, self._own = self._own, []
        return own

    # To the shell

    def answer(self, answer: Answer) -> None:
        self._answers.append(answer)

    def apply(self, what: events.ApplySnapshot | events.ApplyEntries) -> None:
        self._applied.append(what)

    def flush(self, role_changed: events.RoleChanged | None, now: float) -> list[events.Effect]:
        """This step's effects, in the order in which the shell carries them out."""
        effects: list[events.Effect] = [role_changed] if role_changed else []
        if self._writes:
            effects.append(self._write(now))
        effects += self._sends
        effects += self._answers
        effects += self._applied
        self._sends, self._answers, self._applied = [], [], []
        return effects

    @property
    def _writes(self) -> bool:
        """Whether this step changes anything on disk."""
        return self._staged is not NOTHING or bool(self._entries)

    def _write(self, now: float) -> events.Persist:
        self._sequence += 1
        write = replace(self._staged, sequence=self._sequence, entries=tuple(self._entries))
        self._staged, self._entries = NOTHING, []
        installed = write.snapshot if write.truncate_from == 0 else None
        index = write.entries[-1].index if write.entries else installed.last_index if installed else 0
        self._unsynced.append(Write(self._sequence, index, installed, now))
        return write
