"""The comparison of real SQLite databases and files before and after a migration."""

import sqlite3
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.features.rehearsals.core.comparison import (
    DataComparison,
    Measurement,
    compare_data,
    find_abandoned_volumes,
    judge_locks,
    list_new_writes,
)
from swarmlet.features.rehearsals.core.profiles import SAMPLE_ROWS_MAX, TableLock, VolumeProfile
from swarmlet.features.rehearsals.core.values import ValuePair, is_preserved
from swarmlet.features.rehearsals.disk.messages import ReadVolume, plan_volume
from swarmlet.features.rehearsals.disk.volume import profile_directory
from swarmlet.model.rehearsals import FindingKind
from tests.tiers import scaled

SCHEMA = """
CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT, name TEXT, is_admin INT, posts INT DEFAULT 0, bio TEXT);
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {row_count})
INSERT INTO users (id, email, name, is_admin) SELECT i, i || '@secret.example', 'Ada L' || i, i % 7 = 0 FROM n;
CREATE TABLE revision (hash TEXT PRIMARY KEY);
INSERT INTO revision VALUES ('f3a');
CREATE TABLE settings (name TEXT PRIMARY KEY, value TEXT);
INSERT INTO settings VALUES ('schema', '1.9'), ('key', 'secret'), ('theme', '{{"dark": true}}');
CREATE TABLE unused (id INT);
"""
FILES = r"""
mkdir uploads cache
for n in 1 2 3 4; do printf '\0photo %0100d' $n > uploads/$n.jpg; echo page $n > cache/$n; done
echo 'port = 80' > app.ini
seq 100 > app.log
"""
SIZES = pytest.mark.parametrize("row_count", [100, 2 * SAMPLE_ROWS_MAX], ids=["whole", "sampled"])


class Volume:
    """A directory with a database and files, and its measurements."""

    def __init__(self, root: Path, row_count: int = 100, sql: str = "") -> None:
        self.root = root
        self.measurements: list[Measurement] = []
        self.change(SCHEMA.format(row_count=row_count) + sql, FILES)

    def change(self, sql: str = "", script: str = "") -> None:
        with closing(sqlite3.connect(self.root / "app")) as connection:
            connection.executescript(f"PRAGMA synchronous = OFF; {sql}")
        if script:
            subprocess.run(["sh", "-ec", script], cwd=self.root, check=True)
        earlier = self.measurements[0].volumes["data"] if self.measurements else VolumeProfile("data")
        profile = profile_directory(self.root, ReadVolume(plan_volume(earlier, {})))
        assert not profile.errors
        self.measurements.append(Measurement(len(self.measurements), {"data": profile}))

    def migrate(self, sql: str = "", script: str = "") -> DataComparison:
        if len(self.measurements) == 1:
            self.measurements.append(self.measurements[0]._replace(at=1))
        self.change(sql, script)
        comparison = compare_data(*self.measurements)
        assert "secret" not in str(comparison)
        return comparison


def list_risks(comparison: DataComparison) -> list[str]:
    risks = [finding for finding in comparison.findings if finding.kind is not FindingKind.NOTE]
    return [f"{finding.kind}: {finding.subject} {finding.change}" for finding in risks]


