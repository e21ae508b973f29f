"""A deploy is held if it removes running services or belongs to another project, but not for where it comes from."""

import asyncio
import json
import re
import shutil
from typing import Any

import pytest
from typer.testing import CliRunner

from swarmlet.main.cli import app
from swarmlet.model.secrets import STATE_KEYS
from tests.api.api_builders import cli_environment
from tests.features.deployments.plan.test_project_paths import Project, project  # noqa: F401
from tests.features.projects.test_origins import git

# ruff: noqa: F811 (the fixture is imported)

WEB = {"image": "shop:1", "ports": ["8080:80"], "environment": {"MODE": "live"}}
DATABASE = {"image": "store:1", "volumes": ["data:/data"]}
SHOP: dict[str, Any] = {"web": WEB, "mailer": {"image": "mailer:1"}, "db": DATABASE}
EDITED = SHOP | {"web": WEB | {"image": "shop:2", "environment": {"MODE": "debug"}}}
SWAPPED = SHOP | {"mailer": {"image": "postfix:1"}}
WITHOUT_MAILER = {"web": WEB, "db": DATABASE}


def write(project: Project, services: dict[str, Any]) -> None:
    project.write("compose.yaml", json.dumps({"services": services, "volumes": {"data": {}}}).encode())


async def find_risks(project: Project, services: dict[str, Any], *options: str) -> list[str]:
    """Deploy, and return the ids of the risks that hold it. The plan must have the same."""
    write(project, services)
    _, plan = await project.run("plan", *options)
    status, output = await project.run("deploy", "--detach", "--yes", *options)
    risk_ids = re.findall(r"^risk (\S+)", output, re.MULTILINE)
    assert status == (3 if risk_ids else 0), output
    assert re.findall(r"^risk (\S+)", plan, re.MULTILINE) == risk_ids
    return risk_ids


def commit(project: Project, message: str, remote: str = "") -> None:
    write(project, SHOP)
    git(project.folder, "init")
    git(project.folder, "add", ".")
    git(project.folder, "commit", f"--message={message}")
    if remote:
        git(project.folder, "remote", "add", "origin", remote)


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ({"wiki": {"image": "wiki:1"}, "db": DATABASE}, ["removes-services:mailer", "removes-services:web"]),
        (SHOP | {"web": WEB | {"image": "wiki:1"}}, ["other-project:shop"]),
        (SHOP | {"web": WEB | {"ports": ["8081:80"]}}, ["other-project:shop"]),
        (SHOP | {"web": WEB | {"command": "wiki", "environment": {"A": "1"}}}, ["other-project:shop"]),
        (SHOP, []),
        (EDITED, []),
        (SHOP | {"web": WEB | {"image": "ghcr.io/team/shop:1", "command": "serve"}, "new": {"image": "new"}}, []),
    ],
)
async def test_deploy_from_another_directory(project: Project, services: dict[str, Any], expected: list[str]) -> None:
    await find_risks(project, SHOP)
    project.move_to_copy()

    assert sorted(await find_risks(project, services)) == expected


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (SWAPPED, []),
        (WITHOUT_MAILER | {"sender": SHOP["mailer"]}, []),
        (WITHOUT_MAILER, ["removes-services:mailer"]),
    ],
    ids=["other image", "renamed", "removed"],
)
async def test_deploy_from_the_same_directory(project: Project, services: dict[str, Any], expected: list[str]) -> None:
    await find_risks(project, SHOP)

    assert await find_risks(project, services) == expected


@pytest.mark.parametrize("option", ["--profile", "-f"])
async def test_forgotten_option_is_held_until_it_is_approved(project: Project, option: str) -> None:
    job = {"image": "dump", "x-swarmlet": {"job": {"schedule": "0 3 * * *"}}}
    project.write("more.yaml", json.dumps({"services": {"dump": job}}).encode())
    services = SHOP | {"dump": job | {"profiles": ["more"]}} if option == "--profile" else SHOP
    await find_risks(project, services, option, "more" if option == "--profile" else str(project.folder / "more.yaml"))

    assert await find_risks(project, services) == ["removes-services:dump"]
    assert "shop.dump" in project.state.services
    await project.deploy("--accept-risk", "removes-services:dump")
    assert "shop.dump" not in project.state.services


