"""Every duty and every loop of the real agent under faults, on three agents that run in this process.

Throughout, the clock of whichever agent leads is two days ahead of the others'. `time.time` is that wrong clock.
"""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextvars import ContextVar
from datetime import UTC, datetime
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace

from lab.ports import a_free_address
from swarmlet._util.backoff import Backoff
from swarmlet.agent import agent as agent_module
from swarmlet.agent.agent import Agent
from swarmlet.cluster.duty import DutyRunner, LeaderDuty, Step, StepResult, TermEnded
from swarmlet.cluster.gossip.core.events import GossipTick
from swarmlet.cluster.identity.bootstrap import FIRST_TOKEN, bootstrap_cluster
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.store import TransactionResult
from swarmlet.cluster.store.limits import OBJECT_SIZE_BYTES_MAX
from swarmlet.features.backup_records.records import records_of
from swarmlet.features.backups import upkeep
from swarmlet.features.volumes.copy_worker import CopyWorker
from swarmlet.main.agent_process import join_if_needed
from swarmlet.main.features import load_features
from swarmlet.model.backups import BackupPolicy, VolumeBackups
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.transaction import Delete, Put, Transaction
from swarmlet.model.volumes import Volume, VolumeOptions
from swarmlet.node.config import Config
from swarmlet.node.config.cluster_keys import extract_values
from swarmlet.node.config.loader import ConfigFile
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from tests.agent.duty_scenarios import SCENARIOS, storing
from tests.cluster.in_process_nodes import retry_until, until

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module")]
DAY_S = 86_400.0
CONFIG = """
name = "{name}"
address = "{address}"
data_dir = "{directory}/{name}"
api.listen = "{api}"
runtime.kind = "process"
"""
MAY_READ_LOCAL_CLOCK = ("swarmlet.cluster.transport", "swarmlet.cluster.gossip", "swarmlet.features.images.store")
"""Code that a duty calls, but that decides nothing for the cluster."""
OVERSIZED = Transaction((), (Put("ballast", b"x" * (OBJECT_SIZE_BYTES_MAX + 1)),))
RUNNING_DUTY = ContextVar("RUNNING_DUTY", default="")
read_local_clock, submit = time.time, Consensus.submit


class Fault(Enum):
    EXCEPTION = auto()
    OVERSIZED = auto()
    HELD = auto()


