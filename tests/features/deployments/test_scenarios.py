"""The outcomes of deployments, as the scripts in `scenarios/` record them (see `scenario_runner`).

After an intended change, `SWARMLET_REWRITE_SCENARIOS=1` rewrites the expected output. Read the difference.
"""

import os
from pathlib import Path

import pytest

from tests.features.deployments.scenario_runner import run_script

SCRIPTS = sorted(Path(__file__).with_name("scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_has_its_recorded_output(path: Path) -> None:
    script = path.read_text()

    result = run_script(script)

    if os.environ.get("SWARMLET_REWRITE_SCENARIOS"):
        path.write_text(result)
    assert result == script