async def test_twin_project_does_not_get_the_data(project: Project) -> None:
    await find_risks(project, {"bot": DATABASE | {"environment": {"SITE": "a.example.org"}}})
    project.move_to_copy()

    twin = {"bot": DATABASE | {"environment": {"SITE": "b.example.org"}}}
    assert await find_risks(project, twin) == ["other-project:shop"]


async def test_stopped_service_is_removed_unasked(project: Project) -> None:
    write(project, SHOP)
    await project.deploy("--no-start")

    assert await find_risks(project, WITHOUT_MAILER) == []


@pytest.mark.needs("git")
@pytest.mark.parametrize("options", [(), ("--depth=1",)], ids=["full", "shallow"])
async def test_clone_of_the_repository_may_change_anything(project: Project, options: tuple[str, ...]) -> None:
    commit(project, "first", remote="git@work:team/Shop.git")
    git(project.folder, "commit", "--allow-empty", "--message=second")
    await find_risks(project, SHOP)
    git(project.folder.parent, "clone", *options, f"file://{project.folder}", "ci")
    project.folder = project.folder.with_name("ci")
    git(project.folder, "remote", "set-url", "origin", "https://token@example.org/team/shop/")

    assert await find_risks(project, SWAPPED) == []


@pytest.mark.needs("git")
async def test_rewritten_history_is_no_other_repository(project: Project) -> None:
    commit(project, "first")
    await find_risks(project, SHOP)
    git(project.folder, "commit", "--amend", "--message=reworded")

    assert await find_risks(project, SWAPPED) == []


@pytest.mark.needs("git")
async def test_other_repository_is_held_even_at_the_same_path(project: Project) -> None:
    commit(project, "shop")
    await find_risks(project, SHOP)
    shutil.rmtree(project.folder)
    commit(project, "wiki")

    assert await find_risks(project, EDITED) == ["other-project:shop"]


@pytest.mark.needs("git")
async def test_other_project_of_the_same_repository_is_held(project: Project) -> None:
    commit(project, "first")
    await find_risks(project, SHOP)
    project.folder /= "wiki"

    assert await find_risks(project, SWAPPED) == ["other-project:shop"]


async def test_stack_whose_key_is_lost_is_repaired_unasked(project: Project) -> None:
    bot = DATABASE | {"command": "serve", "environment": {"SITE": "a.example.org"}}
    await find_risks(project, {"bot": bot, "mailer": SHOP["mailer"] | {"command": "send"}})
    for stored in list(project.state.tables[STATE_KEYS].objects.values()):
        await project.agent.consensus.submit(stored.build_delete())

    assert await find_risks(project, {"bot": bot, "mailer": SHOP["mailer"] | {"command": "send"}}) == []
    assert await find_risks(project, {"bot": bot, "new": {"image": "new"}}) == ["removes-services:mailer"]


async def deploy_implied(project: Project, services: dict[str, Any]) -> list[str]:
    """Deploy without naming the stack, and return the ids of the risks that hold it."""
    write(project, services)
    arguments = ["deploy", "--detach", "--no-snapshot", "-f", str(project.folder / "compose.yaml")]
    result = await asyncio.to_thread(CliRunner().invoke, app, arguments, env=cli_environment(project.api))
    risk_ids = re.findall(r"^risk (\S+)", result.output, re.MULTILINE)
    assert result.exit_code == (3 if risk_ids else 0), result.output
    return risk_ids


async def test_twin_directory_on_the_same_machine_is_held_unless_it_names_the_stack(project: Project) -> None:
    root = project.folder
    project.folder = root / "a" / "shop"
    assert await deploy_implied(project, SHOP) == []
    project.folder = root / "b" / "shop"

    assert await deploy_implied(project, EDITED) == ["other-project:shop"]
    assert await find_risks(project, EDITED) == []
    assert await deploy_implied(project, SHOP) == []


async def test_moved_directory_is_no_twin(project: Project) -> None:
    root = project.folder
    project.folder = root / "a" / "shop"
    assert await deploy_implied(project, SHOP) == []
    project.folder = (root / "a").rename(root / "b") / "shop"

    assert await deploy_implied(project, EDITED) == []
