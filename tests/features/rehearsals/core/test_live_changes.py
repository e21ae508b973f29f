"""Which changes of two real SQLite databases a trial blames on the new release, when both get users' writes."""

from pathlib import Path

import pytest

from swarmlet.features.rehearsals.core.comparison import compare_data, list_differences
from swarmlet.features.rehearsals.core.live_changes import LiveChanges, list_neglected_tables
from tests.features.rehearsals.core.test_comparison import Volume, list_risks

COUNTER = "CREATE TABLE ids (name TEXT, number INT); INSERT INTO ids VALUES ('issue', {}), ('file', 1);"
EDIT = "UPDATE users SET name = 'Grace' WHERE id = 5; UPDATE ids SET number = number + 1 WHERE name = 'issue';"


def list_blames(tmp_path: Path, further_change: str) -> list[str]:
    (tmp_path / "control").mkdir()
    (tmp_path / "candidate").mkdir()
    # Production has taken one more write between the two copies.
    control = Volume(tmp_path / "control", sql=COUNTER.format(4))
    candidate = Volume(tmp_path / "candidate", sql=COUNTER.format(5))
    control.change(EDIT)
    candidate.change(EDIT + further_change)

    first, after = candidate.measurements
    live_changes = LiveChanges()
    for measurement in control.measurements:
        live_changes.note(list_differences(first, measurement))
    return list_risks(compare_data(first, control.measurements[-1], after, live_changes=live_changes))


@pytest.mark.parametrize(
    "further_change", ["", "UPDATE users SET posts = 7 WHERE id = 5"], ids=["counter", "further column"]
)
def test_the_results_of_the_same_edit_may_differ(tmp_path: Path, further_change: str) -> None:
    assert list_blames(tmp_path, further_change) == []


@pytest.mark.parametrize(
    ("further_change", "risk"),
    [
        ("UPDATE users SET email = '' WHERE id = 5", "loses-data: users.email emptied"),
        ("DELETE FROM users WHERE id = 5", "loses-data: users deleted"),
        ("UPDATE users SET name = 'Alan' WHERE id = 6", "changes-data: users.name changed"),
        ("DELETE FROM ids WHERE name = 'file'", "loses-data: ids deleted"),
    ],
)
def test_an_edit_excuses_no_loss_and_no_other_row(tmp_path: Path, further_change: str, risk: str) -> None:
    (blame,) = list_blames(tmp_path, further_change)

    assert blame.startswith(risk)


SEND = "UPDATE users SET bio = 'reminded' WHERE id < 5"


@pytest.mark.parametrize(
    ("current_job", "new_job", "tables"),
    [
        (SEND, "", ["users"]),
        (SEND, "UPDATE users SET posts = 1 WHERE id < 3", []),
        ("DELETE FROM users WHERE id < 9", "", []),
        ("UPDATE settings SET value = 'now' WHERE name = 'key'", "", []),
    ],
    ids=["idle", "another column", "longer retention", "heartbeat"],
)
def test_a_job_that_no_longer_updates_rows_is_found(
    tmp_path: Path, current_job: str, new_job: str, tables: list[str]
) -> None:
    changes = []
    for name, job in (("control", current_job), ("candidate", new_job)):
        (tmp_path / name).mkdir()
        volume = Volume(tmp_path / name)
        volume.change(job)
        changes.append(list_differences(*volume.measurements))

    assert list_neglected_tables(*changes) == tables
