"""The downtime that a rehearsal predicts, with and without an overlap of the releases."""

import pytest

from swarmlet.features.deployments.core.downtime import DowntimeMeter

BOTH = {"web", "worker"}
UNDRAINED = dict.fromkeys(BOTH, 0.0)


def test_simultaneous_outages_count_once_and_separate_ones_add_up() -> None:
    meter = DowntimeMeter(UNDRAINED, now=100)
    meter.observe(ready=(), updated=(), now=102)
    meter.observe(ready=BOTH, updated={"web"}, now=110)
    meter.observe(ready={"web"}, updated={"web"}, now=113)

    assert meter.predict_s(0, may_overlap=True) == 5


def test_rolling_update_would_be_down_only_without_its_overlap() -> None:
    meter = DowntimeMeter(UNDRAINED, now=100)
    meter.observe(ready=BOTH, updated={"web"}, now=107)
    meter.observe(ready=BOTH, updated=BOTH, now=120)

    assert (meter.predict_s(0, may_overlap=True), meter.predict_s(0, may_overlap=False)) == (0, 7)


def test_an_outage_includes_the_drain_and_the_last_pass_that_only_production_has() -> None:
    meter = DowntimeMeter({"web": 1, "worker": 30}, now=100)
    meter.observe(ready={"worker"}, updated=(), now=102)

    assert meter.predict_s(4, may_overlap=True) == 1 + 4 + 2
    assert meter.predict_s(4, may_overlap=False) == 30 + 4 + 2


@pytest.mark.parametrize(("last_pass_s", "downtime_s"), [(0.1, 0), (4, 4)])
def test_a_long_freeze_is_the_downtime_of_a_rolling_update(last_pass_s, downtime_s) -> None:
    meter = DowntimeMeter({"web": 1}, now=100)
    meter.observe(ready={"web"}, updated=(), now=102)

    assert meter.predict_s(last_pass_s, may_overlap=True) == downtime_s
