"""Convert the cluster's state through Raft, while the agents run nothing but their core.

The log's own format has not changed, so the nodes elect a leader on the old log, which thus has every acknowledged
write. That leader converts the state with its keys, and the others receive the result as ordinary entries (`plan`).

It is a two-phase commit. A node votes by gossiping this version's feature level. Unless all do in time, and the state
can be converted, a cluster that `cluster upgrade` has restarted goes back. One that was restarted by hand has no way
back, so it waits for each node that runs, and goes on without those that are down.
"""

import asyncio
import time
from enum import Enum, auto
from typing import Protocol

import structlog
from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.cluster.pki.text_keys import decrypt_state_keys
from swarmlet.cluster.pki.vault import NoDataKey
from swarmlet.cluster.store import Store
from swarmlet.cluster.store.limits import TransactionRefused
from swarmlet.errors import SwarmletError
from swarmlet.migrations import plan
from swarmlet.migrations.v1 import COMMIT, state
from swarmlet.migrations.v1.loopback_servers import list_urls
from swarmlet.model.observed import Liveness
from swarmlet.model.quantities import format_name_list
from swarmlet.model.releases.upgrades import UPGRADE_KEY
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction

NODE_WAIT_S = 45.0
"""How long the nodes wait for one that has not restarted."""
POLL_S = 0.1

log = structlog.get_logger()


class Outcome(Enum):
    """How a migration has ended for the whole cluster."""

    CONVERTED = auto()
    ABANDONED = auto()


class WayBack(Protocol):
    """The upgrade that has restarted the agents, and that can return them to the old version."""

    def is_taken(self, state: ClusterState) -> bool:
        """Return whether the cluster has recorded that it goes back."""

    def build_record(self, state: ClusterState, failure: str, now: float) -> Transaction:
        """Return the transaction that records that, in a form that the old version can read."""


class _Impossible(SwarmletError):
    """The migration cannot go on."""


class _Overtaken(SwarmletError):
    """Another node has decided meanwhile."""


