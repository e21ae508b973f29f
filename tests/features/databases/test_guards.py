"""The containers that get a guard before their command."""

import shlex
import subprocess

import pytest

from swarmlet.features.databases.scripts import build_guard
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ImageDescription
from swarmlet.node.runtime.preludes import add_prelude, remove_prelude, resolve_command

IMAGE = ImageDescription(
    environment=("PG_MAJOR=16", "PGDATA=/data"), entrypoint=("docker-entrypoint.sh",), command=("postgres",)
)


def guard(command: str | None, entrypoint: str | None = None, image: ImageDescription = IMAGE) -> str:
    template = TaskTemplate(
        image="db",
        entrypoint=None if entrypoint is None else tuple(shlex.split(entrypoint)),
        command=None if command is None else tuple(shlex.split(command)),
    )
    return build_guard(resolve_command(template, image), image.environment)


@pytest.mark.parametrize(
    ("command", "entrypoint"),
    [
        ("postgres -c wal_level=logical", None),
        ("-c wal_level=logical", None),
        ("sh -c 'prepare --level=3 && exec docker-entrypoint.sh postgres -c wal_level=logical'", None),
        ("'exec postgres -c wal_level=logical'", "bash -ec"),
        ("postgres -c wal_level=logical", "/bin/start-postgres"),
        ("/usr/bin/postgres -c wal_level=logical", ""),
    ],
)
def test_a_server_is_guarded_with_its_own_settings(command: str, entrypoint: str | None) -> None:
    assert 'postgres --single -c wal_level=logical "$@"' in guard(command, entrypoint)


@pytest.mark.parametrize(
    ("command", "entrypoint"),
    [
        ("pg_dump postgres", None),
        ("psql -U postgres", None),
        ("sh -c 'chown postgres /backups && gosu postgres backup'", None),
        ("postgres", "backup.sh"),
        (None, "backup.sh"),
    ],
)
def test_a_tool_beside_the_server_is_not_guarded(command: str | None, entrypoint: str | None) -> None:
    assert guard(command, entrypoint) == ""


def test_another_image_is_not_guarded() -> None:
    assert guard("postgres", image=ImageDescription()) == ""


def test_the_guard_uses_the_directory_that_the_server_gets() -> None:
    assert "\ndirectory=/data\n" in guard(None)
    assert "\ndirectory=/other\n" in guard("postgres -D /other -c work_mem=9MB")


def test_a_prelude_runs_first_and_is_not_shown_as_the_command() -> None:
    template = add_prelude(TaskTemplate(image="db", entrypoint=("echo",), command=("a  b",)), "echo first")
    argv = (*(template.entrypoint or ()), *(template.command or ()))

    assert subprocess.check_output(argv, text=True, timeout=60) == "first\na  b\n"
    assert remove_prelude(argv) == ("echo", "a  b")
