"""The variables of an image are read from a real registry, or from the cluster's cache of it."""

import pytest

from lab.signing import Repository
from swarmlet.features.images.environment import read_image_environment
from swarmlet.features.images.services import ImageServices
from tests.api.api_builders import NODE
from tests.features.images.upstream.upstream_builders import Deployer


@pytest.mark.parametrize("is_index", [False, True])
async def test_variables_are_read_before_and_after_the_image_is_recorded(
    deployer: Deployer, repository: Repository, is_index: bool
) -> None:
    images = deployer.agent.get(ImageServices)
    if is_index:
        repository.wrap_in_index()

    unrecorded = await read_image_environment(images, repository.pinned, NODE)
    assert unrecorded is not None
    assert (unrecorded["VERSION"], deployer.state.image_manifests) == ("1", {})

    await deployer.deploy(f"{repository.name}:1")
    assert await read_image_environment(images, repository.pinned, NODE) == unrecorded


async def test_image_that_nobody_has_is_unknown(deployer: Deployer, repository: Repository) -> None:
    name = f"{repository.name}@sha256:{'0' * 64}"

    assert await read_image_environment(deployer.agent.get(ImageServices), name, NODE) is None
