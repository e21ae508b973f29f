"""In-process nodes without agents: network, gossip, Raft storage, consensus, voter management and divergence checks."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from lab.certificates import LabCa
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from swarmlet._util.channel import run_with_background
from swarmlet.cluster.duty import DutyRunner
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, RestoredState, bootstrap_state
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.cluster.raft.state_guard import StateDivergenceGuard
from swarmlet.cluster.raft.state_refresh import StateRefresh
from swarmlet.cluster.raft.state_transfer import StateTransfer
from swarmlet.cluster.raft.storage import NO_LINEAGE, RaftStorage, new_lineage
from swarmlet.cluster.raft.storage.log_database import SIZE_BYTES_MAX
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.store import encode_transaction
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.exclusive import NO_LEASES
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address
from swarmlet.model.transaction import Put, Transaction, put
from swarmlet.workloads.controllers.voters import DEFAULT_SETTINGS, VoterSettings
from swarmlet.workloads.leader.downtimes import NodeDowntimeTracker
from swarmlet.workloads.leader.failure_quorum import FailureQuorum, HostProbes
from swarmlet.workloads.leader.leadership import ServiceController
from swarmlet.workloads.leader.members import MemberController
from tests.cluster.consensus_hooks import PLAIN_HOOKS

Disk = tuple[Path, int]
"""A directory and the maximum size of a Raft log in it."""
CA = LabCa()
IDENTITIES = [CA.identity(NodeId(name * 16), name) for name in "abcdefg"]
"""All nodes that a test may start. They are registered when the cluster is founded."""
DEADLINE_S = 60.0
RAFT = RaftSettings(heartbeat_interval_s=0.05, election_timeout_min_s=0.3, election_timeout_max_s=0.6)


async def until(condition: Callable[[], object], deadline_s: float = DEADLINE_S) -> None:
    async with asyncio.timeout(deadline_s):
        while not condition():  # noqa: ASYNC110 - there is no event to wait on
            await asyncio.sleep(0.005)


async def retry_until(action: Callable[[], object], condition: Callable[[], object]) -> None:
    """Repeat an action that may come to nothing on a busy machine, such as a leadership transfer, until it works."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            action()
            with suppress(TimeoutError):
                await until(condition, 4 * RAFT.election_timeout_max_s)


def put_transaction(prefix: str, count: int, size_bytes: int = 10) -> Transaction:
    return Transaction((), tuple(Put(f"{prefix}{number:04d}", b"x" * size_bytes) for number in range(count)))


def _first_state(founder: NodeId) -> RestoredState:
    first = bootstrap_state(founder)
    registration = Transaction((), tuple(put(identity.key, identity) for identity in IDENTITIES))
    entry = Entry(2, 1, EntryKind.NORMAL, encode_transaction(registration))
    return RestoredState(first.hard_state, None, (*first.entries, entry))


class Node:
    """A node that runs between `start` and `stop`. Its directory survives a stop."""

    def __init__(
        self,
        name: str,
        directory: Path,
        addresses: dict[NodeId, Address],
        snapshot_every: int,
        voter_settings: VoterSettings = DEFAULT_SETTINGS,
        log_size_max: int = SIZE_BYTES_MAX,
        founds: bool = False,
    ) -> None:
        self.id, self.path = NodeId(name * 16), directory / f"{name}.db"
        address = addresses.setdefault(self.id, a_free_address())
        self.network = PeerNetwork(
            self.id, CA.credentials(self.id), address, addresses.get, a_connection_budget(), hooks=TRUSTING_HOOKS
        )
        now = asyncio.get_running_loop().time()
        signers = CA.signers(self.id)
        local = Member(self.id, name, address, generation=time.time_ns())
        settings = GossipSettings(probe_interval_s=0.1)
        gossip = Gossip(local, "test", settings, random.Random(name), now, signers)
        self.membership = Memberlist(gossip, address, signers, self.network)
        self.datagrams = self.membership.datagrams
        self.datagrams.on_unreachable = lambda _: None
        self.storage = RaftStorage.open(self.path, log_size_max)
        if founds and self.storage.lineage == NO_LINEAGE:
            self.storage.initialize(_first_state(self.id), new_lineage())
        self.consensus = Consensus(
            self.id, RAFT, self.storage, self.network, random.Random(name), PLAIN_HOOKS, snapshot_every
        )
        transfer = StateTransfer(self.consensus, self.network)
        self.guard = StateDivergenceGuard(self.consensus, self.membership, transfer)
        self.refresh = StateRefresh(self.consensus, transfer)
        self.failure_quorum = FailureQuorum(self.consensus, self.membership, self.network)
        self.hosts = HostProbes(self.membership, 1.0, lambda: self.consensus.is_voter)
        self.clock_ahead_s = 0.0
        self.clocks = VoterClocks(self.consensus, self.network, lambda: time.time() + self.clock_ahead_s)
        self.downtimes = NodeDowntimeTracker(self.id)
        members = MemberController(self.consensus, self.membership, self.failure_quorum, self.downtimes)
        members.settings = voter_settings
        services = ServiceController(
            self.consensus, self.membership, self.failure_quorum, self.hosts, self.downtimes, lambda _now: NO_LEASES
        )
        self.member_duty = DutyRunner(members.build_duty(), self.consensus, self.clocks)
        self.leadership = DutyRunner(services.build_duty(), self.consensus, self.clocks)
        self.controllers_stopped = asyncio.Event()
        """Set it to write objects that the leader would otherwise correct."""
        self._stack = AsyncExitStack()

    async def start(self, join: tuple[Address, ...], runs_when: Callable[["Node"], object] | None = None) -> None:
        """Accept peer connections immediately, and start the node's loops once `runs_when` is true."""
        stack = self._stack
        stack.push_async_callback(asyncio.to_thread, self.storage.close)
        await stack.enter_async_context(self.network)
        await stack.enter_async_context(self.datagrams)
        if runs_when is not None:
            await until(lambda: runs_when(self))
        self.membership.join(join)
        parts: tuple[Coroutine[Any, Any, object], ...] = (
            self.consensus.run(),
            self.membership.run(),
            self.failure_quorum.run(),
            self.hosts.run(),
            self.downtimes.run(self.membership),
            run_with_background(self.controllers_stopped.wait(), self.member_duty.run(), self.leadership.run()),
            self.guard.run(),
            self.refresh.run(),
        )
        running = asyncio.gather(*parts)
        stack.push_async_callback(_ended, running)

    async def stop(self) -> None:
        await self._stack.aclose()

    def corrupt(self, key: str, value: bytes) -> None:
        """Simulate a bug that stores a value other than the committed one, and updates the state hash to match."""
        store = self.consensus.store
        store._put_row(key, value, 1, 1)
        if key not in store._sorted_keys:
            store._sorted_keys.append(key)
            store._sorted_keys.sort()


