"""Whether two real SQLite databases have both stored the writes of a trial."""

from pathlib import Path

import pytest

from swarmlet.features.rehearsals.core.mirrored import MirrorComparison
from tests.features.rehearsals.core.test_comparison import Volume

BIOGRAPHIES = ("Keeps Alpacas", "Plays bassoon", "Grows cacti")
INSERT = "INSERT INTO users (bio) VALUES ('{}');"


def list_findings(tmp_path: Path, new_write: str, migration: str = "", row_count: int = 100) -> list[str]:
    (tmp_path / "control").mkdir()
    (tmp_path / "candidate").mkdir()
    control, candidate = (Volume(tmp_path / name, row_count) for name in ("control", "candidate"))
    comparison = MirrorComparison(candidate.measurements[0])
    for text in BIOGRAPHIES:
        comparison.note_write(f"bio={text.replace(' ', '+')}&token=unstored".encode())
    control.change("".join(map(INSERT.format, BIOGRAPHIES)))
    candidate.change(migration + "".join(map(new_write.format, BIOGRAPHIES)))

    findings = comparison.find_dropped_writes(control.measurements[-1], candidate.measurements[-1])
    return [f"{finding.subject} {finding.change}" for finding in findings]


@pytest.mark.parametrize(
    "new_write",
    ["", INSERT.format(""), "INSERT INTO users (bio) VALUES (substr('{}', 1, 8));"],
    ids=["never committed", "blanked", "truncated"],
)
def test_a_write_that_only_the_current_release_stores_is_a_finding(tmp_path: Path, new_write: str) -> None:
    assert list_findings(tmp_path, new_write) == ["users.bio no longer gets what clients write (3 of 3 new values)"]


@pytest.mark.parametrize(
    ("migration", "new_write"),
    [
        ("", INSERT),
        ("", "INSERT INTO users (id, bio) VALUES (abs(random()) % 1000000000, lower('<p>{}</p>'));"),
        ("CREATE TABLE profiles (text TEXT);", "INSERT INTO profiles VALUES ('{}');"),
    ],
    ids=["alike", "other ids and markup", "another table"],
)
def test_a_write_may_be_stored_in_another_way(tmp_path: Path, migration: str, new_write: str) -> None:
    assert list_findings(tmp_path, new_write, migration) == []


def test_a_sample_of_a_large_table_does_not_show_that_a_row_is_missing(tmp_path: Path) -> None:
    assert list_findings(tmp_path, "", row_count=5000) == []
