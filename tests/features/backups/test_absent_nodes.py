"""What is said about backups while a node that stores them is off, and after it has returned."""

from types import SimpleNamespace
from typing import Any

import pytest

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.transport.errors import NoConnection
from swarmlet.features.backup_records.problems import find_problems
from swarmlet.features.backup_records.records import records_of
from swarmlet.features.backups.schema import StackBackupsView
from swarmlet.features.backups.upkeep import RepositoryUpkeep
from swarmlet.features.backups.views import build_stack_view
from swarmlet.model.transaction import Transaction
from tests.features.backups.support import DATA, automatic_cluster, problems, record, report, start_run
from tests.features.volumes.core.simulation import STACK, Simulation


@pytest.fixture
def sim() -> Simulation:
    sim = automatic_cluster()
    report(sim, start_run(sim))
    return sim


def view_of(sim: Simulation) -> StackBackupsView:
    snapshot = ClusterSnapshot(sim.state, sim.observed, {}, None, sim.now)
    return build_stack_view(snapshot, STACK, list(find_problems(sim.state, sim.now)))


def test_a_holder_that_is_off_is_named_for_as_long_as_it_is(sim: Simulation) -> None:
    holder = record(sim).backups[-1].nodes[0]

    sim.inject("power", holder, 60)
    sim.step(40)
    away = view_of(sim)
    sim.step(90)

    assert (away.state, away.problem) == ("degraded", f"its newest backup is on {holder}, which cannot be reached")
    assert (view_of(sim).state, view_of(sim).problem) == ("ok", "")


def test_only_doubtful_content_is_suspect(sim: Simulation) -> None:
    sim.commit(records_of(sim.state)[DATA].build_update(check_error="the repository is locked"))
    assert view_of(sim).state == "degraded"

    shrunk = record(sim).backups[-1].model_copy(update={"warning": "it has shrunk"})
    sim.commit(records_of(sim.state)[DATA].build_update(backups=(shrunk,)))
    assert view_of(sim).state == "suspect"


async def test_a_node_that_does_not_answer_leaves_no_error_behind(sim: Simulation) -> None:
    async def commit(transaction: Transaction) -> bool:
        return sim.commit(transaction)

    def refuse(_record: object, location: Any) -> None:
        raise NoConnection(location.node, "no connection within 2 s")

    term: Any = SimpleNamespace(state=sim.state, now=lambda: sim.now, commit=commit)
    upkeep: Any = RepositoryUpkeep(term, term, term, term)  # it uses no network, rules or vault without `_open`
    upkeep._open = refuse

    has_passed = await upkeep._check([records_of(sim.state)[DATA]], is_full=True)

    assert (has_passed, problems(sim)) == (False, "")