@SIZES
@pytest.mark.parametrize(
    ("sql", "risk"),
    [
        ("DELETE FROM users WHERE id = 5", "loses-data: users deleted: 1 of"),
        (
            "DELETE FROM users WHERE id = 5; INSERT INTO users (name) VALUES ('a'), ('b')",
            "loses-data: users deleted or",
        ),
        ("DROP TABLE users", "loses-data: users dropped: {rows} rows"),
        ("ALTER TABLE users DROP email", "loses-data: users.email dropped: {rows} values"),
        ("ALTER TABLE users DROP is_admin; ALTER TABLE users ADD is_staff INT DEFAULT 0", "loses-data: users.is_admin"),
        ("UPDATE users SET email = '' WHERE id = 5", "loses-data: users.email emptied: 1 value"),
        ("ALTER TABLE users DROP posts; ALTER TABLE users ADD likes INT DEFAULT 0", "loses-data: users.posts dropped"),
        ("UPDATE users SET is_admin = 1", "loses-data: users.is_admin overwritten"),
        ("UPDATE users SET email = substr(email, 1, 9)", "loses-data: users.email truncated"),
        ("UPDATE users SET email = hex(email)", "changes-data: users.email changed"),
        ("UPDATE users SET email = 'x' WHERE id = 5", "changes-data: users.email changed"),
        ("UPDATE settings SET value = 'other' WHERE name = 'key'", "changes-data: settings.value changed"),
        (
            "CREATE TABLE archive AS SELECT * FROM users WHERE id < 50; DELETE FROM users WHERE id <= 50",
            "loses-data: users deleted: 50 of",
        ),
        ("UPDATE users SET posts = 9 WHERE id = 5", "changes-data: users.posts changed"),
        ("CREATE TABLE old AS SELECT * FROM users; DELETE FROM users", "changes-data: users moved to old"),
        ("ALTER TABLE users RENAME email TO mail", "unsafe-rollback: users.email renamed to mail"),
        ("ALTER TABLE users RENAME TO people", "unsafe-rollback: users renamed to people"),
        ("ALTER TABLE users DROP bio", "unsafe-rollback: users.bio dropped: it had no values"),
        ("DROP TABLE unused; CREATE TABLE unused (id INT, a INT NOT NULL)", "unsafe-rollback: unused.a added as"),
        (
            "CREATE TABLE contacts AS SELECT id, email AS address FROM users; ALTER TABLE users DROP email",
            "unsafe-rollback: users.email dropped: its values are in contacts.address",
        ),
        (
            "ALTER TABLE users ADD given; ALTER TABLE users ADD family;"
            "UPDATE users SET given = substr(name, 1, 3), family = substr(name, 5); ALTER TABLE users DROP name",
            "unsafe-rollback: users.name dropped: its values are in given, family",
        ),
    ],
)
def test_harmful_migration_has_its_one_risk(tmp_path: Path, row_count: int, sql: str, risk: str) -> None:
    (found,) = list_risks(Volume(tmp_path, row_count).migrate(sql))

    assert found.startswith(risk.format(rows=f"{row_count:,}"))


@SIZES
@pytest.mark.parametrize(
    "sql",
    [
        "VACUUM; CREATE UNIQUE INDEX mail ON users (email); DROP TABLE unused",
        "ALTER TABLE users ADD slug NOT NULL DEFAULT ''; UPDATE users SET slug = id, bio = 'none', posts = id % 9",
        "UPDATE revision SET hash = '0c1'; UPDATE settings SET value = '1.10' WHERE name = 'schema'",
        "UPDATE settings SET value = json_set(value, '$.font', 1) WHERE name = 'theme'",
        "CREATE TABLE archive AS SELECT * FROM users WHERE id < 50; DELETE FROM users WHERE id < 50",
        "CREATE TABLE t AS SELECT * FROM users ORDER BY email; DROP TABLE users; ALTER TABLE t RENAME TO users",
    ],
)
def test_everyday_migration_has_no_risk(tmp_path: Path, row_count: int, sql: str) -> None:
    comparison = Volume(tmp_path, row_count).migrate(sql)

    assert comparison.findings and not list_risks(comparison) and not comparison.incompatibilities


@settings(max_examples=scaled(100), deadline=None)
@given(
    row_count=st.sampled_from([20, 2 * SAMPLE_ROWS_MAX]),
    victim=st.integers(1, 20),
    loss=st.sampled_from(["DELETE FROM users", "UPDATE users SET email = NULL"]),
    disguises=st.lists(
        st.sampled_from(
            [
                "CREATE TABLE copy AS SELECT * FROM users",
                "ALTER TABLE users RENAME email TO mail",
                "ALTER TABLE users RENAME id TO number",
                "ALTER TABLE users ADD extra DEFAULT 1",
            ]
        ),
        unique=True,
    ),
    rename=st.sampled_from(["", "ALTER TABLE users RENAME TO people"]),
)
def test_no_rename_or_copy_hides_a_single_loss(
    row_count: int, victim: int, loss: str, disguises: list[str], rename: str
) -> None:
    with tempfile.TemporaryDirectory() as root:
        sql = ";".join([f"{loss} WHERE id = {victim}", *disguises, rename])
        comparison = Volume(Path(root), row_count).migrate(sql)

    assert FindingKind.LOSES_DATA in {finding.kind for finding in comparison.findings}


