"""Operations that collide under faults, and planted bugs that the simulation must catch."""

from collections.abc import Sequence
from contextlib import nullcontext

import pytest

from swarmlet.features.backups.restic import Restic
from swarmlet.features.clones import requests as clone_requests
from swarmlet.features.deployments import rehearsal
from swarmlet.features.deployments.plan import gate, risks
from swarmlet.features.deployments.stages import restore, start
from swarmlet.features.deployments.undo import quiescence, restores, traffic
from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.features.volumes.core.progress import advance_jointly
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.objects import Service
from swarmlet.model.transaction import Transaction
from swarmlet.model.volumes import OperationKind, VolumeOperation
from swarmlet.workloads.controllers.convergence import Cause, Failed, Judge, Ready, Verdict, Waiting
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.deployments.simulation.hosts import SLOW_START_S
from tests.features.deployments.simulation.operations import Operation
from tests.features.deployments.simulation.schedules import (
    INTERRUPTIONS,
    PAIRS,
    RESTORE_STEPS,
    Collision,
    RepeatedRestore,
    Storm,
)
from tests.features.volumes.core.simulation import Violation
from tests.tiers import scaled

SEARCHED_SEEDS = range(100)


def search(first: Operation, second: Operation, fault: str = "") -> None:
    """Let two operations collide with one seed after another, until an invariant is violated."""
    for seed in SEARCHED_SEEDS:
        Collision(seed, (first, second), fault).run()


@pytest.mark.scaled
def test_the_invariants_hold_for_two_operations_at_once() -> None:
    for seed in range(scaled(110)):
        Collision(seed).run()


@pytest.mark.full
@pytest.mark.parametrize("fault", ["", "elect", "power"])
def test_the_invariants_hold_for_every_pair_of_operations(fault: str) -> None:
    for index, pair in enumerate(PAIRS):
        Collision(len(PAIRS) + index, pair, fault).run()


@pytest.mark.scaled
def test_the_invariants_hold_under_random_requests_and_faults() -> None:
    for seed in range(scaled(40)):
        Storm(seed).run()


@pytest.mark.scaled
@pytest.mark.parametrize("step", range(len(RESTORE_STEPS)))
def test_an_interrupted_and_repeated_restore_gives_the_result_of_one_run(step: int) -> None:
    for seed in range(scaled(len(INTERRUPTIONS))):
        RepeatedRestore(seed, step, INTERRUPTIONS[(step + seed) % len(INTERRUPTIONS)]).run()


def test_a_restore_that_does_not_recognize_its_repeat_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restores, "find_repeat", lambda *_: None)

    with pytest.raises(Violation, match=r"the data was restored \d+ times"):
        for seed in SEARCHED_SEEDS:
            RepeatedRestore(seed).run()


def test_a_restore_that_does_not_wait_for_all_its_volumes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def advance_one_restore(inputs: ReconcileInput, operations: Sequence[VolumeOperation]) -> Transaction | None:
        return advance_jointly(inputs, operations[:1] if operations[0].kind is OperationKind.RESTORE else operations)

    monkeypatch.setattr(restore, "advance_jointly", advance_one_restore)

    with pytest.raises(Violation, match="only a part of the stack"):
        RepeatedRestore(0, step=len(RESTORE_STEPS) - 1).run()


def test_an_automatic_restore_that_ignores_clients_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traffic, "_judge_reports", lambda *_: [])
    monkeypatch.setattr(quiescence, "_is_at_work", lambda *_: False)

    with pytest.raises(Violation, match="by the cluster has lost acknowledged writes"):
        search(Operation.FAILING_DEPLOY, Operation.CLONE)


def test_a_gate_that_ignores_risks_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "choose_wait", lambda _deployment, **_options: None)

    with pytest.raises(Violation, match="with an unapproved risk"):
        search(Operation.DEPLOY, Operation.MOVE)


def test_a_leader_that_ignores_failed_rollouts_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Judge, "decide", lambda *_: Ready())

    with pytest.raises(Violation, match="healthy while its services are not"):
        search(Operation.FAILING_DEPLOY, Operation.MOVE)


def test_a_second_rule_that_gives_up_on_a_slow_start_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = Judge.decide

    def judge_impatiently(judge: Judge, service: Service) -> Verdict:
        inputs = judge.inputs
        verdict = decide(judge, service)
        ages_s = [inputs.now - stored.value.created_at for stored in inputs.state.tasks_of(service.id)]
        is_late = isinstance(verdict, Waiting) and min(ages_s, default=0) > SLOW_START_S - 2
        return Failed("it is too slow", Cause.DEADLINE) if is_late else verdict

    monkeypatch.setattr(Judge, "decide", judge_impatiently)

    with pytest.raises(Violation, match="a working release has failed"):
        search(Operation.DEPLOY, Operation.DEPLOY)


@pytest.mark.parametrize(
    ("first", "second", "fault"),
    [(Operation.BACKUP, Operation.MOVE, ""), (Operation.PRUNE, Operation.BACKUP, "elect")],
    ids=["a move during a backup", "a new leader during a prune"],
)
def test_a_cancellation_that_leaves_restic_s_lock_is_caught(
    monkeypatch: pytest.MonkeyPatch, first: Operation, second: Operation, fault: str
) -> None:
    monkeypatch.setattr(Restic, "unlock_on_error", lambda *_: nullcontext())

    with pytest.raises(Violation, match="a lock is left behind"):
        search(first, second, fault)


@pytest.mark.parametrize(
    ("stops_at_once", "violation"),
    [pytest.param(True, "that its plan could foresee", marks=pytest.mark.full), (False, "something that cannot come")],
)
def test_a_reboot_that_is_planned_from_the_tasks_of_an_instant_is_caught(
    monkeypatch: pytest.MonkeyPatch, stops_at_once: bool, violation: str
) -> None:
    monkeypatch.setattr(ServerImpact, "_find_expected_services", lambda *_: [])
    if not stops_at_once:
        monkeypatch.setattr(ServerImpact, "is_tied", lambda *_: False)

    with pytest.raises(Violation, match=violation):
        search(Operation.DEPLOY, Operation.REBOOT)


def test_a_promise_that_ignores_a_lost_rehearsal_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def promise_too_much(stack: str, cause: str, _remedy: str) -> Risk:
        return Risk(kind=RiskKind.CANNOT_BE_UNDONE, subject=stack, text="it goes ahead by itself", measurement=cause)

    monkeypatch.setattr(risks, "_build_snapshot_risk", promise_too_much)
    monkeypatch.setattr(rehearsal, "await_rehearsal_data", lambda _inputs, deployment: deployment)

    with pytest.raises(Violation, match="a promise is broken: the data is back, but not-rehearsed"):
        search(Operation.UPDATE, Operation.MOVE, "power")


def test_advice_with_the_name_of_a_rehearsal_s_clone_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clone_requests, "find_reserved_purpose", lambda _name: None)

    with pytest.raises(Violation, match="offers an internal name"):
        search(Operation.MOVE, Operation.UPDATE, "power")


@pytest.mark.full
def test_a_hold_that_is_never_released_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start, "build_hold_release", lambda *_: Transaction((), ()))

    with pytest.raises(Violation, match="not settled"):
        search(Operation.DEPLOY, Operation.MOVE)
