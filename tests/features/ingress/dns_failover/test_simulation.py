"""The cores keep a simulated zone through failures of nodes, leaders and the provider, one second at a time."""

from collections.abc import Mapping, Sequence
from random import Random

import pytest

from swarmlet.features.ingress.dns_failover.core.follower import RELIST_S, RETRY, Demand, DomainFollower
from swarmlet.features.ingress.dns_failover.core.health import LEAVE_AFTER_S, RETURN_AFTER, AddressHealth
from swarmlet.features.ingress.dns_zone import Change, Record, Zone
from swarmlet.model.dns_names import DnsName
from tests.tiers import scaled

DOMAIN = "example.org"
SHOP, BLOG, THEIRS = (f"{label}.{DOMAIN}" for label in ("shop", "blog", "theirs"))
A, B, C = (f"192.0.2.{number}" for number in (1, 2, 3))
FOREIGN = {A, "198.51.100.1"}


class World:
    """Three nodes, a name that the user has made for one of them, a new name, and a name of somebody else."""

    def __init__(self, seed: int = 0) -> None:
        self.random = Random(seed)
        self.now = 0
        self.nodes = dict.fromkeys((A, B, C), True)
        self.records: dict[str, set[str]] = {SHOP: {A}, BLOG: set(), THEIRS: set(FOREIGN)}
        self.stored: Mapping[str, DnsName] = {}
        self.error_rate = 0.0
        self.ignores_changes = False
        self.is_gossip_complete = True
        self.call_count = 0
        self.changes: list[Change] = []
        self.healthy_at: dict[str, float] = {}
        self.change_leader()
        self.run(40)

    def change_leader(self) -> None:
        self.health = AddressHealth(self.now)
        self.follower = DomainFollower(DOMAIN)

    def run(self, duration_s: float) -> None:
        for _ in range(int(duration_s)):
            self.now += 1
            self.healthy_at.update({address: self.now for address, is_up in self.nodes.items() if is_up})
            gossip = self.nodes if self.is_gossip_complete else {A: self.nodes[A]}
            addresses = self.health.observe(gossip, frozenset(), self.is_gossip_complete, self.now)
            demand = Demand([f"*.{DOMAIN}"], self.records.keys(), (), self.stored)
            decision = self.follower.decide(demand, addresses, self.now, self.now)
            if decision.changes or decision.should_list:
                self._call(decision.changes)
            if self.random.random() >= self.error_rate:  # a write to the store can fail too
                self.stored = decision.names

    def _call(self, changes: Sequence[Change]) -> None:
        self.call_count += 1
        if changes:
            self.follower.record_sending(changes, self.now)
        for change in changes:
            if not self.ignores_changes and self.random.random() >= self.error_rate:
                self._apply(change)
        if self.random.random() < self.error_rate:
            self.follower.record_failure("status 500", self.now)
        elif not changes:
            records = []
            for name, addresses in self.records.items():
                records += [Record(name, "A", address) for address in addresses]
            self.follower.record_listing(Zone(DOMAIN, records), self.now)

    def _apply(self, change: Change) -> None:
        self.changes.append(change)
        addresses = self.records[change.name]
        assert change.name != THEIRS and change.address in self.stored[change.name].addresses
        if change.is_removal:
            addresses.remove(change.address)
            assert any(map(self.nodes.get, addresses)), "no healthy address remains"
            assert self.now - self.healthy_at[change.address] >= LEAVE_AFTER_S
        else:
            addresses.add(change.address)
            assert self.nodes[change.address]


@pytest.mark.scaled
def test_records_stay_safe_under_random_faults_and_then_converge() -> None:
    for seed in range(scaled(25)):
        world = World(seed)
        random = world.random
        for number in range(10, 70):
            address = random.choice(sorted(world.nodes))
            match random.randrange(6):
                case 0:
                    world.change_leader()
                case 1:
                    world.error_rate = random.choice((0, 0.3, 1))
                case 2:  # a server is replaced
                    del world.nodes[address]
                    world.nodes[f"192.0.2.{number}"] = True
                case _:
                    world.nodes[address] = not world.nodes[address]
            world.run(random.choice((1, 3, 12, 40)))

        world.error_rate = 0
        world.nodes[min(world.nodes)] = True
        world.run(RETURN_AFTER.max_s + 100)
        healthy = {address for address, is_up in world.nodes.items() if is_up}
        assert world.records == {SHOP: healthy, BLOG: healthy, THEIRS: FOREIGN}, f"seed {seed}"


def test_dead_node_leaves_soon_and_returns_once_it_is_stable() -> None:
    world = World()

    world.nodes[B] = False
    world.run(LEAVE_AFTER_S + 3)
    assert world.records[SHOP] == {A, C}

    world.nodes[B] = True
    world.run(RETURN_AFTER.initial_s - 1)
    assert world.records[SHOP] == {A, C}
    world.run(5)
    assert world.records[SHOP] == {A, B, C}


def test_node_that_fails_every_two_minutes_soon_stays_out() -> None:
    world = World()
    world.changes.clear()

    for _ in range(60):
        world.nodes[B] = not world.nodes[B]
        world.run(100 if world.nodes[B] else 20)

    assert [change.is_removal for change in world.changes if change.name == SHOP] == [True, False, True, False, True]


def test_new_leader_removes_no_node_that_it_has_not_heard_of() -> None:
    world = World()

    world.change_leader()
    world.is_gossip_complete = False
    world.run(100)

    assert world.records[SHOP] == {A, B, C}


def test_quiet_cluster_rarely_calls_the_provider() -> None:
    world = World()
    del world.records[THEIRS]
    world.call_count = 0

    world.run(3600)

    assert 0 < world.call_count <= 3600 / RELIST_S + 1


@pytest.mark.parametrize(("fault", "expected"), [("error_rate", "status 500"), ("ignores_changes", "has not made")])
def test_failing_provider_is_reported_steadily_and_called_slowly(fault: str, expected: str) -> None:
    world = World()
    setattr(world, fault, 0.999 if fault == "error_rate" else True)
    world.nodes[B] = False
    world.run(20)
    world.call_count = 0

    for _ in range(600):
        world.run(1)
        addresses = world.health.observe(world.nodes, frozenset(), True, world.now)
        decision = world.follower.decide(Demand([], [SHOP], (), world.stored), addresses, world.now, world.now)
        assert expected in decision.names[SHOP].problem
    assert world.call_count <= 25

    setattr(world, fault, 0)
    world.run(2 * RETRY.max_s + 5)  # for the change, and for the listing that confirms it
    assert (world.records[SHOP], world.stored[SHOP].problem) == ({A, C}, "")
