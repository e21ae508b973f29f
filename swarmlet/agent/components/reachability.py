"""This node's addresses, its routes to the peers, and the monitoring of those links."""

import asyncio
import time
from random import SystemRandom

import structlog
from typing_extensions import override

from swarmlet._util.backoff import Backoff
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.cluster.link_survey import ClusterProber
from swarmlet.cluster.reachability.core import find_public_address
from swarmlet.cluster.reachability.dial_back import DialBackRpc
from swarmlet.dataplane.host.own_addresses import list_own_addresses
from swarmlet.model.ids import NO_ADDRESS, Address, describe_peer_ports, is_private_address
from swarmlet.model.observed import CONNECTIVITY_KEY, OTHER_ADDRESSES_MAX, Liveness, NodeConnectivity
from swarmlet.model.voting import majority, timeout_scale_factor
from swarmlet.node.config import Config, current_advertised_address
from swarmlet.node.config.rules import is_wildcard

POLL_S = 1.0
"""How often the host's address is checked. A change must be noticed before other nodes declare this node dead."""
NO_LOG_AFTER_S = 5.0
"""How long a node may miss the leader, while a majority of voters is alive, before it reports a problem.

It is longer than an election.
"""
FIRST_TEST_S = (5.0, 30.0)
"""The range of the random delay before the first reachability test, which spreads out nodes that start together."""
RETEST_BACKOFF = Backoff(initial_s=10.0, max_s=600.0)
LEADERLESS_BACKOFF = Backoff(initial_s=2.0, max_s=30.0)
NAT_RETEST_S = 20.0
"""The test interval behind NAT. It is short, because only a test reveals that the public address has changed."""
WITNESSES_MAX = 5
"""The most nodes that are asked to connect back to this node in one test."""

log = structlog.get_logger()


