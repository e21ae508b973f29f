"""The I/O shell of the Raft core: connects it to the network, the durable log, the clock and the state machine.

- All events enter through `_post`. The events of one loop iteration form one step, so their writes are synced together
  and their messages sent together. Effects are executed immediately and in order.
- Ticks, persistence (in its own thread) and sends never block each other.
- When the disk fails, the core is discarded as in a crash and rebuilt from disk once that is writable again. The state
  machine remains, so reads and running tasks continue (`state_refresh`).
- A change to the cluster's own objects is applied only after the disk has recorded it as committed. A restart replays
  the log up to that record, so it forgets nothing that this node has acted on, and needs no leader.
- Messages carry their log's lineage (`storage.progress`). Those of other logs never reach the core.
- A write is retried with the same request ID on the current leader until its deadline, and applied at most once.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

import structlog

from swarmlet._util.waiting import AwaitableCounter, ChangeSignal, DeadlineTimer
from swarmlet.cluster.raft.core import events
from swarmlet.cluster.raft.core.codec import UnsupportedMessageVersion
from swarmlet.cluster.raft.core.durable import Entry, Membership, RestoredState
from swarmlet.cluster.raft.core.messages import Heartbeat, HeartbeatResponse
from swarmlet.cluster.raft.core.raft import Raft
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.cluster.raft.leader_calls import ClientSessionPool, Fence, LeaderClient, NoLeader, RaftRequestRejected
from swarmlet.cluster.raft.log_filter import LogSuperseded, RaftMessageFilter
from swarmlet.cluster.raft.requests import PendingRaftRequests
from swarmlet.cluster.raft.snapshots import SnapshotManager
from swarmlet.cluster.raft.state_machine import StateMachine
from swarmlet.cluster.raft.storage import RaftStorage, StorageFailed
from swarmlet.cluster.raft.storage.raft_storage import OnDone
from swarmlet.cluster.raft.write_gate import OutdatedWriter, WorkerCannotWrite, is_leader_only, prepare_transaction
from swarmlet.cluster.store import Store, StoreQuota, TransactionResult, check_transaction
from swarmlet.cluster.store.codec import decode_result, decode_transaction, encode_transaction
from swarmlet.cluster.transport import EMPTY, Notification, PeerNetwork, RemoteError, Rpc, TrustLevel
from swarmlet.cluster.transport.mux import StreamPriority
from swarmlet.model.ids import NodeId
from swarmlet.model.state import TextKeyLoader
from swarmlet.model.transaction import Transaction
from swarmlet.model.voting import MembershipChange

STARTUP_CATCH_UP_S = 3.0
"""How long after a restart local reads wait for this node to catch up with a leader.

It is longer than an election. If no leader appears in that time, the cluster has no quorum and waiting would not help.
"""
# Bounds of the exponential backoff between attempts to reopen a failed disk.
FIRST_PAUSE_S = 0.25
PAUSE_MAX_S = 5.0

ROUND_TRIP_REFRESH_S = 0.25

# Any node with a certificate may send Raft messages, but only follower responses are accepted from workers.
RAFT = Notification("raft", bytes, TrustLevel.CERTIFIED)
SUBMIT = Rpc("store.submit", bytes, bytes, TrustLevel.VOTER, timeout_s=5.0)  # sends an encoded transaction
READ_INDEX = Rpc("store.read_index", EMPTY, int, TrustLevel.MEMBER, timeout_s=5.0)

log = structlog.get_logger()


class ConsensusHooks(NamedTuple):
    """The functions through which consensus uses this node's gossip, trust and keys."""

    on_follower_silent: Callable[[NodeId], object]
    """Called on the leader with a follower that has just stopped responding."""
    round_trip_to: Callable[[NodeId], float]
    """Returns the seconds within which a peer usually responds. Election timeouts follow it."""
    may_lead: Callable[[NodeId, Membership], bool]
    """Returns whether a node may lead, campaign and vote, given Raft's members. Workers may neither lead nor write."""
    encrypt_texts: Callable[["Consensus", Transaction], Awaitable[Transaction]]
    """Encrypts the sensitive fields of each submitted transaction."""
    load_text_keys: TextKeyLoader
    """Returns the keys with which the replica decrypts stored texts."""


