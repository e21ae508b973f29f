"""The diagnosis of a scheduled job whose run has not started."""

import pytest

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.diagnosis.core.findings import find_root_causes
from swarmlet.features.diagnosis.gathering.local_facts import collect_local_facts
from swarmlet.features.diagnosis.routes.diagnose import _scope
from tests.features.diagnosis.test_clones import ADMIN
from tests.features.stacks.routes.test_outages import HOUR_S, HOURLY, running, seen_by_n1


@pytest.mark.parametrize("target", ["", "web.app"])
def test_a_missed_run_is_a_finding(target: str) -> None:
    cluster = running(HOURLY)

    def list_commands() -> list[str]:
        snapshot = seen_by_n1(cluster)
        facts = collect_local_facts(snapshot, Vault(), _scope(snapshot, ADMIN, target), ADMIN)
        return [finding.command for finding in find_root_causes(facts)]

    assert list_commands() == []
    cluster.now += HOUR_S + 600
    cluster.settle()

    assert list_commands() == ["swarmlet job run web.app"]
