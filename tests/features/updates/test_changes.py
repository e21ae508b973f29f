"""What an update changes in a stack, and what later deploys and rollbacks make of it. The registry is real."""

import json
from base64 import b64encode
from typing import Any

import pytest

from lab.signing import Repository
from swarmlet.features.deployments.plan.inputs import load_inputs
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.updates.core.watches import DAY_S
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.diff import diff_service_specs
from swarmlet.workloads.encryption.variables import decrypt_variables
from tests.api.api_builders import TOKEN
from tests.features.updates.test_updater import PATCHES, SHOP, Leader, leader

__all__ = ["leader"]


@pytest.fixture
def name(repository: Repository) -> str:
    """The name of a repository with the versions 1.0.0 and 1.0.1."""
    repository.push("1.0.0")
    repository.push("1.0.1")
    return repository.name


async def deploy(leader: Leader, services: dict[str, Any], top_level: Any = None, **request: Any) -> None:
    compose = json.dumps({"services": services, **PATCHES, **(top_level or {})})
    await leader.deployer.change("PUT /v1/stacks/shop", compose=compose, **request)
    await leader.end(DeploymentStatus.HEALTHY)


async def activate(leader: Leader) -> None:
    """Plan the waiting update again, as the leader does after its rehearsal, and let it become healthy."""
    agent = leader.deployer.agent
    state = leader.deployer.state
    stored = state.deployments[SHOP][leader.list_updates()[-1].number]
    planner = await Planner.load(agent, SHOP, load_inputs(state, agent.vault, stored.value, agent.clocks.now()))
    step = await planner.build_step(stored.value.model_copy(update={"rehearsal": None}), stored)
    await agent.consensus.submit(step.transaction)
    await leader.end(DeploymentStatus.HEALTHY)


async def set_variables(leader: Leader, **values: str) -> None:
    await leader.deployer.change("PATCH /v1/stacks/shop/env", values=values)


def get_variables(leader: Leader) -> dict[str, str]:
    return decrypt_variables(leader.deployer.state, leader.deployer.agent.vault, SHOP)


def get_specs(leader: Leader) -> dict[str, ServiceSpec]:
    return {service.spec.name: service.spec for service in list_services(leader.deployer.state, SHOP)}


async def test_an_update_keeps_everything_but_the_images(leader: Leader, name: str) -> None:
    web = {"image": f"{name}:0", "env_file": "web.env", "secrets": ["file", "variable"], "configs": ["inline"]}
    services = {
        "web": web | {"environment": {"HOST": "$HOST"}, "volumes": ["data:/data"], "pull_policy": "always"},
        "extra": {"extends": {"file": "base.yaml", "service": "base"}, "profiles": ["on"], "pull_policy": "never"},
        "unused": {"image": f"{name}:1.0.0", "profiles": ["off"]},
    }
    top_level = {
        "include": ["jobs.yaml"],
        "volumes": {"data": {}},
        "secrets": {"file": {"file": "key"}, "variable": {"environment": "TOKEN"}},
        "configs": {"inline": {"content": "host=$HOST"}},
    }
    files = {
        "web.env": "TZ=Europe/London\n",
        "base.yaml": f"services:\n  base:\n    image: {name}:1.0.0\n",
        "jobs.yaml": f"services:\n  job:\n    image: {name}:1.0.0\n    deploy: {{mode: replicated-job}}\n",
    }
    override = {"filename": "override.yaml", "compose": f"services:\n  web:\n    image: {name}:1.0.0\n"}
    inputs = {"variables": {"HOST": "shop", "TOKEN": "hunter22"}, "contents": {"key": b64encode(b"key").decode()}}
    await deploy(leader, services, top_level, files=files, overrides=[override], profiles=["on"], **inputs)
    before = get_specs(leader)

    await leader.run()
    await activate(leader)

    after = get_specs(leader)
    changes = {key: [field.key for field in diff_service_specs(before[key], after[key])] for key in after}
    assert changes == {"web": ["image"], "extra": ["image"], "job": ["image"]}