class Consensus:
    """This node's Raft service: submits writes, provides linearizable reads and applies the log to the store."""

    def __init__(
        self,
        node_id: NodeId,
        settings: RaftSettings,
        storage: RaftStorage,
        network: PeerNetwork,
        rng: Random,
        hooks: ConsensusHooks,
        snapshot_every: int = 50_000,
    ) -> None:
        self.node_id = node_id
        self.role_changed = ChangeSignal()
        self.hooks = hooks
        self._round_trip_due_at = 0.0
        """The monotonic time at which the core is next told the round-trip time to the slowest voter."""
        self.quota = StoreQuota()
        self._settings = settings
        self._storage = storage
        self._network = network
        self._rng = rng
        self._failure: BaseException | None = None
        """The error that has stopped, or is about to stop, the core."""
        self._tick_timer = DeadlineTimer()
        """Fires when the core needs a tick or has failed."""
        self._pending_writes = 0
        """The number of disk writes that the storage thread has not reported as done yet."""
        self._awaiting_commit_record: deque[list[Entry]] = deque()
        """Committed entries that wait until the disk has recorded their commit index, one list per pending write."""
        self._is_suspended = False
        """Whether the Raft core is stopped after a disk failure, until the storage can be reopened."""
        self.disk_failures = 0
        self._unknown_version_peers: set[NodeId] = set()
        self._sessions = ClientSessionPool(f"{node_id}-{time.time_ns():x}")
        self._inbox: list[events.Event] = []
        """The events that the next step of the Raft core will process."""
        self._requests = PendingRaftRequests(lambda: self.leader_id)
        restored = storage.load()
        is_restart = bool(restored.entries)
        self._catching_up_until = time.monotonic() + STARTUP_CATCH_UP_S if is_restart else 0.0
        """The monotonic time until which local reads wait for changes missed during downtime. 0 once caught up."""
        self._message_filter = RaftMessageFilter(storage)
        self.machine = StateMachine(restored.snapshot, self._requests.on_applied, hooks.load_text_keys)
        self.machine.apply(entry for entry in restored.entries if entry.index <= restored.commit_index)
        self.replica = self.machine.replica
        self.applied = self.machine.applied
        self.snapshots = SnapshotManager(self.machine, snapshot_every, self._stage_snapshot_chunks, self._compact)
        self.leader_calls = LeaderClient(node_id, network, lambda: self.leader_id)
        self.raft = Raft(node_id, settings, restored, rng, time.monotonic())
        network.serve(RAFT, self._on_raft_message)
        network.on_refused(lambda peer: self._post(events.LeaderUnreachable(peer)))
        network.serve(SUBMIT, self._on_submit)
        network.serve(READ_INDEX, lambda _sender, _request: self._read_index())

    # Public interface

    def may_lead(self, node: NodeId) -> bool:
        """Return whether a node may lead, campaign and vote."""
        return self.hooks.may_lead(node, self.raft.membership)

    @property
    def store(self) -> Store:
        """The local copy of the replicated key-value store."""
        return self.machine.store

    @property
    def applied_index(self) -> int:
        """The index of the last log entry applied to the store."""
        return self.machine.applied_index

    @property
    def is_cluster_formed(self) -> bool:
        """Whether this node belongs to a cluster, meaning that it has seen a configuration with voters."""
        return bool(self.raft.membership.voters)

    @property
    def is_voter(self) -> bool:
        """Whether this node is a Raft voter."""
        return self.raft.membership.is_voter(self.node_id)

    @property
    def is_leader(self) -> bool:
        """Whether this node is the Raft leader."""
        return self.raft.role is events.Role.LEADER

    def leads_term(self, term: int) -> bool:
        """Return whether this node is the leader, and has been without interruption since that term began."""
        return self.is_leader and self.raft.term == term

    @property
    def leader_id(self) -> NodeId | None:
        """The current leader's node ID, if known."""
        # While the core is stopped after a disk failure, only the incoming messages show who leads.
        return self._message_filter.recent_leader() if self._is_suspended else self.raft.leader_id

    @property
    def has_recent_leader_contact(self) -> bool:
        """Whether this node is the leader or has recently received a message from one."""
        return self.is_leader or self._message_filter.recent_leader() is not None

    @property
    def counters(self) -> dict[str, int]:
        """Counts of disk failures and dropped Raft messages, by name."""
        return {
            "disk_failures": self.disk_failures,
            "messages_of_other_logs": self._message_filter.dropped,
            "messages_not_permitted": self._message_filter.not_permitted,
        }

    @property
    def is_participating(self) -> bool:
        """Whether this node participates in Raft; False while its disk rejects writes."""
        return self._failure is None

    def problems(self) -> list[str]:
        """Return one line for each problem that keeps this node from participating in Raft."""
        return [*self._message_filter.problems(), *self.disk_problems()]

    def disk_problems(self) -> list[str]:
        """Return one line for each disk problem: failed writes, a stall or lost log entries."""
        problems = []
        if self._failure is not None:
            problems.append(
                f"{self._failure}; until then this node can't lead, vote or acknowledge writes; it retries "
                "every few seconds"
            )
        elif self.raft.disk_is_stalled:
            problems.append("a disk write has been stalled for seconds: this node can't lead or start an election")
        if (lost := self.raft.lost_tail) is not None:
            problems.append(
                f"the disk has lost the end of the log, which was acknowledged up to entry {lost.last_index}: this "
                "node does not vote until it has caught up; if it is the only voter, see `swarmlet cluster recover`"
            )
        return problems

    async def run(self) -> None:
        """Run Raft until cancelled.

        Raises:
            DamagedLog: If the log is corrupt, since a node must not participate without it.
            LogSuperseded: If a recovery has replaced the log, which must then be archived.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self.snapshots.run())
            group.create_task(self.leader_calls.run())
            while True:
                # Tick the core until it fails. A disk failure is retried; every other failure is fatal.
                # Callbacks report a failure through `_fail`, which sets `_failure` and fires the timer.
                while self._failure is None:
                    self._post(events.Tick())
                    await self._tick_timer.wait()
                if not isinstance(self._failure, StorageFailed):
                    raise self._failure
                await self._recover_from_disk_failure(self._failure)

    async def _recover_from_disk_failure(self, failure: StorageFailed) -> None:
        """Suspend Raft after a disk failure and restart it once the disk works. Raises `DamagedLog`."""
        self.disk_failures += 1
        log.error("disk_failed", error=str(failure), role=self.raft.role)
        if self._is_sole_voter:
            await self._apply_own_log()
        # Let a leader hand over to a successor, then stop the core and fail the requests that wait for it.
        for effect in self.raft.step(events.DiskFailed(), time.monotonic()):
            self._execute(effect)
        self._is_suspended = True
        self._inbox.clear()
        self._requests.reject_all()
        self._notify_role_change()
        self._restart_core(await self._reopen_storage())

    @property
    def _is_sole_voter(self) -> bool:
        """Whether this node is the only voter, so that exactly the entries on its disk are committed."""
        members = self.raft.membership
        are_voters_changing = bool(members.outgoing)
        # `lost_tail` is set if the disk has lost entries that this node had acknowledged.
        return members.voters == {self.node_id} and not are_voters_changing and self.raft.lost_tail is None

    async def _apply_own_log(self) -> None:
        """Apply the entries on disk directly, in batches, so that reads still see every committed write.

        Raft itself cannot deliver them: even a sole voter must write to disk to elect itself.
        """
        raft_log = self.raft.log
        batch_size = self._settings.apply_entries_max
        first_unapplied = max(self.applied_index, raft_log.base_index) + 1  # entries up to `base_index` are compacted
        for first in range(first_unapplied, raft_log.persisted_index + 1, batch_size):
            last = min(first + batch_size - 1, raft_log.persisted_index)
            self.machine.apply(raft_log.slice(first, last))
            await asyncio.sleep(0)

    async def _reopen_storage(self) -> RestoredState:
        """Retry opening the log with exponential backoff until it works, and return the state read from disk."""
        pause_s = FIRST_PAUSE_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            if self._pending_writes:
                continue  # wait until all pending writes are reported
            try:
                return await asyncio.to_thread(self._storage.reopen)
            except StorageFailed as error:
                self._failure = error
                log.info("disk_still_failing", error=str(error), retry_s=pause_s)

    def _restart_core(self, restored: RestoredState) -> None:
        """Create a new Raft core from the state on disk, as after a restart. The state machine is kept."""
        snapshot = restored.snapshot
        machine = self.machine
        is_installing_snapshot = machine.received is not None
        # The disk may hold a snapshot that the state machine has not applied yet. One that it has applied is ignored.
        if snapshot is not None and not is_installing_snapshot:
            machine.receive_snapshot(snapshot)
        self._message_filter.reload_lineage()
        self.raft = Raft(self.node_id, self._settings, restored, self._rng, time.monotonic())
        self._failure = None
        self._is_suspended = False
        log.info("disk_recovered", last_index=self.raft.last_index, term=self.raft.term)
        self._notify_role_change()

    def _notify_role_change(self) -> None:
        self.leader_calls.leader_changed()
        self.role_changed.notify()

    async def submit(
        self, transaction: Transaction, timeout_s: float = SUBMIT.timeout_s, *, fence: Fence = lambda: None
    ) -> TransactionResult:
        """Commit a transaction through the leader and return once it is also applied locally.

        The request ID ensures that a retried transaction is applied only once. It is assigned here unless the caller
        has set one for retries of its own. A transaction that exceeds a store limit fails immediately. `fence` is
        called before each attempt, and can raise an exception to prevent that attempt.

        Raises:
            NoLeader: If no leader responded in time. The transaction may still be applied.
            NeedsUpgrade: If an older member could not read the transaction.
            NoDataKey: If the transaction has fields to encrypt, and this node has not received the keys yet.
        """
        if not self.may_lead(self.node_id):
            raise WorkerCannotWrite

        transaction = prepare_transaction(transaction, self.replica.state, self.store)
        transaction = await self.hooks.encrypt_texts(self, transaction)
        return await self.submit_verbatim(transaction, timeout_s, fence=fence)

    async def submit_verbatim(
        self, transaction: Transaction, timeout_s: float = SUBMIT.timeout_s, *, fence: Fence = lambda: None
    ) -> TransactionResult:
        """Like `submit`, for a transaction whose values are already as the store must have them."""
        started_at = time.monotonic()
        if transaction.request is not None:  # the caller has set the request ID, for retries of its own
            result = await self._submit(transaction, timeout_s, fence)
        else:
            request = self._sessions.acquire()
            try:
                with_request_id = Transaction(transaction.compares, transaction.operations, request, transaction.reason)
                result = await self._submit(with_request_id, timeout_s, fence)
            finally:
                self._sessions.release(request)

        await self._wait_applied(self.machine.revision_reached, result.revision, started_at, timeout_s)
        return result

    async def _submit(self, transaction: Transaction, timeout_s: float, fence: Fence) -> TransactionResult:
        """Check a transaction's limits and send it to the leader, or propose it directly if this node leads."""
        body = encode_transaction(transaction)
        check_transaction(transaction, len(body))
        response = await self.leader_calls.call(
            SUBMIT, body, timeout_s, lambda: self._propose(transaction, body), fence
        )
        return decode_result(response)

    async def read_barrier(self, timeout_s: float = READ_INDEX.timeout_s) -> int:
        """Wait until the local store has all writes acknowledged before this call, and return its revision.

        This is the ReadIndex protocol (Raft thesis §6.4).
        """
        if self._is_suspended and self._is_sole_voter:
            # Raft is stopped by a disk failure, but no other node can have committed anything.
            return self.store.revision
        started_at = time.monotonic()
        index = await self.leader_calls.call(READ_INDEX, None, timeout_s, self._read_index)
        await self._wait_applied(self.machine.index_reached, index, started_at, timeout_s)
        self._catching_up_until = 0.0
        return self.store.revision

    async def catch_up_after_restart(self) -> None:
        """Wait briefly after a restart for the local store to catch up, before a local read."""
        if self._catching_up_until and (left_s := self._catching_up_until - time.monotonic()) > 0:
            with suppress(NoLeader, RemoteError):
                await self.read_barrier(left_s)

    async def change_membership(self, change: MembershipChange, timeout_s: float = 5.0) -> None:
        """Commit a Raft membership change on the leader. Raises `RaftRequestRejected` if the core rejects it."""
        async with asyncio.timeout(timeout_s):
            self._check_participating()
            request, result = self._requests.add_proposal(None)
            self._post(events.ProposeMembership(request, change))
            await result

    def transfer_leadership(self, successor: NodeId | None = None) -> None:
        """Hand leadership to `successor`, by default the voter with the longest log."""
        self._post(events.TransferLeadership(successor))

    # Request handling on the leader

    def _on_submit(self, sender: NodeId, body: bytes) -> asyncio.Future[bytes]:
        """Validate and propose a transaction that a peer has forwarded."""
        if not self.may_lead(sender):  # the RPC admits only voters
            raise OutdatedWriter
        transaction = decode_transaction(body)
        check_transaction(transaction, len(body))
        if is_leader_only(transaction):
            # Only a leader creates such transactions, so the sender has lost its leadership and its decision is stale.
            raise RaftRequestRejected(events.RejectionReason.NOT_LEADER, self.leader_id)
        return self._propose(transaction, body)

    def _propose(self, transaction: Transaction, body: bytes) -> asyncio.Future[bytes]:
        """Propose a transaction, encoded as `body`, and return a future for its result or `RaftRequestRejected`.

        Raises if the store's quota is exceeded.
        """
        self._check_participating()
        growth_bytes = self.quota.reserve(self.store, transaction)
        request, result = self._requests.add_proposal(transaction)
        if growth_bytes:
            # The space is reserved only while the proposal is pending. Once applied, it counts in the store's size.
            result.add_done_callback(lambda _: self.quota.release(growth_bytes))
        # Batch proposals while a disk write is in progress. A lone proposal is not delayed.
        enqueue = self._requests.add_to_batch if self._pending_writes else self._post
        enqueue(events.Propose(request, body))
        return result

    def _check_participating(self) -> None:
        """Raise `RaftRequestRejected` if the Raft core has failed, so that the caller tries another leader."""
        if self._failure is not None:
            raise RaftRequestRejected(events.RejectionReason.NOT_LEADER, self.leader_id)

    def _read_index(self) -> asyncio.Future[int]:
        """Ask the core for the log index that a linearizable read must wait for, and return a future for it."""
        self._check_participating()
        request, ready = self._requests.read()
        self._post(events.ReadRequest(request))
        return ready

    async def _wait_applied(self, counter: AwaitableCounter, value: int, started_at: float, timeout_s: float) -> None:
        """Wait until the applied index or revision reaches `value`. Raises `NoLeader` when the timeout expires."""
        if counter.value >= value:
            return
        left_s = started_at + timeout_s - time.monotonic()
        if not await counter.wait_until_reached(value, left_s):
            raise NoLeader(timeout_s, "the write is committed, but this peer has not caught up with it")

    # Events and effects

    def _on_raft_message(self, sender: NodeId, body: bytes) -> None:
        """Decode a peer's Raft message and queue it for the core, unless the message filter drops it."""
        try:
            if self.may_lead(sender):
                message = self._message_filter.decode_message(sender, body, is_new=self.raft.last_index == 0)
            else:
                message = self._message_filter.decode_worker_response(sender, body, self.raft.term)
        except LogSuperseded as superseded:
            self._fail(superseded)
            return
        except UnsupportedMessageVersion as error:
            if sender not in self._unknown_version_peers:
                self._unknown_version_peers.add(sender)
                log.warning("raft_version_unknown", peer=sender, error=str(error))
            # Tell the sender which versions this node understands, so that its next attempt uses one of them.
            self._network.notify(sender, RAFT, self._message_filter.wire.encode_version_notice())
            return
        if message is not None and self._failure is None:
            self._post(events.MessageReceived(sender, message))

    def _post(self, event: events.Event) -> None:
        """Queue an event for the Raft core. All events of one event loop iteration are processed in one step."""
        if self._failure is not None:
            return
        self._inbox.append(event)
        if len(self._inbox) == 1:  # the first event schedules the step, which also takes all later ones
            asyncio.get_running_loop().call_soon(self._step_or_fail)

    def _step_or_fail(self) -> None:
        """Run one step of the Raft core, and stop the core if the step raises an exception."""
        try:
            self._step()
        except Exception as error:
            # A core with a broken invariant must not continue.
            log.exception("raft_step_failed")
            self._fail(error)

    def _step(self) -> None:
        """Pass all queued events to the Raft core, execute the resulting effects, and schedule the next tick."""
        posted, self._inbox = self._inbox, []
        if posted and self._failure is None:
            now = time.monotonic()
            # Election timeouts grow with the round-trip time to the slowest voter, so report that periodically.
            if now >= self._round_trip_due_at:
                self._round_trip_due_at = now + ROUND_TRIP_REFRESH_S
                slowest_s = max(map(self.hooks.round_trip_to, self.raft.membership.voters), default=0.0)
                posted.insert(0, events.RoundTripMeasured(slowest_s))

            # `lost_tail` marks acknowledged entries that the disk has lost. The core clears it after catching up.
            had_lost_tail = self.raft.lost_tail is not None
            for effect in self.raft.step_batch(posted, now):
                self._execute(effect)
            if had_lost_tail and self.raft.lost_tail is None:
                log.info("log_tail_recovered", index=self.raft.applied_index)
                self._storage.forget_lost_tail()
            self._tick_timer.set(time.monotonic() + self.raft.next_tick_in_s)

    def _fail(self, error: BaseException) -> None:
        """Record the first error that stops the Raft core, and wake `run` to handle it."""
        self._failure = self._failure or error
        self._tick_timer.fire()

    def _execute(self, effect: events.Effect) -> None:
        """Carry out one effect of the Raft core, such as sending a message, writing to disk or applying entries."""
        match effect:  # most frequent first
            case events.ProposalAccepted(_, index, term):
                if (transaction := self._requests.on_accepted(effect)) is not None:
                    self.machine.cache_transaction(index, term, transaction)
            case events.SendMessage(to, message):
                # Heartbeats need no ordering, so they may overtake entries and snapshots.
                is_heartbeat = isinstance(message, Heartbeat | HeartbeatResponse)
                urgency = StreamPriority.URGENT if is_heartbeat else StreamPriority.NORMAL
                self._network.notify(to, RAFT, self._message_filter.wire.encode(to, message), urgency)
            case events.Persist():
                self._persist(effect, self._on_persisted)
            case events.ApplyEntries(entries):
                self._apply(entries)
            case events.ApplySnapshot(snapshot):
                self.machine.receive_snapshot(snapshot)
                self._requests.on_snapshot_installed(snapshot.last_index)
            case events.RequestRefused():
                self._requests.on_rejected(effect)
            case events.ReadReady(request, index):
                self._requests.read_ready(request, index)
            case events.FollowerUnresponsive(node_id):
                self.hooks.on_follower_silent(node_id)
            case events.RoleChanged(role, term, leader_id):
                log.info("raft_role_changed", role=role, term=term, leader=leader_id)
                self._notify_role_change()

    def _apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries in log order, first saving the commit index if they change cluster objects.

        A restart replays the log up to the saved commit index, so the node never forgets a change that it has acted on.
        """
        if self._failure is not None:
            return  # earlier entries may have been dropped; the next core delivers all of them again
        if self.machine.changes_cluster_objects(entries):
            self._awaiting_commit_record.append(list(entries))
            # The core did not request this write, so it has no sequence number.
            self._persist(events.Persist(sequence=0, commit_index=entries[-1].index), self._on_commit_recorded)
        elif self._awaiting_commit_record:
            # These entries need no disk write of their own, but must not overtake the waiting ones.
            self._awaiting_commit_record[-1].extend(entries)
        else:
            self.machine.apply(entries)

    def _on_commit_recorded(self, sequence: int, error: BaseException | None) -> None:
        """Apply the entries that waited for a write of the commit index, unless that write has failed."""
        entries = self._awaiting_commit_record.popleft()
        self._on_persisted(sequence, error)
        try:
            if self._failure is None:
                self.machine.apply(entries)
        except Exception as fault:
            log.exception("raft_step_failed")
            self._fail(fault)

    def _persist(self, effect: events.Persist, on_done: OnDone) -> None:
        """Queue a write for the storage thread. `on_done` is called on the event loop when it is synced or fails."""
        # Bind the loop and the callback here, so that reporting cannot fail in the writer thread. A write that was
        # never reported would block all later writes.
        self._storage.write(effect, partial(_report_from_thread, asyncio.get_running_loop(), on_done))
        self._pending_writes += 1

    def _on_persisted(self, sequence: int, error: BaseException | None) -> None:
        """Tell the core that a disk write has finished, and release the proposals that were batched meanwhile."""
        self._pending_writes -= 1
        if error is not None:
            self._fail(error)
            return
        self._post(events.PersistDone(sequence))
        # `_propose` holds proposals back while the disk is busy. It is idle now, so pass them on together.
        if not self._pending_writes:
            for proposal in self._requests.take_batch():
                self._post(proposal)

    async def _stage_snapshot_chunks(self, index: int, position: int, chunks: Sequence[bytes]) -> None:
        """Write chunks of a future snapshot to disk. Raises the storage's errors."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()
        self._storage.stage_snapshot_chunks(
            index, position, chunks, lambda error: loop.call_soon_threadsafe(_resolve_future, done, error)
        )
        await done

    def _compact(self, snapshot: events.CompactLog) -> None:
        """Pass a snapshot to the core, unless a restarted core has not reached its index yet."""
        if snapshot.index <= self.raft.applied_index:
            self._post(snapshot)


def _report_from_thread(
    loop: asyncio.AbstractEventLoop, on_done: OnDone, sequence: int, error: BaseException | None
) -> None:
    loop.call_soon_threadsafe(on_done, sequence, error)


def _resolve_future(future: asyncio.Future[None], error: BaseException | None) -> None:
    """Complete a future with None or with an error, unless it has been cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
