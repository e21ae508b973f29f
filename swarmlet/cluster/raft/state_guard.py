"""Detection and repair of replicas whose state has diverged although their logs are identical.

Voters publish their state hashes at recent checkpoint indices (`store.divergence`) through gossip, at most once a
second, and every node compares them. A node that a majority of voters contradicts stops taking snapshots, gives up
leadership, fetches a correct peer's state, replays the log up to its own index and replaces its state. Without a
majority the divergence is only reported.

Repeated divergence indicates a persistent fault, so repairs back off.
"""

import asyncio
import time

import structlog

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.cluster.gossip.core.members import LIVE
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.state_transfer import StateTransfer, StateTransferFailed
from swarmlet.cluster.store.divergence import StateDivergence, StateHashComparison, compare_state_hashes
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import STATE_HASHES_KEY, StateHashes
from swarmlet.model.releases.versions import STATE_HASH_FORMAT

CHECK_INTERVAL_S = 1.0
"""Minimum interval between comparisons and between publications of hashes."""
STEP_DOWN_S = 2.0
"""How long a diverged leader waits for another voter to take over."""
REPAIR_BACKOFF = Backoff(initial_s=1.0, max_s=300.0)
"""Backoff between repair attempts. It is reset after an hour without any."""
BACKOFF_RESET_S = 3600.0

log = structlog.get_logger()


