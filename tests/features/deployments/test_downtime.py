"""The downtime that a rehearsal predicts, with and without an overlap of the releases."""

from swarmlet.features.deployments.core.downtime import DowntimeMeter

BOTH = {"web", "worker"}


def test_simultaneous_outages_count_once_and_separate_ones_add_up() -> None:
    meter = DowntimeMeter(BOTH, now=100)
    meter.observe(ready=(), updated=(), now=102)
    meter.observe(ready=BOTH, updated={"web"}, now=110)
    meter.observe(ready={"web"}, updated={"web"}, now=113)

    assert meter.downtime_s == 5


def test_rolling_update_would_be_down_only_without_its_overlap() -> None:
    meter = DowntimeMeter(BOTH, now=100)
    meter.observe(ready=BOTH, updated={"web"}, now=107)
    meter.observe(ready=BOTH, updated=BOTH, now=120)

    assert (meter.downtime_s, meter.replacement_s) == (0, 7)
