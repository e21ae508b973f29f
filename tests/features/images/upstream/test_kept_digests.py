"""An upstream tag keeps its digest for a stack until someone asks for a pull."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import RawTestServer

from lab.ports import a_free_port
from lab.signing import Repository, public_pem
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.features.images.upstream.resolver import TIMEOUT_S
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.images import IMAGE_PINS
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from tests.features.images.upstream.upstream_builders import Deployer, registry

NEWER = "has a newer image, which is not used. To get it, run 'swarmlet deploy --pull'."
HUB = '[[registry]]\nprefix = "docker.io"\nlocation = "{address}"\ninsecure = true\n'
SIGNER = "PUT /v1/policies/shop/signers/ci"
DEPLOYER = Principal(
    "token:ci", (AccessGrant(role=AccessRole.DEPLOYER, stacks=("shop",)),), find_withheld=withhold_no_stack
)


def move(repository: Repository, version: str = "moved") -> str:
    """Move the tag `1` to a new image, and return its pinned name."""
    repository.image = repository.push("1", version)
    return repository.pinned


async def deploy_all(deployer: Deployer, stack: str, services: dict[str, Any], **request: object) -> dict[str, str]:
    """Deploy a stack, and return the image of each service."""
    await deployer.change(f"PUT /v1/stacks/{stack}", compose=json.dumps({"services": services}), **request)
    return {name: deployer.state.services[f"{stack}.{name}"].value.spec.template.image for name in services}


@pytest.fixture
def name(repository: Repository) -> str:
    return f"{repository.name}:1"


async def test_an_unrelated_change_keeps_the_digest_and_names_the_newer_image(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    old = (await deployer.deploy(name)).image
    new = move(repository)

    assert (await deployer.deploy(name, NEWER, environment={"LOG": "debug"})).image == old
    _, plan = await deployer.send(name, "PUT /v1/dry-run/stacks/shop", pulls=True)
    assert plan["services"][0]["image"] == new
    assert (await deployer.deploy(name, NEWER)).image == old, "a plan pulls nothing"
    assert (await deployer.deploy(name, pulls=True)).image == new


async def test_a_pull_by_another_stack_moves_nothing_even_after_a_removal(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    old = (await deployer.deploy(name)).image
    new = move(repository)
    assert await deploy_all(deployer, "blog", {"web": {"image": name}}, pulls=True) == {"web": new}

    assert (await deployer.deploy(name, NEWER)).image == old
    await deployer.change("DELETE /v1/stacks/shop")
    assert (await deployer.deploy(name, NEWER)).image == old


async def test_a_new_stack_uses_the_cached_tag(deployer: Deployer, repository: Repository, name: str) -> None:
    old = (await deployer.deploy(name)).image
    move(repository)

    assert await deploy_all(deployer, "blog", {"web": {"image": name}}) == {"web": old}


async def test_a_new_or_renamed_service_gets_the_stack_s_digest(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    old = (await deployer.deploy(name)).image
    move(repository)
    await deploy_all(deployer, "blog", {"web": {"image": name}}, pulls=True)

    images = await deploy_all(deployer, "shop", {"front": {"image": name}, "worker": {"image": name}})

    assert images == {"front": old, "worker": old}


async def test_a_pull_applies_to_all_services_with_the_tag(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    services = {policy: {"image": name, "pull_policy": policy} for policy in ("missing", "always", "never")}
    assert await deploy_all(deployer, "shop", services) == dict.fromkeys(services, repository.pinned)
    new = move(repository)

    assert await deploy_all(deployer, "shop", services) == dict.fromkeys(services, new)


async def test_image_pull_moves_the_next_deploy_and_a_rollback_holds(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    old = (await deployer.deploy(name)).image
    new = move(repository)
    await deployer.change("POST /v1/images/pull", name=name)
    move(repository, "moved again")
    fixed = {"web": old.partition("@")[2]}
    assert await deploy_all(deployer, "shop", {"web": {"image": name}}, digests=fixed, pulls=True) == {"web": old}

    assert (await deployer.deploy(name, NEWER)).image == new

    await deployer.change("POST /v1/stacks/shop/rollback", to=1)
    assert deployer.state.services["shop.web"].value.spec.template.image == old
    await deployer.change("DELETE /v1/stacks/shop")
    assert (await deployer.deploy(name, NEWER)).image == old


async def test_an_earlier_image_pull_does_not_undo_a_newer_fixed_digest(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    await deployer.deploy(name)
    move(repository)
    await deployer.change("POST /v1/images/pull", name=name)
    newest = move(repository, "moved again")
    await deploy_all(deployer, "shop", {"web": {"image": name}}, digests={"web": newest.partition("@")[2]})

    assert (await deployer.deploy(name)).image == newest


async def test_a_deploy_after_a_rollback_keeps_the_old_image(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    old = (await deployer.deploy(name)).image
    move(repository)
    await deployer.deploy(name, pulls=True)

    await deployer.change("POST /v1/stacks/shop/rollback", to=1)

    assert (await deployer.deploy(name, NEWER, scale=2)).image == old


@pytest.mark.parametrize(
    ("keys", "interval_s"),
    [
        ({"pull_policy": "daily"}, 86400),
        ({"pull_policy": "weekly"}, 7 * 86400),
        ({"pull_policy": "every_1d12h"}, 36 * 3600),
        ({"pull_policy": "refresh", "pull_refresh_after": "90m"}, 5400),
    ],
)
async def test_a_periodic_policy_pulls_once_in_each_interval(
    deployer: Deployer, repository: Repository, name: str, keys: dict[str, str], interval_s: float
) -> None:
    async def age(seconds: float) -> None:
        (pin,) = deployer.state.tables[IMAGE_PINS].objects.values()
        await deployer.agent.consensus.submit(pin.build_update(pulled_at=pin.value.pulled_at - seconds))

    old = (await deployer.deploy(name, **keys)).image
    await age(interval_s)
    await deployer.deploy(name, **keys)  # finds nothing new, and starts the next interval
    new = move(repository)

    await age(interval_s - 600)
    assert (await deployer.deploy(name, NEWER, **keys)).image == old
    await age(600)
    assert (await deployer.deploy(name, **keys)).image == new


async def test_never_uses_the_cluster_s_image_and_ignores_a_request_to_pull(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    assert (await deployer.deploy(name, pull_policy="never")).image == name
    await deployer.change("POST /v1/images/pull", name=name)
    old = repository.pinned
    move(repository)

    template = await deployer.deploy(name, pull_policy="never", pulls=True)

    assert (template.image, template.pull_policy) == (old, PullPolicy.MISSING)


@pytest.mark.parametrize("is_signed", [False, True], ids=["unsigned", "signed"])
async def test_a_stalled_registry_does_not_hold_up_a_kept_image(
    deployer: Deployer, settings: Path, is_signed: bool
) -> None:
    with registry(settings, port=(port := a_free_port())) as (address, _):
        repository = Repository(address)
        if is_signed:
            repository.sign()
            await deployer.change(SIGNER, public_key=public_pem())
        deployed = await deployer.deploy(f"{repository.name}:1")

    async with RawTestServer(lambda _: asyncio.Event().wait(), port=port), asyncio.timeout(TIMEOUT_S / 4):
        assert await deployer.deploy(f"{repository.name}:1", "cached image" * is_signed) == deployed


async def test_the_kept_image_needs_the_signature_and_not_the_newer_one(
    deployer: Deployer, repository: Repository, name: str
) -> None:
    await deployer.deploy(name)
    new = move(repository)
    repository.sign()
    await deployer.change(SIGNER, public_key=public_pem())

    assert "has no signature" in await deployer.refusal(name, scale=2)
    template = await deployer.deploy(name, pulls=True)
    assert (template.image, template.signed_by) == (new, public_pem())


async def test_a_short_name_does_not_keep_the_image_of_another_registry(
    deployer: Deployer, repository: Repository, name: str, served: str, settings: Path
) -> None:
    await deployer.deploy(name)
    with (settings / "registries.conf").open("a") as conf:
        conf.write(HUB.format(address=served))
    short = name.removeprefix(f"{served}/")

    assert (await deployer.deploy(short)).image.startswith(f"docker.io/{short}@")


@pytest.mark.parametrize("is_dry_run", [False, True], ids=["deploy", "plan"])
@pytest.mark.parametrize("kind", ["full", "short", "signed"])
async def test_the_digests_of_an_earlier_result_reproduce_it(
    deployer: Deployer, repository: Repository, name: str, served: str, settings: Path, kind: str, is_dry_run: bool
) -> None:
    policies = list(PullPolicy)
    if kind == "short":
        (settings / "registries.conf").write_text(HUB.format(address=served))
        name = name.removeprefix(f"{served}/")
    elif kind == "signed":
        repository.sign()
        await deployer.change(SIGNER, public_key=public_pem())
    services = {}
    for policy in policies:
        services[policy.value] = ServiceSpec(name=policy.value, template=TaskTemplate(image=name, pull_policy=policy))
    spec = StackSpec(name="shop", services=services)
    first = await ImagePinner(deployer.agent, DEPLOYER, "shop").pin_stack(spec, is_dry_run=is_dry_run, digests={})
    digests = {service.name: service.template.image.partition("@")[2] for service in first.services.values()}
    move(repository)
    await deployer.change("POST /v1/images/pull", name=name)

    pinner = ImagePinner(deployer.agent, DEPLOYER, "shop", pulls=True)

    assert await pinner.pin_stack(spec, is_dry_run=False, digests=digests) == first


async def test_a_pin_is_collected_with_its_image(deployer: Deployer, repository: Repository, name: str) -> None:
    await deployer.deploy(name)
    await deployer.change("DELETE /v1/stacks/shop")
    new = move(repository)

    async def collect() -> None:
        for transaction in find_garbage(deployer.state, time.time() + 1, Retention(0, 0)).transactions:
            await deployer.agent.consensus.submit(transaction)

    await collect()

    assert not deployer.state.tables[IMAGE_PINS].objects
    assert (await deployer.deploy(name)).image == new