class StateDivergenceGuard:
    """The background task that detects diverged replicas and repairs this node's state."""

    def __init__(self, consensus: Consensus, membership: Memberlist, transfer: StateTransfer) -> None:
        self._consensus = consensus
        self._membership = membership
        self._transfer = transfer
        self._comparison = StateHashComparison()
        self._own_divergence: StateDivergence | None = None
        """The last divergence found in this node's own state."""
        self._attempts = 0
        self._next_attempt_at = 0.0
        self.counters = {"divergences": 0, "heals": 0, "heals_failed": 0}

    def problems(self) -> list[str]:
        """Return one line for each divergence and how it is being handled."""
        local_node = self._consensus.node_id
        problems = []
        divergences = dict(self._comparison.diverged)
        if self._consensus.machine.is_diverged and self._own_divergence is not None:
            divergences[local_node] = self._own_divergence
        for node, divergence in sorted(divergences.items()):
            subject = "this node's state" if node == local_node else f"the state of {self._node_name(node)}"
            problems.append(
                f"{subject} differs from the majority's at log index {divergence.diverged_hash.index}: "
                "it is repaired automatically from a node in the majority"
            )

        for index, nodes in self._comparison.undecided.items():
            names = ", ".join(self._node_name(node) for node in sorted(nodes))
            problems.append(
                f"the states of {names} differ at log index {index} and there is no majority, so nothing is repaired; "
                "compare what they show, and see 'When states differ' in the operation guide"
            )
        return problems

    async def run(self) -> None:
        """Publish and compare state hashes until cancelled, repairing this node's state if needed."""
        consensus = self._consensus
        membership = self._membership
        signals = (
            consensus.applied,
            consensus.role_changed,
            membership.state_hashes_changed,
            membership.liveness_changed,
        )
        with subscribe_to_signals(*signals) as woken:
            while True:
                woken.clear()
                self._publish_hashes()
                await self._compare_and_repair()
                await asyncio.sleep(CHECK_INTERVAL_S)

                # Wait for a change. A diverged node also wakes up when its next repair attempt is due.
                until_next_repair_s = self._next_attempt_at - time.monotonic()
                if self._consensus.machine.is_diverged:
                    await wait_for_event(woken, until_next_repair_s)
                else:
                    await woken.wait()

    def _publish_hashes(self) -> None:
        """Gossip this node's recent state hashes if it is a voter, and withdraw them otherwise."""
        consensus = self._consensus
        hashes = consensus.machine.hash_history.recent_hashes()
        if not hashes or consensus.node_id not in consensus.raft.membership.voters:
            self._membership.publish(STATE_HASHES_KEY, None)
            return
        self._membership.publish(STATE_HASHES_KEY, StateHashes(format=STATE_HASH_FORMAT, points=hashes))

    def _compare(self) -> StateHashComparison:
        """Compare this node's state hashes with the hashes that the voters have gossiped."""
        consensus = self._consensus
        voters = consensus.raft.membership.voters
        checkpoints = {
            node: hashes.points
            for node, hashes in self._membership.state_hashes.items()
            if node in voters and hashes.format == STATE_HASH_FORMAT
        }
        checkpoints[consensus.node_id] = consensus.machine.hash_history.recent_hashes()

        members = self._membership.members()
        live_voters = frozenset(node for node in voters if node in members and members[node].liveness in LIVE)
        return compare_state_hashes(checkpoints, voters, live_voters)

    async def _compare_and_repair(self) -> None:
        """Compare the state hashes, and repair this node's state if it has diverged and an attempt is due."""
        previous, self._comparison = self._comparison, self._compare()
        self._log_new_divergences(previous)
        machine = self._consensus.machine
        if (divergence := self._comparison.diverged.get(self._consensus.node_id)) is not None:
            self._own_divergence = divergence
            machine.is_diverged = True
        # A detected divergence stands until the state is replaced, even after its checkpoints expire.
        if machine.is_diverged and self._own_divergence is not None and time.monotonic() >= self._next_attempt_at:
            await self._repair(self._own_divergence)

    def _log_new_divergences(self, previous: StateHashComparison) -> None:
        """Log and count the divergences that the previous comparison did not show."""
        current = self._comparison
        for node in current.diverged.keys() - previous.diverged.keys():
            divergence = current.diverged[node]
            self.counters["divergences"] += 1
            log.error(
                "state_diverged", node=node, index=divergence.diverged_hash.index, term=divergence.diverged_hash.term,
                state_hash=divergence.diverged_hash.hash, majority=sorted(divergence.majority_nodes),
            )  # fmt: skip
        for index in current.undecided.keys() - previous.undecided.keys():
            self.counters["divergences"] += 1
            log.error("state_diverged_without_majority", index=index, nodes=sorted(current.undecided[index]))

    # Repair

    async def _repair(self, divergence: StateDivergence) -> None:
        """Give up leadership, then copy the state from the first node of the majority that can provide it."""
        self._plan_next_attempt()
        if not await self._step_down():
            log.error("state_repair_failed", error="this node is the leader, and no other voter took over")
            return
        for peer in sorted(divergence.majority_nodes):
            try:
                await self._repair_from(peer)
            except (SwarmletError, TimeoutError) as error:
                self.counters["heals_failed"] += 1
                log.error("state_repair_failed", peer=peer, error=str(error) or type(error).__name__)
            else:
                return

    async def _repair_from(self, peer: NodeId) -> None:
        """Fetch a peer's store, bring it to this node's log index, and replace the local store with it."""
        machine = self._consensus.machine
        epoch = machine.epoch  # increases whenever the whole state is replaced
        store, index = await self._transfer.fetch(peer, machine.applied_index)
        await self._transfer.replay_log(store, index)
        is_snapshot_pending = machine.received is not None
        if machine.epoch != epoch or is_snapshot_pending:
            raise StateTransferFailed("a leader's snapshot replaced the state meanwhile")
        machine.replace_diverged_state(store)
        self.counters["heals"] += 1
        self._comparison = StateHashComparison()  # the last comparison was about the replaced state
        self._publish_hashes()
        log.warning("state_repaired", peer=peer, index=machine.applied_index, revision=store.revision)

    def _plan_next_attempt(self) -> None:
        """Set the earliest time of the next repair, with a backoff that is reset after a long quiet period."""
        now = time.monotonic()
        if now - self._next_attempt_at > BACKOFF_RESET_S:
            self._attempts = 0
        self._attempts += 1
        self._next_attempt_at = now + REPAIR_BACKOFF.delay_s(self._attempts)

    async def _step_down(self) -> bool:
        """Hand over leadership if this node leads, and return whether it is no longer the leader."""
        consensus = self._consensus
        with subscribe_to_signals(consensus.role_changed) as changed:
            if consensus.is_leader:
                consensus.transfer_leadership()
            deadline = time.monotonic() + STEP_DOWN_S
            while consensus.is_leader and (left_s := deadline - time.monotonic()) > 0:
                changed.clear()
                await wait_for_event(changed, left_s)
        return not consensus.is_leader

    def _node_name(self, node: NodeId) -> str:
        observed = self._membership.observed().nodes.get(node)
        return observed.name if observed else node
