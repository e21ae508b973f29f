"""On real nodes, errors in the leader's reconciliation neither block healthy services nor crash an agent."""

import threading
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmlet._util.backoff import Backoff
from swarmlet.cluster.store.limits import OBJECT_SIZE_BYTES_MAX
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.transaction import Put, RevisionPrecondition, Transaction
from swarmlet.workloads.controllers import ReconcileResult, isolation
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.leader import handover, leadership
from tests.cluster.in_process_nodes import running_nodes, until
from tests.workloads.controllers.controllers_builders import FakeCluster, run_pass

BAD, GOOD = ServiceId("web.bad"), ServiceId("web.good")
"""In the order in which the leader proposes their transactions."""


def a_stack(*names: str) -> StackSpec:
    template = TaskTemplate(image="web:1")
    return StackSpec(name="web", services={name: ServiceSpec(name=name, template=template) for name in names})


@pytest.mark.parametrize(
    "spoilt",
    [
        Transaction((RevisionPrecondition("nobody/wrote/this", 1),), (Put("x", b""),)),
        Transaction((), (Put("x", b"x" * (OBJECT_SIZE_BYTES_MAX + 1)),)),
    ],
    ids=["stale", "beyond the limits"],
)
async def test_service_with_failing_transactions_blocks_no_other_service(
    spoilt: Transaction, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def decide(passes: IncrementalReconciler, inputs: ReconcileInput) -> ReconcileResult:
        outcome = run_pass(passes, inputs)
        return replace(outcome, service_transactions={**outcome.service_transactions, BAD: [spoilt]})

    monkeypatch.setattr(leadership, "run_reconcile_pass", decide)
    async with running_nodes(tmp_path, count=1) as nodes:
        consensus = (await nodes.led()).consensus
        await consensus.submit(stacks.build_deploy(consensus.replica.state, a_stack("bad", "good"), now=1.0))

        await until(lambda: GOOD in consensus.replica.state.rollouts)

        assert BAD not in consensus.replica.state.rollouts


async def test_service_with_rejected_transactions_is_retried_with_backoff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried_at: list[float] = []
    too_large = Transaction((), (Put("x", b"x" * (OBJECT_SIZE_BYTES_MAX + 1)),))

    async def decide(passes: IncrementalReconciler, inputs: ReconcileInput) -> ReconcileResult:
        outcome = run_pass(passes, inputs)
        if BAD not in inputs.state.services or BAD in inputs.quarantined:
            return outcome
        tried_at.append(time.monotonic())
        return replace(outcome, service_transactions={BAD: [too_large]})

    monkeypatch.setattr(leadership, "run_reconcile_pass", decide)
    monkeypatch.setattr(isolation, "RETRY", Backoff(0.05, 60.0))
    async with running_nodes(tmp_path, count=1) as nodes:
        consensus = (await nodes.led()).consensus
        await consensus.submit(stacks.build_deploy(consensus.replica.state, a_stack("bad"), now=1.0))

        await until(lambda: len(tried_at) == 6)

        waits_s = [later - earlier for earlier, later in pairwise(tried_at)]
        assert all(wait_s >= 0.05 * 2**times for times, wait_s in enumerate(waits_s))


async def test_failing_leadership_rotates_through_all_voters_and_then_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def decide(*_args: Any) -> ReconcileResult:
        raise KeyError("nobody foresaw this")

    monkeypatch.setattr(handover, "RETRY", Backoff(0.02, 0.02))
    async with running_nodes(tmp_path) as nodes:
        led: list[NodeId] = []
        with monkeypatch.context() as patch:
            patch.setattr(leadership, "run_reconcile_pass", decide)

            def every_one_has_led() -> bool:
                if (leader := nodes.leader) and leader.id not in led[-1:]:
                    led.append(leader.id)
                return len(led) == len(set(led)) + 1 == 4

            await until(every_one_has_led)
            leader = await nodes.led()
            failed = leader.leadership.counters.failed_rounds
            await until(lambda: leader.leadership.counters.failed_rounds > failed + 20)
            assert nodes.leader is leader
            assert "fails to reconcile services (internal error: KeyError)" in leader.leadership.problems()[0]

        consensus = leader.consensus
        await consensus.submit(stacks.build_deploy(consensus.replica.state, a_stack("good"), now=1.0))
        await until(lambda: GOOD in consensus.replica.state.rollouts)
        # the reconcile round continues briefly after that commit
        await until(lambda: leader.leadership.problems() == [])


async def test_leader_clock_jump_does_not_fail_a_rollout(tmp_path: Path) -> None:
    paused = RolloutPolicy(update=UpdatePolicy(failure_action=FailureAction.PAUSE))
    service = ServiceSpec(name="good", template=TaskTemplate(image="web:1"), rollout=paused)
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.led()
        consensus = leader.consensus
        stack = StackSpec(name="web", services={"good": service})
        await consensus.submit(stacks.build_deploy(consensus.replica.state, stack, now=time.time()))
        await until(lambda: consensus.replica.state.tasks_of(GOOD))
        (task,) = (stored.value for stored in consensus.replica.state.tasks_of(GOOD))
        place = next(node for node in nodes if node.id == task.node)
        starting = TaskStatus(task=task.id, service=GOOD, revision=task.revision, phase=Phase.STARTING)
        place.membership.publish_task(task.id, starting)
        await until(lambda: leader.membership.observed().status(task.node, task.id))

        leader.clock_ahead_s = 2 * 365 * 86_400.0
        rounds = leader.leadership.counters.rounds
        await consensus.submit(Transaction((), (Put("wakes/the/leader", b""),)))
        await until(lambda: leader.leadership.counters.rounds >= rounds + 3)

        assert consensus.replica.state.rollouts[GOOD].value.state is RolloutState.RUNNING
        await leader.clocks.compare()
        assert abs(leader.clocks.now() - time.time()) < 60
        assert "ahead of most voters' clocks" in str(leader.clocks.problem())


async def test_large_full_pass_runs_in_a_thread_and_an_incremental_one_does_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    threads: list[threading.Thread] = []

    class Watched(IncrementalReconciler):
        def run_full_pass(self, reconcile_input: ReconcileInput) -> ReconcileResult:
            threads.append(threading.current_thread())
            return super().run_full_pass(reconcile_input)

    monkeypatch.setattr(leadership, "TASKS_ON_LOOP_MAX", 1)
    cluster, passes = FakeCluster.of("n1"), Watched()
    cluster.deploy(a_stack("one", "two"))
    cluster.settle()
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now)

    assert await leadership.run_reconcile_pass(passes, inputs) == await leadership.run_reconcile_pass(passes, inputs)

    (thread,) = threads
    assert thread is not threading.current_thread()


async def test_the_small_transactions_of_several_services_are_proposed_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    under_way, most = 0, 0
    async with running_nodes(tmp_path, count=1) as nodes:
        consensus = (await nodes.led()).consensus
        submit = consensus.submit

        async def counted(transaction: Transaction, **options: Any) -> object:
            nonlocal under_way, most
            under_way += 1
            most = max(most, under_way)
            try:
                return await submit(transaction, **options)
            finally:
                under_way -= 1

        monkeypatch.setattr(consensus, "submit", counted)
        await submit(stacks.build_deploy(consensus.replica.state, a_stack(*"abcde"), now=1.0))

        await until(lambda: len(consensus.replica.state.rollouts) == 5)

    assert most == 5


def test_a_batch_of_services_is_bounded_by_its_operations_and_keeps_their_order() -> None:
    counts = {"a": 40, "b": 40, "c": 40, "d": 500, "e": 1}
    turns = {ServiceId(name): [Transaction((), (Put("x", b""),) * count)] for name, count in counts.items()}

    assert list(ReconcileResult([], turns).batches()) == [["a", "b"], ["c"], ["d"], ["e"]]
