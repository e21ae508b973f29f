"""A temporary container gets the files that its server needs, or the service is refused with a remedy."""

from typing import Any

import pytest

from swarmlet.features.databases.temporary import INIT_SCRIPTS, build_temporary_template, explain_missing_file
from swarmlet.model.spec import Mount, MountKind, TaskTemplate

DATA = "/var/lib/data"
NEEDS = [
    ("/keys", {"environment": {"POSTGRES_PASSWORD_FILE": "/keys/password"}}),
    ("/keys", {"environment": {"MARIADB_ROOT_PASSWORD_FILE": "/keys/root/password"}}),
    ("/keys", {"command": ("postgres", "-c", "ssl_key_file=/keys/server.key")}),
    ("/keys", {"command": ("sh", "-c", "exec mysqld --ssl-ca=/keys/ca.pem")}),
    ("/etc/pg.conf", {"command": ("--config-file=/etc/pg.conf",)}),
    ("/scripts", {"entrypoint": ("/scripts/start",)}),
    ("/etc/mysql/conf.d", {}),
]


def describe(kind: MountKind, target: str, **fields: Any) -> TaskTemplate:
    data = Mount(kind=MountKind.VOLUME, source="data", target=DATA)
    return TaskTemplate(image="db", mounts=(data, Mount(kind=kind, source="/srv/other", target=target)), **fields)


def list_mounts(template: TaskTemplate, *, keeps_image_scripts: bool = True) -> list[tuple[MountKind, str, bool]]:
    temporary = build_temporary_template(template, DATA, keeps_image_scripts=keeps_image_scripts)
    return [(mount.kind, mount.target, mount.read_only) for mount in temporary.mounts if mount.target != DATA]


@pytest.mark.parametrize(("target", "fields"), NEEDS)
def test_a_needed_host_path_becomes_read_only(target: str, fields: dict[str, Any]) -> None:
    template = describe(MountKind.BIND, target, **fields)

    assert list_mounts(template) == [(MountKind.BIND, target, True)]
    assert explain_missing_file(template) == ""


@pytest.mark.parametrize(("target", "fields"), NEEDS)
def test_a_needed_volume_is_an_obstacle(target: str, fields: dict[str, Any]) -> None:
    assert f"does not get the volume at {target}." in explain_missing_file(describe(MountKind.VOLUME, target, **fields))


@pytest.mark.parametrize("kind", [MountKind.BIND, MountKind.VOLUME])
def test_a_place_for_output_is_left_out(kind: MountKind) -> None:
    command = ("--slow-query-log-file=/logs/slow", "--pid-file=/logs/pid")
    template = describe(kind, "/logs", command=command, environment={"LOG_FILE": "/logs/all"})

    assert (list_mounts(template), explain_missing_file(template)) == ([], "")


def test_a_file_beside_the_data_is_in_a_copy_but_not_in_an_empty_volume() -> None:
    template = describe(MountKind.TMPFS, "/tmp", command=("-c", f"ssl_cert_file={DATA}/server.crt"))

    assert explain_missing_file(template, DATA) == ""
    assert f"needs {DATA}/server.crt" in explain_missing_file(template)


@pytest.mark.parametrize("kind", MountKind)
def test_an_empty_directory_hides_all_init_scripts(kind: MountKind) -> None:
    template = describe(kind, f"{INIT_SCRIPTS}/")

    assert list_mounts(template, keeps_image_scripts=False) == [(MountKind.TMPFS, str(INIT_SCRIPTS), False)]


def test_an_init_script_that_every_start_reads_is_an_obstacle() -> None:
    template = TaskTemplate(image="db", command=(f"--init-file={INIT_SCRIPTS}/users.sql",))

    assert "Mount that file elsewhere" in explain_missing_file(template)
