"""The command `scripts/simulate releases`."""

import sys

from tests.features.deployments.simulation.schedules import create_schedule
from tests.features.volumes.core.simulation import main

sys.exit(main(create_schedule, "releases"))
