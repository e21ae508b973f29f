"""Random schedules for the autoscaler, and planted bugs that the simulation must catch."""

import re
from collections.abc import Callable

import pytest

from swarmlet._util.backoff import Backoff
from swarmlet.features.pools.core import core, lifecycle, safety, scale_down, scale_up
from swarmlet.features.pools.core.context import AutoscalerPass, PoolView
from swarmlet.features.pools.core.provider_log import ProviderLog
from tests.features.pools.core.cloud import Violation
from tests.features.pools.core.simulation import Simulation
from tests.tiers import scaled

SEARCHED_SEEDS = range(60)


@pytest.mark.scaled
def test_the_invariants_hold_under_random_faults() -> None:
    for seed in range(scaled(15)):
        Simulation(seed).simulate(hours=6)


def _delete_unknown_servers(patch: pytest.MonkeyPatch) -> None:
    def delete_unrecorded(run: AutoscalerPass, pool: PoolView) -> bool:
        for machine_id, servers in pool.log.latest.servers.items():
            if machine_id not in run.inputs.state.machines:
                lifecycle._delete_servers(run, pool, servers)
        return False

    patch.setattr(lifecycle, "_delete_leftover_servers", delete_unrecorded)


def _trust_one_listing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProviderLog, "has_been_absent", lambda log, machine_id, _: machine_id not in log.latest.servers)


def _drain_without_simulating(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scale_down, "place_all", lambda *_: [])
    patch.setattr(scale_down, "_is_needed_for_pending_tasks", lambda *_: False)


PLANTED: dict[str, tuple[Callable[[pytest.MonkeyPatch], None], str]] = {
    "deleting by tag": (_delete_unknown_servers, "foreign server"),
    "trusting one listing": (_trust_one_listing, "cap is exceeded"),
    "no tombstones": (
        lambda patch: patch.setattr(lifecycle, "_append_retired_id", lambda *_: ()),
        "orphans|demand is not met",
    ),
    "ignoring data": (lambda patch: patch.setattr(safety, "_find_only_copies", lambda *_: iter(())), "only copy"),
    "draining without simulating": (_drain_without_simulating, "flapping"),
    "ignoring partitions": (lambda patch: patch.setattr(core, "describe_outage", lambda _: ""), "during a partition"),
    "endless back-off": (
        lambda patch: patch.setattr(scale_up, "POOL_BACKOFF", Backoff(1e9, 1e9)),
        "demand is not met",
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_caught(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant, violation = PLANTED[bug]
    plant(monkeypatch)

    with pytest.raises(Violation, match=violation):
        for seed in SEARCHED_SEEDS:
            try:
                Simulation(seed).simulate(hours=10)
            except Violation as error:
                # The bug may break another invariant first, but the one that is meant for it must catch it too.
                if re.search(violation, str(error)):
                    raise