class Cluster:
    """Three voters, and the fault that one duty currently suffers."""

    def __init__(self) -> None:
        self.agents: list[Agent] = []
        self.running: list[asyncio.Task[None]] = []
        self.stop = asyncio.Event()
        self.duty = self.subject = ""
        self.fault: Fault | None = None
        self.held: tuple[Consensus, Transaction, dict[str, Any], asyncio.Future[Any]] | None = None
        self.local_clock_readers: set[tuple[str, str]] = set()

    async def form(self, directory: Path) -> None:
        first, joining = a_free_address(), ""
        for index in range(3):
            address = a_free_address() if index else first
            text = CONFIG.format(name=f"node{index}", address=address, api=a_free_address(), directory=directory)
            config = Config.parse(ConfigFile(directory / "node.toml", text + joining))
            if index == 0:
                bootstrap = partial(bootstrap_cluster, config.data_dir, config.cluster, config.name, [FIRST_TOKEN])
                (token,) = await asyncio.to_thread(bootstrap, settings=extract_values(config))
                joining = f'join = ["{first}"]\njoin_token = "{token}"\n'
            self.running.append(asyncio.create_task(self._run(config)))
        await until(lambda: sum(len(agent.cluster.consensus.raft.membership.voters) for agent in self.agents) == 9)
        for agent in self.agents:
            agent.cluster.clocks._wall = partial(self._read_clock_of, agent.cluster.consensus)
        # Until now, the cluster's clock has itself read the host's, which is its job.
        self.local_clock_readers = {entry for entry in self.local_clock_readers if entry[1] != VoterClocks.__module__}
        await self.change_leader()  # only an election shows the new leader that the other clocks have changed

    async def _run(self, config: Config) -> None:
        await join_if_needed(config, self.stop)
        async with Agent.open(config, None, load_features()) as agent:
            self.agents.append(agent)
            await agent.run(self.stop)

    @property
    def now(self) -> float:
        return read_local_clock() - 2 * DAY_S

    def _read_clock_of(self, consensus: Consensus) -> float:
        return read_local_clock() if consensus.is_leader else self.now

    async def find_leader(self) -> Agent:
        await until(lambda: any(agent.cluster.consensus.is_leader for agent in self.agents))
        return next(agent for agent in self.agents if agent.cluster.consensus.is_leader)

    async def change_leader(self) -> None:
        consensus = (await self.find_leader()).cluster.consensus
        await retry_until(consensus.transfer_leadership, lambda: not consensus.is_leader)

    async def commit(self, transaction: Transaction) -> None:
        assert (await (await self.find_leader()).cluster.consensus.submit(transaction)).succeeded

    def count(self, duty: str, counter: str) -> int:
        return sum(agent._counters()[duty][counter] for agent in self.agents)

    def reports(self, *parts: str) -> bool:
        problems = (problem for agent in self.agents for problem in agent.context.problems())
        return any(all(part in problem for part in parts) for problem in problems)

    # Replacements of the product's functions

    def build_runner(self, duty: LeaderDuty, consensus: Consensus, clocks: VoterClocks) -> DutyRunner:
        async def run_step(step: Step) -> StepResult:
            RUNNING_DUTY.set(duty.name)
            if (self.duty, self.fault) == (duty.name, Fault.EXCEPTION):
                raise ZeroDivisionError
            return await step()

        waits = {"delay_s": 0, "pause_s": 0.02, "interval_s": 0.2, "refusal_pause_s": 0, "retry": Backoff(0.05, 0.05)}
        hasty = replace(duty, begin=lambda term: partial(run_step, duty.begin(term)), **waits)
        return DutyRunner(hasty, consensus, clocks)

    async def submit(
        self, consensus: Consensus, transaction: Transaction, options: dict[str, Any]
    ) -> TransactionResult:
        if RUNNING_DUTY.get() == self.duty and any(self.subject in key for key in transaction.final_values()):
            if self.fault is Fault.OVERSIZED:
                transaction = transaction.merge(OVERSIZED)
            elif self.fault is Fault.HELD:
                self.fault, self.held = None, (consensus, transaction, options, asyncio.Future())
                await self.held[-1]
        return await submit(consensus, transaction, **options)

    def time(self) -> float:
        reader = sys._getframe(1).f_globals["__name__"]
        if RUNNING_DUTY.get() and reader.startswith("swarmlet.") and not reader.startswith(MAY_READ_LOCAL_CLOCK):
            self.local_clock_readers.add((RUNNING_DUTY.get(), reader))
        return read_local_clock()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    cluster = Cluster()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(agent_module, "DutyRunner", cluster.build_runner)
        patch.setattr(Consensus, "submit", lambda node, change, **options: cluster.submit(node, change, options))
        patch.setattr(time, "time", cluster.time)
        patch.setattr(upkeep, "RECHECK_S", 0.0)
        try:
            await cluster.form(tmp_path_factory.mktemp("duties"))
            yield cluster
        finally:
            cluster.stop.set()
            await asyncio.gather(*cluster.running)


async def test_every_duty_has_a_scenario_and_a_name_of_its_own(cluster: Cluster) -> None:
    agent = cluster.agents[0]

    names = [runner.duty.name for runner in agent.duty_runners]
    assert set(names) == SCENARIOS.keys(), "give each duty a scenario in duty_scenarios.py"
    assert len(names) == len(SCENARIOS)
    assert SCENARIOS.keys().isdisjoint(group for component in agent._components for group in component.counters())


@pytest.mark.parametrize("name", SCENARIOS)
async def test_duty_survives_a_wrong_clock_an_exception_an_oversized_write_and_a_lost_term(
    cluster: Cluster, name: str
) -> None:
    leader = await cluster.find_leader()
    (purpose,) = (runner.duty.purpose for runner in leader.duty_runners if runner.duty.name == name)
    work, state = await SCENARIOS[name](leader, cluster.now), leader.cluster.state
    cluster.duty, cluster.subject, cluster.fault, cluster.held = name, work.subject, Fault.EXCEPTION, None
    try:
        await cluster.commit(work.change)
        await until(lambda: cluster.reports(purpose, "ZeroDivisionError"))

        cluster.fault, failed_rounds = Fault.OVERSIZED, cluster.count(name, "failed_rounds")
        await until(lambda: cluster.reports(work.subject, "are allowed") and not cluster.reports(purpose))
        assert cluster.count(name, "failed_rounds") == failed_rounds
        assert not work.is_done(state)

        cluster.fault = Fault.HELD
        await until(lambda: cluster.held)
        assert cluster.held is not None
        former_leader, transaction, options, waiting = cluster.held
        await cluster.change_leader()
        await until(waiting.cancelled)
        with pytest.raises(TermEnded):
            await submit(former_leader, transaction, **options)

        await until(lambda: work.is_done(state))
        assert not cluster.reports(work.subject, "are allowed")
        assert not [reader for duty, reader in cluster.local_clock_readers if duty == name]
        assert abs((await cluster.find_leader()).cluster.clocks.now() - cluster.now) < 60
        assert not any(task.done() for task in cluster.running)
    finally:
        cluster.fault = None
        await cluster.commit(Transaction((), tuple(map(Delete, work.change.final_values()))))