class ReachabilityComponent(AgentComponent):
    """Follows this host's addresses, learns from the voters how it can be reached, and gossips both."""

    def __init__(self, config: Config, cluster: ClusterComponent) -> None:
        self._config = config
        self._cluster = cluster
        self._membership = cluster.membership
        self._routes = cluster.routes
        self._dial_back = DialBackRpc(cluster.network)
        self.prober = ClusterProber(cluster.network, cluster.membership)
        self.data_plane_needed = asyncio.Event()
        """Set once this node runs a data plane, whose processes accept relays."""
        self._address_at_start = cluster.local_member.address
        self._local = self._address_at_start
        """This host's current address, as configured or detected."""
        self._public = cluster.data.load_public_address()
        """The address at which the voters reach this node, such as that of a NAT.

        It is None if they reach the node at `_local`, and `NO_ADDRESS` if some voter cannot connect to it at all.
        """
        self._leader_heard_at = time.monotonic()
        self._must_retest = False
        self._published: NodeConnectivity | None = None
        self._publish()

    @override
    def loops(self) -> list[Loop]:
        return [self._routes.run, self._follow_host, self._test_periodically, self._monitor_links]

    @override
    def problems(self) -> list[str]:
        problems = self.prober.describe_broken_links()
        # A node that is still joining lacks the log too. That keeps tasks away from it, but is no problem yet.
        is_overdue = time.monotonic() - self._leader_heard_at >= NO_LOG_AFTER_S
        if self._published is not None and self._published.lacks_log and is_overdue:
            problems.append("this node does not receive the cluster's log, so it gets no new tasks")
        if self._membership.is_outbound_only and self._cluster.is_voter(self._cluster.node_id):
            problems.append(
                f"this node reaches the voters, but they cannot connect to it at {self._local}, so it is unfit to "
                f"vote: allow {describe_peer_ports(self._local.port)}, or `swarmlet machine demote` it"
            )
        return problems

    async def _monitor_links(self) -> None:
        await self.prober.monitor_links(lambda: self._cluster.state.nodes)

    # Addresses

    async def _follow_host(self) -> None:
        """Watch for a change of this host's IP address, and keep the gossiped connectivity record up to date."""
        with subscribe_to_signals(self._cluster.consensus.role_changed) as woken:
            while True:
                woken.clear()
                current = current_advertised_address(self._config, self._address_at_start, self._local)
                if current != self._local:
                    log.warning("address_changed", old=str(self._local), new=str(current))
                    self._local = current
                    self._must_retest = True
                    await asyncio.to_thread(self._cluster.data.save_address, current)
                self._publish()
                await wait_for_event(woken, POLL_S)

    def _list_addresses(self) -> list[Address]:
        """Return this node's addresses, starting with the one that it advertises."""
        interface_addresses = self._list_own_addresses()
        # `_public` is an address at which the voters reach this node, such as that of a NAT. It comes first if known.
        if not self._public or self._public == NO_ADDRESS:
            addresses = self._local, *interface_addresses
        elif is_private_address(self._local.host):
            addresses = self._public, self._local, *interface_addresses
        else:
            # `_local` is a public address, but the voters reach this node at another. It may no longer be this host's,
            # so it is left out, and cannot end up in DNS records.
            addresses = self._public, *interface_addresses
        distinct_addresses = list(dict.fromkeys(addresses))
        return distinct_addresses[: 1 + OTHER_ADDRESSES_MAX]  # the advertised address, and a limited number of others

    def _list_own_addresses(self) -> list[Address]:
        """Return the addresses of this host's interfaces on which the agent listens, except floating IPs."""
        bound = self._config.address
        hosts = list_own_addresses(with_ipv6=":" in bound.host) if is_wildcard(bound.host) else [bound.host]
        return [Address(host, bound.port) for host in hosts if host not in self._config.ingress.vip]

    def _publish(self) -> None:
        """Gossip this node's addresses and connectivity if they have changed."""
        primary, *others = self._list_addresses()
        cores = self._cluster.settings.current.proxy.cores
        record = NodeConnectivity(
            other_addresses=tuple(others),
            is_outbound_only=self._public == NO_ADDRESS,
            relay_processes=cores if self.data_plane_needed.is_set() else 0,  # the data plane runs one process per core
            lacks_log=self._lacks_log(),
        )
        if record != self._published:
            self._published = record
            self._membership.publish(CONNECTIVITY_KEY, record)
        if primary != self._membership.members()[self._cluster.node_id].address:
            self._membership.change_address(primary)

    def _lacks_log(self) -> bool:
        """Return whether this node is cut off from the Raft log although the cluster has a quorum.

        Without a quorum there is no leader for any node, so the silence is not this node's fault.
        """
        consensus = self._cluster.consensus
        now = time.monotonic()
        voters = consensus.raft.membership.voters
        observed = self._membership.observed()
        if consensus.has_recent_leader_contact:
            self._leader_heard_at = now
            return False

        alive_count = sum(observed.liveness(voter) is Liveness.ALIVE for voter in voters)
        has_quorum = alive_count >= majority(len(voters))
        is_overdue = now - self._leader_heard_at >= NO_LOG_AFTER_S
        has_never_received_log = not voters  # the list of voters comes from the log
        return has_never_received_log or (has_quorum and is_overdue)

    # Reachability from the voters

    async def _test_periodically(self) -> None:
        """Test whether the voters can connect to this node, repeatedly.

        A test is due when the host's address has changed, when the leader has been silent, or after a regular delay.
        """
        tested_at = time.monotonic()
        same_result_count = 1
        retest_s = SystemRandom().uniform(*FIRST_TEST_S)
        while True:
            await asyncio.sleep(POLL_S)
            now = time.monotonic()
            cluster_size_factor = timeout_scale_factor(len(self._membership.members()))
            leaderless_s = 0.0 if self._cluster.consensus.has_recent_leader_contact else now - self._leader_heard_at
            # A silent leader may mean that this node has become unreachable, so extra tests run during the silence.
            # The first waits out an ordinary election, and the pauses between them grow with the length of the silence.
            backoff_s = min(max(leaderless_s / 2, LEADERLESS_BACKOFF.initial_s), LEADERLESS_BACKOFF.max_s)
            leaderless_delay_s = backoff_s * cluster_size_factor
            since_last_test_s = now - tested_at
            is_leaderless_test_due = leaderless_s >= leaderless_delay_s and since_last_test_s >= leaderless_delay_s
            if self._must_retest or is_leaderless_test_due or since_last_test_s >= retest_s:
                self._must_retest = False
                has_changed = await self._test()
                same_result_count = 1 if has_changed else same_result_count + 1
                tested_at = time.monotonic()
                retest_s = self._compute_retest_delay_s(same_result_count, cluster_size_factor)

    def _compute_retest_delay_s(self, same_result_count: int, cluster_size_factor: float) -> float:
        """Return the delay until the next regular test: growing while unreachable, short behind NAT, otherwise long."""
        if self._public == NO_ADDRESS:
            return RETEST_BACKOFF.delay_s(same_result_count)
        advertised = self._list_addresses()[0]
        is_behind_nat = advertised not in self._list_own_addresses()
        return NAT_RETEST_S * cluster_size_factor if is_behind_nat else RETEST_BACKOFF.max_s

    async def _test(self) -> bool:
        """Have the voters connect to this node, and return whether that changed how it is reached."""
        witnesses = self._routes.list_voters()
        if not self._cluster.consensus.is_cluster_formed:  # without the log, the voters are unknown
            witnesses = witnesses or [node for node in self._membership.members() if node != self._cluster.node_id]
        reports = await self._dial_back.collect_reports(witnesses[:WITNESSES_MAX], self._list_addresses())
        public = find_public_address(self._local, self._public, reports)
        if public == self._public:
            return False
        self._public = public
        log.info("reachability_changed", address=str(self._list_addresses()[0]), outbound_only=public == NO_ADDRESS)
        self._publish()
        await asyncio.to_thread(self._cluster.data.save_public_address, public)
        return True
