"""A deploy is refused if it demands a dump that would fail in every backup."""

import json
from typing import Any

import pytest

from tests.features.deployments.plan.test_project_paths import Project, project  # noqa: F401

# ruff: noqa: F811 (the fixture is imported)

DATABASE = {"image": "postgres:17", "volumes": ["data:/data"]}
TWO_VOLUMES = DATABASE | {"volumes": ["data:/data", "other:/other"]}
DUMP = {"method": "postgres"}
HOOK = {"method": "hook", "dump": "dump", "load": "load"}
FILE_ON_VOLUME = DATABASE | {"environment": {"POSTGRES_PASSWORD_FILE": "/data/password"}}


def build_app(mount: str) -> dict[str, Any]:
    return {"image": "app:1", "volumes": [mount]}


async def deploy(project: Project, services: dict[str, Any], backup: object, other: object = True) -> tuple[int, str]:
    volumes = {"data": {"x-swarmlet": {"backup": backup}}, "other": {"x-swarmlet": {"backup": other}}}
    project.write("compose.yaml", json.dumps({"services": services, "volumes": volumes}).encode())
    status, output = await project.run("deploy", "--detach", "--yes")
    return status, " ".join(output.split())


@pytest.mark.parametrize(
    ("services", "backup", "cause"),
    [
        ({"db": TWO_VOLUMES}, DUMP, "covers one volume, but its service writes to shop_data, shop_other"),
        ({"db": DATABASE, "app": build_app("data:/data")}, DUMP, "does not cover what other services write"),
        ({"db": DATABASE}, DUMP | {"service": "app"}, "needs one service that writes"),
        ({"one": build_app("data:/data"), "two": build_app("data:/data")}, HOOK, "name it in 'backup.service'"),
        ({"db": FILE_ON_VOLUME}, DUMP, "The server needs /data/password"),
    ],
    ids=["two-volumes", "two-writers", "unknown-service", "hook-of-two-writers", "file-on-volume"],
)
async def test_a_dump_that_cannot_work_is_refused(
    project: Project, services: dict[str, Any], backup: object, cause: str
) -> None:
    status, output = await deploy(project, services, backup)

    assert status and "Every backup of shop_data would fail" in output and cause in output, output


@pytest.mark.parametrize(
    ("services", "backup", "other"),
    [
        ({"db": DATABASE, "app": build_app("other:/other")}, DUMP, True),
        ({"db": DATABASE, "app": build_app("data:/data:ro")}, DUMP, True),
        ({"db": TWO_VOLUMES}, DUMP, False),
        ({"db": TWO_VOLUMES}, HOOK, True),
        ({"db": TWO_VOLUMES}, {"method": "auto"}, True),
        ({"db": FILE_ON_VOLUME}, HOOK, True),
    ],
    ids=["volume-of-another-service", "reader", "volume-left-out", "hook", "automatic", "hook-with-file"],
)
async def test_a_method_that_can_work_is_deployed(
    project: Project, services: dict[str, Any], backup: object, other: object
) -> None:
    status, output = await deploy(project, services, backup, other)

    assert status == 0, output
