"""Tests for the tasks' network on a real bridge. One scenario reproduces kubernetes/kubernetes#48370."""

from collections.abc import Callable

import pytest

from tests.dataplane.bridge_scenarios import SCENES
from tests.dataplane.network_namespace import run_in_network_namespace

pytestmark = pytest.mark.root


@pytest.mark.parametrize("filters_bridges", [False, True], ids=["plain", "br_netfilter"])
@pytest.mark.parametrize("scene", SCENES)
def test_scenario_on_a_real_bridge(scene: Callable[..., object], filters_bridges: bool) -> None:
    run_in_network_namespace(
        f"from tests.dataplane.bridge_scenarios import *; play({scene.__name__}, {filters_bridges})"
    )
