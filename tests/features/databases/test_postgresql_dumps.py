"""The scripts that dump and load PostgreSQL, with real servers and without containers."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from lab.database_servers import AS_NOBODY
from lab.ports import a_free_port
from lab.workspace import Workspace
from swarmlet.features.databases.engines.postgresql.dumps import DUMP, LOAD
from swarmlet.features.databases.interface import NEEDS_RESTART

pytestmark = [pytest.mark.full, pytest.mark.root]
TIMEOUT_S = 120.0
# The row can be loaded only while the library is preloaded, and not at all if a standby must confirm it.
SETTINGS = """
ALTER SYSTEM SET shared_preload_libraries = 'pg_stat_statements';
ALTER SYSTEM SET synchronous_standby_names = 'absent';
"""
TABLE = """
SET synchronous_commit = local;
CREATE TABLE orders (id int CHECK (current_setting('pg_stat_statements.max') <> ''));
INSERT INTO orders VALUES (7);
"""


class Server:
    """A new cluster, with the variables that its container would have."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        self._variables = {"PATH": f"{programs}:{os.defpath}", "PGDATA": str(directory)}
        self._variables |= {"SWARMLET_VOLUME": _find_mount(directory.parent), "SWARMLET_IS_AUTOMATIC": ""}
        self.run("initdb --no-sync --username=postgres --no-locale").check_returncode()

    def run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        argv = (*AS_NOBODY, "sh", "-ec", script)
        return subprocess.run(
            argv,
            input=stdin,
            env=self._variables,
            cwd="/",
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def query(self, sql: str) -> str:
        done = self.run('psql -XAtq -h "$PGDATA" -p "$(sed -n 4p "$PGDATA/postmaster.pid")" -U postgres', sql)
        assert not done.stderr
        return done.stdout.strip()

    @contextmanager
    def serving(self) -> Iterator[None]:
        options = f"-F -h 127.0.0.1 -p {a_free_port()} -k {self._directory}"
        self.run(f"pg_ctl start -l {self._directory}.log -o '{options}'").check_returncode()
        try:
            yield
        finally:
            self.run("pg_ctl stop")


def _find_mount(path: Path) -> str:
    return str(next(place for place in (path, *path.parents) if place.is_mount()))


@pytest.fixture
def directory() -> Iterator[Path]:
    if not list(Path("/usr/lib/postgresql").glob("*/bin")):
        pytest.skip("needs a Debian package: apt-get install postgresql")
    with closing(Workspace.create()) as workspace:
        shutil.chown(workspace.path, "nobody")
        yield workspace.path


def test_a_load_has_the_settings_of_extensions_and_leaves_the_original_ones(directory: Path) -> None:
    source, target = Server(directory / "source"), Server(directory / "target")
    with source.serving():
        source.query(SETTINGS)
    with source.serving():
        source.query(TABLE)
        dump = source.run(DUMP)
    assert dump.returncode == 0, dump.stderr

    with target.serving():
        first = target.run(LOAD, dump.stdout)
    with target.serving():
        second = target.run(LOAD, dump.stdout)

    assert (first.returncode, second.returncode) == (NEEDS_RESTART, 0), first.stderr + second.stderr
    with target.serving():
        restored = target.query("TABLE orders; SHOW synchronous_standby_names; SHOW max_worker_processes")
    assert restored.split() == ["7", "absent", "8"]
