"""When the restore of a cluster has ended, and what it reports."""

from typing import Any

import pytest

from swarmlet.api.schema.services import Convergence, ConvergenceView, ServiceState, ServiceView, UnplaceableTasksView
from swarmlet.api.schema.stacks import StackView
from swarmlet.cli.waiting import STALL_TIMEOUT_S
from swarmlet.features.backups.schema import VolumeBackupsView
from swarmlet.features.machines.commands.provisioning.restored_stacks import (
    Part,
    Stage,
    describe_stacks,
    has_ended,
    judge_parts,
)
from swarmlet.features.volumes.schema import VolumeOperationView, VolumeView

NO_NODE_FITS = [UnplaceableTasksView(count=2, reason="constraint")]
FAILING: dict[str, Any] = {"state": ServiceState.FAILING, "convergence": ConvergenceView(verdict=Convergence.FAILED)}
DOWN: dict[str, Any] = {**FAILING, "ready": 0}


def a_stack(parent: str = "", **fields: Any) -> StackView:
    defaults = {"state": ServiceState.HEALTHY, "mode": "replicated", "desired": 1, "ready": 1}
    service = ServiceView.model_construct(id="shop.web", stack="shop", name="web", **defaults | fields)
    return StackView.model_construct(name="shop", parent=parent, services=[service])


def judge_with_volume(backup_state: str = "ok", restore_error: str = "", **fields: Any) -> list[Part]:
    defaults = {"state": "unavailable", "used_by": ["shop.web"]}
    volume = VolumeView.model_construct(name="shop_data", stack="shop", **defaults | fields)
    backups = VolumeBackupsView.model_construct(volume="shop_data", state=backup_state, restore_error=restore_error)
    return judge_parts([a_stack(**DOWN) if volume.used_by else a_stack()], [volume], [backups])


@pytest.mark.parametrize(
    ("stack", "report"),
    [
        (a_stack(), "shop: serves"),
        (a_stack(mode="replicated-job", **DOWN), "shop: serves"),
        (a_stack(is_stopped=True, ready=0, state=ServiceState.STOPPED), "shop: is stopped"),
        (a_stack(parent="other", **DOWN), "was not waited for"),
        (a_stack(desired=3, state=ServiceState.FAILING, unplaceable=NO_NODE_FITS), "serves with 1 of 3 tasks"),
    ],
)
def test_a_stack_that_needs_nothing_more_ends_the_wait(stack: StackView, report: str) -> None:
    parts = judge_parts([stack], [], [])

    assert has_ended(parts, 0) and all(part.stage is Stage.DONE for part in parts)
    assert report in "\n".join(describe_stacks([stack], parts))


@pytest.mark.parametrize(
    ("stack", "text"),
    [
        (a_stack(verdict="exits with status 1", **DOWN), "exits with status 1. See 'swarmlet diagnose shop.web'"),
        (a_stack(unplaceable=NO_NODE_FITS, **DOWN), "swarmlet machine add"),
        (a_stack(status="crash loop", crash_looping=1, **FAILING), "is crash loop"),
    ],
)
def test_a_service_that_does_not_serve_fails_once_nothing_changes(stack: StackView, text: str) -> None:
    (part,) = judge_parts([stack], [], [])

    assert not has_ended([part], STALL_TIMEOUT_S - 1) and has_ended([part], STALL_TIMEOUT_S)
    assert part.stage is not Stage.DONE and text in part.describe()


def test_a_slow_start_is_awaited_for_as_long_as_the_judge_waits() -> None:
    parts = judge_parts([a_stack(state=ServiceState.PROGRESSING, ready=0)], [], [])

    assert not has_ended(parts, 100 * STALL_TIMEOUT_S)


def test_a_long_restore_of_a_volume_is_awaited_even_if_no_service_uses_it() -> None:
    operation = VolumeOperationView.model_construct(is_finished=False, progress="preparing")

    assert not has_ended(judge_with_volume(operation=operation, used_by=[]), 100 * STALL_TIMEOUT_S)


@pytest.mark.parametrize(("error", "text"), [("", "has no backup"), ("the disk is full", "the disk is full")])
def test_a_volume_that_cannot_return_fails_at_once_with_its_service(error: str, text: str) -> None:
    parts = judge_with_volume(restore_error=error)

    assert has_ended(parts, 0) and [part.stage for part in parts] == [Stage.FAILED, Stage.FAILED]
    assert text in parts[0].describe()


def test_a_queued_volume_is_not_taken_for_one_without_a_backup() -> None:
    assert not has_ended(judge_with_volume("restoring"), 0)
