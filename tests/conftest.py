"""For all tests."""

import pytest
from hypothesis import HealthCheck, settings

from swarmlet.cli.output import Output, choose

# Hypothesis would fail an example for its time, or for that of its making: both are the machine's business.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")


@pytest.fixture(autouse=True)
def for_people() -> None:
    """As each command begins; the one before may have been told otherwise."""
    choose(Output.TABLE)