@pytest.mark.parametrize(
    ("script", "risk"),
    [
        ("rm uploads/2.jpg", "loses-data: data/uploads/ deleted: 1 file, uploads/2.jpg"),
        ("mv uploads/1.jpg photo; mv uploads/2.jpg photo", "loses-data: data/uploads/ deleted: 1 file, uploads/1.jpg"),
        (": > uploads/1.jpg", "loses-data: data/uploads/ emptied"),
        ("for f in uploads/*; do seq 99 > $f; done", "loses-data: data/uploads/ overwritten: 4 files"),
        ("echo small > uploads/1.jpg", "changes-data: data/uploads/ rewritten"),
        ("seq 500 900 > app.log", "changes-data: data/ rewritten"),
        ("mv uploads media; echo 'tls = on' >> app.ini; touch new", ""),
    ],
)
def test_file_is_lost_unless_its_content_is_elsewhere(tmp_path: Path, script: str, risk: str) -> None:
    risks = list_risks(Volume(tmp_path).migrate(script=script))

    assert [found[: len(risk)] for found in risks] == ([risk] if risk else [])


@pytest.mark.parametrize(
    ("sql", "script", "subjects"),
    [
        ("DELETE FROM users WHERE id < 4", "", ["users"]),
        ("", "echo line >> app.log; mv app.log app.log.1", []),
        ("DELETE FROM users", "", ["users"]),
        ("DELETE FROM settings WHERE name = 'key'", "rm uploads/1.jpg", ["settings", "data/uploads/"]),
    ],
)
def test_noise_excuses_only_as_much_in_the_same_place(
    tmp_path: Path, sql: str, script: str, subjects: list[str]
) -> None:
    volume = Volume(tmp_path)
    noise = "DELETE FROM users WHERE id < 3; INSERT INTO settings VALUES ('visit', 1)"
    volume.change(noise, "rm cache/1; echo line >> app.log")

    comparison = volume.migrate(sql, script)

    assert [finding.subject for finding in comparison.findings if finding.kind is not FindingKind.NOTE] == subjects
    assert "that the current release makes too" in comparison.not_checked[-1]


@pytest.mark.parametrize(
    ("noise", "sql", "ended_at"),
    [
        ("DELETE FROM users WHERE id <= 30", "DELETE FROM users", 2),
        ("DELETE FROM users WHERE id = 1", "DELETE FROM users WHERE id < 90", 100),
        ("UPDATE users SET name = hex(name)", "UPDATE users SET name = NULL", 2),
    ],
    ids=["all rows", "slow migration", "changed, then emptied"],
)
def test_noise_does_not_excuse_a_wipe(tmp_path: Path, noise: str, sql: str, ended_at: float) -> None:
    volume = Volume(tmp_path)
    volume.change(noise)
    volume.change(sql)
    first, second, after = volume.measurements

    (risk,) = list_risks(compare_data(first, second, after._replace(at=ended_at)))

    assert risk.startswith("loses-data: users")


@pytest.mark.parametrize(
    ("rows", "sql"),
    [
        ("SELECT 'secret' AS salt", "UPDATE t SET salt = 'other'"),
        ("SELECT 1 AS id, 50 AS balance", "DELETE FROM t; INSERT INTO t VALUES (2, 100)"),
        ("VALUES (1, 2), (3, 4)", "DELETE FROM t WHERE column1 = 3; CREATE TABLE n AS SELECT id, id + 5 FROM users"),
        ("VALUES (1, 1), (3, 4)", "DELETE FROM t WHERE column1 = 1; INSERT INTO unused VALUES (1)"),
    ],
)
def test_small_loss_is_no_version_update_and_no_move(tmp_path: Path, rows: str, sql: str) -> None:
    assert list_risks(Volume(tmp_path, sql=f"CREATE TABLE t AS {rows}").migrate(sql))