async def _ended(running: "asyncio.Future[Any]") -> None:
    failed = running.exception() if running.done() else None
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    if failed is not None:
        raise failed


class Nodes:
    """A cluster of nodes named a, b, c and so on. The first bootstraps it; the others become voters as needed."""

    def __init__(
        self, directory: Path, snapshot_every: int, voter_settings: VoterSettings, disks: dict[str, Disk]
    ) -> None:
        self._directory, self._snapshot_every, self._voter_settings = directory, snapshot_every, voter_settings
        self._disks = disks
        self._addresses: dict[NodeId, Address] = {}
        self.by_name: dict[str, Node] = {}

    async def start(self, name: str, runs_when: Callable[[Node], object] | None = None) -> Node:
        join = tuple(self._addresses.values())
        directory, log_size_max = self._disks.get(name, (self._directory, SIZE_BYTES_MAX))
        node = Node(
            name, directory, self._addresses, self._snapshot_every, self._voter_settings, log_size_max, not join
        )
        self.by_name[name] = node
        await node.start(join, runs_when)
        return node

    async def stop(self, name: str) -> None:
        await self.by_name.pop(name).stop()

    def name_of(self, node: Node) -> str:
        return next(name for name, known in self.by_name.items() if known is node)

    def __iter__(self) -> Any:
        return iter(self.by_name.values())

    @property
    def leader(self) -> Node | None:
        leading = [node for node in self if node.consensus.is_leader]
        return leading[0] if len(leading) == 1 else None

    def follower(self) -> Node:
        return next(node for node in self if not node.consensus.is_leader)

    async def led(self) -> Node:
        await until(lambda: self.leader)
        leader = self.leader
        assert leader is not None
        return leader

    async def all_applied(self) -> None:
        """Wait until all nodes have the same applied index. There is no fixed target: the leader also writes."""
        await until(lambda: len({node.consensus.applied_index for node in self}) == 1)

    def settled(self, voters: int, members: int) -> bool:
        """Return whether all nodes see the same membership, of the expected size and not in joint consensus."""
        known = {node.consensus.raft.membership for node in self}
        (first, *others) = known
        return not others and not first.is_joint and len(first.voters) >= voters and len(first.members) == members

    def hashes(self) -> set[str]:
        return {node.consensus.store.state_hash() for node in self}


@asynccontextmanager
async def running_nodes(
    directory: Path,
    count: int = 3,
    snapshot_every: int = 10_000,
    voter_settings: VoterSettings = DEFAULT_SETTINGS,
    disks: dict[str, Disk] | None = None,
) -> AsyncIterator[Nodes]:
    """Start a cluster. `disks` overrides the directory and log size limit of individual nodes."""
    nodes = Nodes(directory, snapshot_every, voter_settings, disks or {})
    try:
        for name in "abcde"[:count]:
            await nodes.start(name)
        voters = 1 if count < 3 else 3
        await until(lambda: nodes.leader and len(nodes.leader.consensus.raft.membership.voters) >= voters)
        await until(lambda: nodes.settled(voters, count))
        yield nodes
    finally:
        for name in list(nodes.by_name):
            await nodes.stop(name)
