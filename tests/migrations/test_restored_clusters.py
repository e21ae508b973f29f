"""A real agent continues from version 1's repository."""

import json
import time
from collections.abc import Iterator

import pytest

from lab.cluster import Cluster, cluster
from recordings import RECORDINGS
from recordings.cluster_data import REPOSITORY, ROWS, WITHIN_S
from soaking.machines import give_clock, set_clock
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.commands.provisioning import restored_stacks
from swarmlet.migrations import v1
from tests.compatibility.test_recorded_data import read_volume, restore, unpack
from tests.e2e.test_image_commands import client_of

pytestmark = pytest.mark.full
RECORDING = RECORDINGS / v1.COMMIT


@pytest.fixture
def lab() -> Iterator[Cluster]:
    """A cluster that has just started from the recorded repository, at the time of the recording."""
    facts = json.loads((RECORDING / "facts.json").read_text())
    with cluster(1, "process") as one:
        (agent,) = one.agents
        agent.before_start = lambda _: None  # which would create a cluster
        give_clock(agent)
        set_clock(agent, round(facts["recorded_at"] - time.time()) + 1)
        unpack(RECORDING, one, REPOSITORY)
        password = facts["test_only"]["repository_password"]
        restore(one, one.hosts[0].directory / REPOSITORY, "--password-file", password)
        one.start(timeout_s=WITHIN_S)
        yield one


def test_the_wait_names_a_broken_stack_and_a_removed_stack_returns_from_the_earlier_state(
    lab: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    (agent,) = lab.agents
    monkeypatch.setattr(restored_stacks, "STALL_TIMEOUT_S", 10.0)

    with pytest.raises(ActionFailed, match=r"the restore is incomplete\. broken\.\S+ does not serve") as raised:
        restored_stacks.wait_until_restored(client_of(agent))
    assert "shop" not in str(raised.value) and read_volume(lab) == [ROWS]

    agent.cli("restore", "shop", "--as", "drill", "--at", "now", "--yes")
    assert read_volume(lab) == [ROWS, ROWS]
    agent.cli("rm", "drill", "--volumes", "--yes", "--force")
    agent.cli("rm", "shop", "--volumes", "--yes", "--force")
    agent.cli("restore", "shop", "--at", "now", "--yes")
    assert read_volume(lab) == [ROWS]
