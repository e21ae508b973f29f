"""A change of PostgreSQL's major version that is not converted is never deployed unasked. The registry is real."""

import json
from types import SimpleNamespace
from typing import Any

import pytest

from lab.signing import Repository
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from tests.api.api_builders import NODE, TOKEN
from tests.features.images.upstream.upstream_builders import Deployer, deployer, repository, served, settings

__all__ = ["deployer", "repository", "served", "settings"]


async def send(deployer: Deployer, image: str, **keys: object) -> tuple[int, Any]:
    database = {"image": image, "volumes": ["data:/data"], **keys}
    request = {"compose": json.dumps({"services": {"db": database}, "volumes": {"data": {}}}), "snapshot": False}
    status, text = await deployer.api.ask(TOKEN, "PUT /v1/stacks/shop", json=request)
    return status, json.loads(text)


async def deploy_old_version(deployer: Deployer, repository: Repository, volume_class: str = "local") -> None:
    """Deploy version 15 on a volume with data. Version 18 is published too, and uses another directory."""
    for version in ("15", "18"):
        repository.push(version, environment=[f"PG_MAJOR={version}", f"PGDATA=/data/{version}"])
    assert (await send(deployer, f"{repository.name}:15"))[0] == 200
    fields: Any = {"stack": "shop", "node": NODE, "volume_class": volume_class, "is_provisioned": True}
    await deployer.agent.consensus.submit(build_write(Volume(name="shop_data", id="1", created_at=0, **fields), None))


@pytest.mark.parametrize(
    ("directories", "risk", "words"),
    [(["15"], "converts-data", "DOWN while"), (["15", "18"], "detaches-data", "WITHOUT THE DATA")],
)
async def test_files_of_the_new_version_are_not_taken_for_the_converted_data(
    deployer: Deployer, repository: Repository, directories: list[str], risk: str, words: str
) -> None:
    async def read_database_version(_node: str, _ref: object, directory: str) -> str:
        return directory if directory in directories else ""

    deployer.agent.provide(SimpleNamespace(read_database_version=read_database_version), VolumeCalls)  # no node runs
    await deploy_old_version(deployer, repository)

    _, reply = await send(deployer, f"{repository.name}:18")

    assert reply["status"] == "held"
    assert [(found["id"], words in found["text"]) for found in reply["risks"]] == [(f"{risk}:shop_data", True)]


async def test_a_database_on_a_share_is_held(deployer: Deployer, repository: Repository) -> None:
    await deploy_old_version(deployer, repository, volume_class="network")

    _, reply = await send(deployer, f"{repository.name}:18")

    assert reply["status"] == "held" and "CANNOT READ ITS DATA" in str(reply["risks"])


async def test_an_image_whose_version_cannot_be_read_is_refused(deployer: Deployer, repository: Repository) -> None:
    await deploy_old_version(deployer, repository)

    status, reply = await send(deployer, "localhost/database:new", pull_policy="never")

    assert status == 422 and "version of PostgreSQL in the new image is unknown" in reply["detail"]