def test_report_admits_that_a_new_notation_leaves_only_the_sample(tmp_path: Path) -> None:
    volume = Volume(tmp_path, 2 * SAMPLE_ROWS_MAX, "UPDATE users SET bio = '[1, 2]'")

    comparison = volume.migrate("UPDATE users SET bio = json(bio)")

    assert any("users" in item and "sample" in item for item in comparison.not_checked)


@pytest.mark.parametrize("sql", ["INSERT INTO users (name) VALUES ('a')", "UPDATE users SET bio = ifnull(bio, 'b')"])
def test_report_admits_that_added_values_leave_only_the_sample(tmp_path: Path, sql: str) -> None:
    comparison = Volume(tmp_path, 2 * SAMPLE_ROWS_MAX, "UPDATE users SET bio = 'a' WHERE id = 5").migrate(sql)

    assert any("users" in item and "sample" in item for item in comparison.not_checked)


@pytest.mark.parametrize(("check", "tables"), [("", []), ("INSERT INTO users (name) VALUES ('a')", ["users"])])
def test_heartbeat_is_no_tested_write(tmp_path: Path, check: str, tables: list[str]) -> None:
    volume = Volume(tmp_path)
    heartbeat = "INSERT INTO unused VALUES (1);"
    for sql in (heartbeat, heartbeat, heartbeat + check):
        volume.change(sql)

    assert list_new_writes(*volume.measurements) == tables


def test_only_a_long_lock_of_an_existing_table_is_a_risk(tmp_path: Path) -> None:
    (before,) = Volume(tmp_path).measurements
    durations_s = {"users": 25, "settings": 1, "new": 25, "unused": 25}
    locks = [TableLock("app", table, duration_s, blocks_reads=False) for table, duration_s in durations_s.items()]

    findings = judge_locks(before, usual_locks=locks[-1:], locks=locks)

    assert [(finding.subject, finding.kind) for finding in findings] == [("users", "long-lock"), ("settings", "note")]


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("10.50", "10.5000", True),
        ("10", "10.00", True),
        ("10.50", "11", False),
        ("01234", "1234", False),
        ("2026-01-02 03:04:05", "2026-01-02 03:04:05+00", True),
        ("2026-01-02 03:04:05", "2026-01-02 03:04:05+02", False),
        ("2026-01-02 03:04:05", "2026-01-02", False),
        ("1", "true", True),
        ('{"b":1,"a":[2]}', '{"a": [2], "b": 1}', True),
        ('{"b":1,"a":[2]}', '{"a": [2]}', False),
    ],
)
def test_new_type_may_change_the_notation_but_not_the_value(old: str, new: str, is_same: bool) -> None:
    assert is_preserved(ValuePair(old, new), has_new_type=True) == is_same


@pytest.mark.parametrize(("deleted", "risk_count"), [(2, 0), (3, 2)])
def test_control_excuses_only_the_rows_and_files_that_it_has_lost_too(
    tmp_path_factory: pytest.TempPathFactory, deleted: int, risk_count: int
) -> None:
    volume, control = Volume(tmp_path_factory.mktemp("clone")), Volume(tmp_path_factory.mktemp("control"))
    assert volume.migrate(f"DELETE FROM users WHERE id = {deleted}", f"rm cache/{deleted}").may_have_noise
    control.change("DELETE FROM users WHERE id != 3", "rm cache/[124]")

    comparison = compare_data(*volume.measurements, *control.measurements[1:])

    assert (len(list_risks(comparison)), comparison.may_have_noise) == (risk_count, risk_count > 0)


@pytest.mark.parametrize(("setting", "risk_count"), [("schema", 0), ("key", 1)])
def test_busy_setting_neither_hides_another_nor_spoils_the_version(
    tmp_path: Path, setting: str, risk_count: int
) -> None:
    volume = Volume(tmp_path)
    volume.change("UPDATE settings SET value = 'light' WHERE name = 'theme'")

    comparison = volume.migrate(f"UPDATE settings SET value = '2.0' WHERE name = '{setting}'")

    assert len(list_risks(comparison)) == risk_count


