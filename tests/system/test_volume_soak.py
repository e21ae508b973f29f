"""A short run of `scripts/soak --volumes`."""

import pytest

from lab.volumes import volume_cluster
from soaking.timeline import Timeline
from soaking.volumes import FAULTS, VolumeSoak
from tests.system.databases import image_store

pytestmark = pytest.mark.full


def test_databases_keep_their_commits_through_a_random_mix_of_work_and_faults() -> None:
    with volume_cluster(image_store(), can_lose_power=True) as lab:
        lab.start()
        VolumeSoak(lab, seed=1, faults=FAULTS, timeline=Timeline()).run(duration_s=60)