async def test_no_backup_runs_because_the_leaders_clock_alone_is_ahead(cluster: Cluster) -> None:
    leader, now = await cluster.find_leader(), cluster.now
    state, hour = leader.cluster.state, datetime.fromtimestamp(now + DAY_S / 2, UTC).hour
    options = VolumeOptions(backup=BackupPolicy(schedule=f"0 {hour} * * *"))
    volume = Volume(name="shop_data", id="v", stack="shop", node="", created_at=0, is_provisioned=True, options=options)
    record = VolumeBackups(name=volume.name, stack="shop", created_at=0, scheduled_at=now, error="the last one failed")
    template = TaskTemplate(image="db:1", mounts=(Mount(kind=MountKind.VOLUME, source=volume.name, target="/data"),))
    service = ServiceSpec(name="db", template=template, replicas=0, volume_options={volume.name: options})
    stack = StackSpec(name="shop", services={"db": service})
    await cluster.commit(build_deploy(state, stack, now).merge(storing(volume, record)))

    rounds = cluster.count("backup_schedule", "rounds")
    await until(lambda: cluster.count("backup_schedule", "rounds") >= rounds + 4)
    assert records_of(state)[volume.name].value == record
    assert cluster.reports("ahead of most voters' clocks")

    await cluster.commit(storing(record.model_copy(update={"scheduled_at": now - DAY_S})))
    await until(lambda: now <= records_of(state)[volume.name].value.scheduled_at <= cluster.now + 60)


async def test_exception_about_one_copy_of_a_volume_restarts_only_its_worker(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts, work = Counter[str](), CopyWorker._work

    async def fail_twice(worker: CopyWorker) -> object:
        starts[worker._id] += 1
        if worker._id == "bad" and starts["bad"] <= 2:
            raise ZeroDivisionError
        return await work(worker)

    monkeypatch.setattr(CopyWorker, "_work", fail_twice)
    node = cluster.agents[0].cluster.node_id
    fields = {"stack": "other", "node": node, "created_at": cluster.now, "is_provisioned": True}
    await cluster.commit(storing(*(Volume(name=f"other_{id_}", id=id_, **fields) for id_ in ("bad", "good"))))

    await until(lambda: cluster.agents[1].cluster.membership.observed().copy_report(node, "bad"))

    assert (starts["bad"], starts["good"]) == (3, 1)
    assert cluster.reports("ZeroDivisionError", "volume bad")


async def test_exception_in_the_gossip_timer_restarts_it(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    membership, ticks = cluster.agents[0].cluster.membership, list[GossipTick]()
    step = membership._step

    def fail_once(event: Any) -> object:
        if isinstance(event, GossipTick):
            ticks.append(event)
            assert len(ticks) > 1
        return step(event)

    monkeypatch.setattr(membership, "_step", fail_once)
    await until(lambda: len(ticks) > 1)

    assert cluster.reports("AssertionError", "gossip")
    assert await membership._exchanges.spawn(asyncio.sleep(0, "still accepted"))


async def test_only_consensus_and_the_owner_of_the_tasks_can_end_the_agent(cluster: Cluster) -> None:
    loops = [loop for component in cluster.agents[0]._components for loop in component.critical_loops()]

    assert [loop.__qualname__ for loop in loops] == ["Consensus.run", "DuplicateNodeGuard.run", "NodeReconciler.run"]


async def test_component_that_cannot_list_its_problems_hides_no_others(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = cluster.agents[0]
    monkeypatch.setattr(agent._components[0], "problems", lambda: 1 / 0)
    monkeypatch.setattr(agent._components[1], "problems", lambda: ["the disk is slow"])

    assert "the disk is slow" in agent._problems()
    assert any("cannot list its problems (ZeroDivisionError)" in problem for problem in agent._problems())