async def test_a_variable_that_is_set_while_an_update_waits_is_not_deployed_with_it(leader: Leader, name: str) -> None:
    await set_variables(leader, MODE="old")
    await deploy(leader, {"web": {"image": f"{name}:1.0.0", "environment": {"MODE": "$MODE"}}})
    await leader.run()

    await set_variables(leader, MODE="unrehearsed")

    with pytest.raises(AdmissionError, match="would also change web"):
        await activate(leader)


async def test_a_stored_version_follows_its_update_and_the_rollback(
    leader: Leader, name: str, repository: Repository
) -> None:
    await set_variables(leader, V="1.0.0")
    await deploy(leader, {"web": {"image": f"{name}:$V"}})
    await leader.run()
    await set_variables(leader, UNRELATED="1")
    await activate(leader)
    await leader.run()
    assert get_variables(leader)["V"] == "1.0.1"

    await leader.deployer.change("POST /v1/stacks/shop/rollback", to=1)
    await leader.end(DeploymentStatus.HEALTHY)
    await leader.run()
    assert get_variables(leader)["V"] == "1.0.0"

    repository.push("1.0.2")
    leader.skipped_s = 8 * DAY_S
    await leader.run()
    assert leader.list_messages() == ["from 1.0.0 to 1.0.1", "from 1.0.0 to 1.0.2"]


async def test_a_stored_version_that_a_user_sets_back_stays(leader: Leader, name: str) -> None:
    await set_variables(leader, V="1.0.0")
    await deploy(leader, {"web": {"image": f"{name}:$V"}})
    await leader.run()
    await activate(leader)
    await leader.run()

    await set_variables(leader, V="1.0.0")
    await leader.run()

    assert get_variables(leader)["V"] == "1.0.0"


@pytest.mark.parametrize(("tag", "risks"), [("latest", []), ("1.0.0", ["downgrades:web"])])
async def test_the_old_files_keep_a_new_digest_and_are_held_behind_a_new_version(
    leader: Leader, name: str, repository: Repository, tag: str, risks: list[str]
) -> None:
    repository.push("latest")
    await leader.deploy(f"{name}:{tag}", **PATCHES)
    repository.push("latest", "rebuilt")
    await leader.run()
    await activate(leader)
    updated_image = get_specs(leader)["web"].template.image

    _, reply = await leader.deployer.send(f"{name}:{tag}", token=TOKEN, **PATCHES)

    assert [risk["id"] for risk in reply["risks"]] == risks
    assert get_specs(leader)["web"].template.image == updated_image


async def test_a_stopped_service_that_holds_up_an_update_is_a_problem(leader: Leader, name: str) -> None:
    await deploy(leader, {"web": {"image": f"{name}:1.0.0"}, "tool": {"image": f"{name}:1.0.1"}})
    await leader.deployer.change("POST /v1/stacks/shop/stop", services=["tool"])
    (problem,) = (await leader.run()).problems
    assert "tool is stopped" in problem and leader.list_updates() == []

    await leader.deployer.change("POST /v1/stacks/shop/stop", services=["web"])

    assert list((await leader.run()).problems) == []


async def test_a_version_that_one_service_has_taken_is_still_new_to_another(
    leader: Leader, name: str, repository: Repository
) -> None:
    repository.push("1.0.2")
    await deploy(leader, {"web": {"image": f"{name}:1.0.0"}, "tool": {"image": f"{name}:1.0.1"}})

    for _ in range(2):
        await leader.run()
        await activate(leader)

    assert {spec.image_as_written for spec in get_specs(leader).values()} == {f"{name}:1.0.2"}


async def test_files_that_follow_an_update_replace_no_edit(leader: Leader, name: str) -> None:
    await leader.deploy(f"{name}:1.0.0", **PATCHES)
    await leader.run()
    await activate(leader)

    _, reply = await leader.deployer.send(f"{name}:1.0.1", environment={"NEW": "1"}, **PATCHES)

    assert reply["risks"] == []


async def test_a_service_that_keeps_its_group_from_updating_itself_is_named(leader: Leader, name: str) -> None:
    tool = {"image": f"{name}:1.0.0", "x-swarmlet": {"auto_update": "off"}}
    await deploy(leader, {"web": {"image": f"{name}:1.0.0"}, "tool": tool})

    await leader.run()

    assert [row["remark"] for row in await leader.list_rows()] == ["not automatic, because of the auto_update of tool"]
    assert leader.list_updates() == []
