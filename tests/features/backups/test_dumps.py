"""The built-in dumps ask the container's own server, and only if a temporary container could load the result."""

import os
import subprocess
from pathlib import Path

import pytest

from swarmlet.features.backups import dumps
from swarmlet.features.backups.calls import Database
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.databases.interface import Command
from swarmlet.model.backups import BackupMethod, BackupPolicy, BackupRun
from swarmlet.model.ids import ServiceId
from swarmlet.model.spec import Mount, MountKind, TaskTemplate

# Each prints where a real client would connect, and ends the script, since no server runs.
CLIENTS = {
    "pg_isready": 'echo "port $PGPORT" >>"$CALLS"; printf "1\\n\\n\\n5433\\n/sockets\\n" >"$PGDATA/postmaster.pid"',
    "psql": 'echo "$PGHOST:$PGPORT" >>"$CALLS"; exit 1',
    "mariadb": 'case "$*" in *--host=localhost*) MYSQL_HOST=socket ;; esac; echo $MYSQL_HOST >>"$CALLS"; kill $SCRIPT',
}


def describe(template: TaskTemplate) -> Database:
    return Database(service=ServiceId("shop.db"), template=template, target="/data", policy=BackupPolicy())


@pytest.mark.parametrize(
    ("method", "address"), [(BackupMethod.POSTGRES, "/sockets:5433"), (BackupMethod.MYSQL, "socket")]
)
def test_a_load_finds_its_own_server(tmp_path: Path, method: BackupMethod, address: str) -> None:
    for name, script in CLIENTS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    calls = tmp_path / "calls"
    variables = {"PATH": f"{tmp_path}:{os.defpath}", "CALLS": str(calls), "PGDATA": str(tmp_path)}
    shared_with_clients = {"PGHOST": "db", "MYSQL_HOST": "db"}
    script = dumps.build_load_command(method, describe(TaskTemplate(image="db"))).argv[-1]

    argv = ("sh", "-ec", f"export SCRIPT=$$; {script}")
    subprocess.run(argv, input=b"", env=variables | shared_with_clients, timeout=60, check=False)

    assert calls.read_text().splitlines()[-1] == address


async def test_no_dump_is_made_that_could_not_be_loaded() -> None:
    keys = Mount(kind=MountKind.VOLUME, source="keys", target="/keys", read_only=True)
    template = TaskTemplate(image="db", mounts=(keys,), environment={"POSTGRES_PASSWORD_FILE": "/keys/password"})
    run = BackupRun.model_construct(method=BackupMethod.POSTGRES, is_automatic=True)

    async def execute(_command: Command, _write: dumps.Write) -> None:
        pytest.fail("the dump has begun")

    async def write(_chunk: bytes) -> None:
        pass

    with pytest.raises(BackupFailed, match=r"could not be restored.*needs /keys/password"):
        await dumps.dump(execute, run, describe(template), write)