@pytest.mark.parametrize(
    ("noise", "sql"),
    [
        ("UPDATE users SET name = hex(name)", "UPDATE users SET name = 'unknown'"),
        ("UPDATE users SET name = name || '!'", "UPDATE users SET name = substr(name, 1, 3)"),
    ],
    ids=["overwritten", "truncated"],
)
def test_change_by_the_current_release_excuses_no_loss(tmp_path: Path, noise: str, sql: str) -> None:
    volume = Volume(tmp_path)
    volume.change(noise)

    (risk,) = list_risks(volume.migrate(sql))

    assert risk.startswith("loses-data: users.name")


@pytest.mark.parametrize(("first_id", "risk_count"), [(1, 0), (3000, 1)])
def test_control_excuses_no_other_rows_outside_the_sample(
    tmp_path_factory: pytest.TempPathFactory, first_id: int, risk_count: int
) -> None:
    volume = Volume(tmp_path_factory.mktemp("clone"), 2 * SAMPLE_ROWS_MAX)
    control = Volume(tmp_path_factory.mktemp("control"), 2 * SAMPLE_ROWS_MAX)
    users = next(table for table in volume.measurements[0].databases["data", "app"].tables if table.name == "users")
    sampled_ids = ",".join(str(row[0]) for row in users.sample)
    volume.migrate(f"DELETE FROM users WHERE id BETWEEN {first_id} AND {first_id + 19} AND id NOT IN ({sampled_ids})")
    control.change("DELETE FROM users WHERE id <= 40; INSERT INTO users (name) VALUES ('a'), ('b')")

    comparison = compare_data(*volume.measurements, *control.measurements[1:])

    assert len(list_risks(comparison)) == risk_count


def test_report_admits_that_only_tables_are_compared(tmp_path: Path) -> None:
    volume = Volume(tmp_path, sql="CREATE TRIGGER audit AFTER INSERT ON users BEGIN SELECT 1; END")

    assert "triggers" in str(volume.migrate("DROP TRIGGER audit").not_checked)


@pytest.mark.parametrize(("size_bytes", "risk_count"), [(990, 0), (90, 1)])
def test_control_that_rewrites_a_file_does_not_excuse_its_shrinking(
    tmp_path_factory: pytest.TempPathFactory, size_bytes: int, risk_count: int
) -> None:
    volume, control = Volume(tmp_path_factory.mktemp("clone")), Volume(tmp_path_factory.mktemp("control"))
    for size in (1000, size_bytes):
        volume.change(script=f"head -c {size} /dev/urandom > dump.rdb")
    control.change(script="head -c 1010 /dev/urandom > dump.rdb")
    _, before, after = volume.measurements

    assert len(list_risks(compare_data(before, before, after, control.measurements[1]))) == risk_count


@pytest.mark.parametrize(("script", "subjects"), [("", ["data"]), ("echo started >> app.log", [])])
def test_release_that_ignores_its_volume_is_found(tmp_path: Path, script: str, subjects: list[str]) -> None:
    volume = Volume(tmp_path)
    volume.change(script="echo started >> app.log")
    volume.change(script=script)
    first, second, after = volume.measurements

    assert [finding.subject for finding in find_abandoned_volumes(first, second, after, ["data"])] == subjects
    assert not list(find_abandoned_volumes(first, second, after, []))


@pytest.mark.parametrize(
    ("new", "is_harmless"),
    [
        ('{"name": "a", "app": {"version": "4.1.0"}, "added": 1}', True),
        ('{"name": "b", "app": {"version": "4.1.0"}}', False),
        ('{"name": "a", "app": {"version": "4.0.2"}}', False),
        ('{"app": {"version": "4.1.0"}}', False),
    ],
    ids=["advanced", "beside a change", "gone back", "beside a loss"],
)
def test_a_version_may_advance_within_a_document(tmp_path: Path, new: str, is_harmless: bool) -> None:
    old = '{"name": "a", "app": {"version": "4.0.3"}}'
    volume = Volume(tmp_path, sql=f"INSERT INTO settings VALUES ('worker', '{old}');")

    comparison = volume.migrate(f"UPDATE settings SET value = '{new}' WHERE name = 'worker'")

    assert (not list_risks(comparison)) == is_harmless
