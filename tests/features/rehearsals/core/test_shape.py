"""Whether a migration of real SQLite databases and files leaves the data fit for the old code."""

from pathlib import Path

import pytest

from swarmlet.features.rehearsals.core.shape import classify_data_change
from swarmlet.model.rehearsals import DataChange
from tests.features.rehearsals.core.test_comparison import Volume

USUAL_WORK = "seq 5 >> app.log; touch cache/tmp$$"


@pytest.mark.parametrize(
    ("sql", "script", "change"),
    [
        ("", "", DataChange.NONE),
        ("", USUAL_WORK, DataChange.NONE),
        ("ALTER TABLE users ADD phone TEXT", "", DataChange.EXTENDED),
        ("UPDATE revision SET hash = 'b07'", "", DataChange.EXTENDED),
        ("INSERT INTO settings VALUES ('migration-7', 'done')", "", DataChange.EXTENDED),
        ("", "echo '{}' > uploads/index.json", DataChange.EXTENDED),
        ("ALTER TABLE users RENAME email TO address", "", DataChange.REWRITTEN),
        ("", "mkdir media; mv uploads/* media", DataChange.REWRITTEN),
    ],
)
def test_only_a_release_that_writes_nothing_new_keeps_the_shape(
    tmp_path: Path, sql: str, script: str, change: DataChange
) -> None:
    volume = Volume(tmp_path)
    volume.change(script=USUAL_WORK)

    comparison = volume.migrate(sql, script)

    assert classify_data_change(*volume.measurements, comparison) is change


def test_a_file_that_both_releases_rewrite_may_have_any_format(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    volume.change(script="echo 'port = 81' > app.ini")

    comparison = volume.migrate(script="echo '{port: 8}' > app.ini")

    assert classify_data_change(*volume.measurements, comparison) is DataChange.UNKNOWN