class MigrationComponent(AgentComponent):
    """Takes part in the migration until it has an outcome, and then sets `ended`."""

    def __init__(self, cluster: ClusterComponent, way_back: WayBack | None, ended: asyncio.Event) -> None:
        self.outcome: Outcome | None = None
        self.activity = "it waits for a majority of the voters"
        self.converted_index = 0
        """A log index at which the state is converted."""
        self.server_urls: list[str] = []
        """The servers that the converted state names."""
        self._cluster = cluster
        self._consensus = cluster.consensus
        self._way_back = way_back
        self._ended = ended
        self._started_at = time.monotonic()

    @override
    def critical_loops(self) -> list[Loop]:
        return [self._run]

    @override
    def loops(self) -> list[Loop]:
        return [self._follow_trust]

    async def _follow_trust(self) -> None:
        """Apply renewed certificates and changes of the trusted nodes, without which this node may find no leader."""
        cluster = self._cluster
        with subscribe_to_signals(cluster.trust.changed) as changed:
            while True:
                changed.clear()
                cluster.credentials.renew(cluster.trust.bundle)
                cluster.applied_trust.refresh()
                await changed.wait()

    async def _run(self) -> None:
        while self.outcome is None:
            try:
                self.outcome = await self._take_step()
            except SwarmletError as error:
                self._report(str(error))
            await asyncio.sleep(POLL_S)
        self._ended.set()

    async def _take_step(self) -> Outcome | None:
        consensus = self._consensus
        await consensus.read_barrier()
        if plan.is_decided(consensus.store):
            if consensus.is_leader:
                await self._commit_all(list(plan.build_completion(consensus.store)))
            return None
        if not state.is_version_1(consensus.store):
            await self._take_snapshot()
            self.server_urls = list(list_urls(self._cluster.state, self._cluster.vault))
            return Outcome.CONVERTED
        if self._way_back is not None and self._way_back.is_taken(self._cluster.state):
            return Outcome.ABANDONED

        try:
            if self._are_nodes_ready() and consensus.is_leader:
                await self._stage_and_decide()
        except _Impossible as error:
            if self._way_back is None:
                raise
            await self._go_back(self._way_back, str(error))
        return None

    def _are_nodes_ready(self) -> bool:
        """Return whether no node can still run the old version. Raises `_Impossible` after waiting too long."""
        observed = self._cluster.membership.observed().nodes
        is_overdue = time.monotonic() - self._started_at > NODE_WAIT_S
        names = []
        for id_, stored in self._cluster.state.nodes.items():
            node = observed.get(id_)
            is_down = node is None or node.liveness not in (Liveness.ALIVE, Liveness.SUSPECT)
            is_ready = node is not None and not is_down and node.level >= SUPPORTED_LEVEL
            if not is_ready and not (is_down and is_overdue and self._way_back is None):
                names.append(stored.value.name)
        if names and is_overdue:
            raise _Impossible(f"the new version has not started on {format_name_list(sorted(names))}")
        if names:
            self._report(f"it waits for the new version on {format_name_list(sorted(names))}")
        return not names

    async def _stage_and_decide(self) -> None:
        consensus = self._consensus
        term = consensus.raft.term
        unchanged_upgrade = RevisionPrecondition(UPGRADE_KEY, self._cluster.state.revision_of(UPGRADE_KEY))
        await self._commit_all(list(plan.build_discard(consensus.store)))
        writes = await self._convert()
        try:
            await self._commit_all([*plan.build_staging(writes), plan.build_decision(unchanged_upgrade)], term)
        except TransactionRefused as error:
            raise _Impossible(str(error)) from error

    async def _convert(self) -> dict[str, bytes | None]:
        """Return the writes that convert the state. Raises `_Impossible`."""
        cluster = self._cluster
        if not cluster.vault.is_ready(cluster.state):
            raise _Impossible(str(NoDataKey()))
        store = Store.restore(b"".join(self._consensus.store.view().snapshot_chunks()))  # a copy, for the thread
        if obstacles := state.list_obstacles(store):
            raise _Impossible(" ".join(obstacles))
        state_keys = decrypt_state_keys(cluster.vault, cluster.state)
        try:
            return await asyncio.to_thread(state.convert_state, store, cluster.vault, state_keys)
        except Exception as error:
            # Even after a bug, the old version must get its cluster back. Its text could quote a tenant's data.
            log.exception("state_not_converted")
            cause = str(error) if isinstance(error, SwarmletError) else f"{type(error).__name__}; see the leader's log"
            raise _Impossible(f"the state cannot be converted: {cause}") from error

    async def _go_back(self, way_back: WayBack, failure: str) -> None:
        """Record that the cluster goes back. Any voter may, since the leader may be the node that has not restarted."""
        store = self._consensus.store
        record = way_back.build_record(self._cluster.state, failure, self._cluster.clocks.now())
        await self._commit_all([plan.unless_decided(record), *plan.build_discard(store)])

    async def _commit_all(self, transactions: list[Transaction], term: int | None = None) -> None:
        """Commit transactions in order. With `term`, only while this node leads it, so that no plans are mixed."""

        def require_term() -> None:
            if term is not None and not self._consensus.leads_term(term):
                raise _Overtaken("the leader has changed")

        for transaction in transactions:
            result = await self._consensus.submit_verbatim(transaction, fence=require_term)
            if not result.succeeded:
                raise _Overtaken("another node has decided")

    async def _take_snapshot(self) -> None:
        """Make this node's log begin with the converted state, so that a later agent never replays the old one."""
        machine = self._consensus.machine
        self.converted_index = machine.applied_index
        machine.is_snapshot_due = True
        machine.applied.notify()
        while machine.snapshot_index < self.converted_index:  # noqa: ASYNC110 - no signal follows a snapshot
            await asyncio.sleep(POLL_S)

    def _report(self, activity: str) -> None:
        if activity != self.activity:
            self.activity = activity
            log.warning("migration_waits", version=COMMIT, reason=activity)
