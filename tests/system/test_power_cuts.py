"""Real power cuts at random moments of everyday operations. `soaking.power_cuts` has the checks.

`SWARMLET_POWER_CUTS` sets the number of cuts for each cluster size, and `SWARMLET_POWER_SEED` selects other moments.
"""

import os
from pathlib import Path
from types import ModuleType

import pytest

from lab.cluster import cluster
from lab.loop_disk import why_no_loop_disks
from lab.release import patch_release, under_another_version
from soaking.power_cuts import PowerCuts, Registry, list_workloads
from soaking.timeline import Timeline, Violation
from swarmlet import __version__
from swarmlet.cluster.raft.storage import log_database
from swarmlet.features.images import store
from tests.system.databases import image_store

CUT_COUNT = int(os.environ.get("SWARMLET_POWER_CUTS", "7"))
SEED = int(os.environ.get("SWARMLET_POWER_SEED", "1"))
AFTER_THE_END = 100.0
"""A share of an operation's duration at which it has been acknowledged."""
PLANTED_CUT_COUNT = 3
"""Any process on this machine can save the writes before one cut, by calling sync(2)."""
REMOVED_SYNCS = {
    "raft-log": (log_database, {'"PRAGMA synchronous = FULL"': '"PRAGMA synchronous = OFF"'}),
    # The advice starts to write the blob out, which often ends before the cut.
    "image-blob": (store, {"os.fsync(file.fileno())": "pass", "os.POSIX_FADV_DONTNEED": "os.POSIX_FADV_NORMAL"}),
}

pytestmark = [pytest.mark.full, pytest.mark.timeout(600 + 120 * CUT_COUNT)]


@pytest.fixture(autouse=True)
def real_cuts() -> None:
    if reason := why_no_loop_disks():
        pytest.skip(reason)


@pytest.mark.parametrize("host_count", [1, 3], ids=["one-host", "three-hosts"])
def test_services_return_and_nothing_acknowledged_is_lost(host_count: int) -> None:
    with cluster(host_count, "podman", image_store(), can_lose_power=True) as lab:
        lab.policy_level = None
        lab.use_default_node_wait()
        lab.start(timeout_s=60)

        PowerCuts(lab, list_workloads(lab), SEED, Timeline()).run(CUT_COUNT)


@pytest.mark.parametrize(("module", "replacements"), REMOVED_SYNCS.values(), ids=REMOVED_SYNCS)
def test_removed_sync_is_found(module: ModuleType, replacements: dict[str, str], tmp_path: Path) -> None:
    release = under_another_version(__version__, tmp_path)
    for old, new in replacements.items():
        patch_release(tmp_path, module, old, new)
    with cluster(1, "podman", can_lose_power=True) as lab:
        lab.agents[0].release = release
        lab.start(timeout_s=60)
        registry = Registry(lab)
        cuts = PowerCuts(lab, [registry], SEED, Timeline())
        cuts.run_undisturbed()
        lab.hosts[0].sync()

        with pytest.raises(Violation, match=r"acknowledged .* lost"):
            for _ in range(PLANTED_CUT_COUNT):
                cuts.cut(registry.push, AFTER_THE_END)
