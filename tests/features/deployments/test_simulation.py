"""Random schedules of deploys, rollbacks and clones, and planted bugs that the simulation must catch."""

from collections.abc import Sequence

import pytest

from swarmlet.features.deployments.core import progress
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.undo import restores
from swarmlet.features.volumes.core.progress import advance_jointly
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.transaction import Transaction
from swarmlet.model.volumes import OperationKind, VolumeOperation
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import Verdict
from tests.features.deployments.simulation import INTERRUPTIONS, RESTORE_STEPS, ReleaseSimulation, RepeatedRestore
from tests.features.volumes.core.simulation import Violation
from tests.tiers import scaled


@pytest.mark.scaled
def test_the_invariants_hold_under_random_faults() -> None:
    for seed in range(scaled(40)):
        ReleaseSimulation(seed).run()


@pytest.mark.scaled
@pytest.mark.parametrize("step", range(len(RESTORE_STEPS)))
def test_an_interrupted_and_repeated_restore_gives_the_result_of_one_run(step: int) -> None:
    for seed in range(scaled(len(INTERRUPTIONS))):
        RepeatedRestore(seed, step, INTERRUPTIONS[(step + seed) % len(INTERRUPTIONS)]).run()


def test_a_restore_that_does_not_recognize_its_repeat_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restores, "find_repeat", lambda *_: None)

    with pytest.raises(Violation, match=r"the data was restored \d+ times"):
        RepeatedRestore(0).run()


def test_a_restore_that_does_not_wait_for_all_its_volumes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def advance_one_restore(inputs: ReconcileInput, operations: Sequence[VolumeOperation]) -> Transaction | None:
        return advance_jointly(inputs, operations[:1] if operations[0].kind is OperationKind.RESTORE else operations)

    monkeypatch.setattr(progress, "advance_jointly", advance_one_restore)

    with pytest.raises(Violation, match="only a part of the stack"):
        RepeatedRestore(0, step=len(RESTORE_STEPS) - 1).run()


def test_a_gate_that_ignores_risks_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "choose_wait", lambda _deployment, **_options: None)

    with pytest.raises(Violation, match="with an unapproved risk"):
        for seed in range(300):
            ReleaseSimulation(seed).run()


def test_a_leader_that_ignores_failed_rollouts_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "judge_rollouts", lambda _state, _deployment: Verdict(DeploymentStatus.HEALTHY))

    with pytest.raises(Violation, match="healthy while its services are not"):
        for seed in range(300):
            ReleaseSimulation(seed).run()
