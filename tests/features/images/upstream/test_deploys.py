"""Deploys pin their images: against a real registry that is up, down or private, and against the cluster's own."""

import asyncio
import json
import time
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from typer.testing import CliRunner

from lab.ports import a_free_port
from lab.registry import INSECURE, PASSWORD, USERNAME
from lab.signing import Repository, public_pem
from swarmlet.features.images.catalog.changes import build_manifest_record
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.catalog.manifests import compute_digest, parse_manifest
from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream import client as upstream_client
from swarmlet.features.images.upstream import location
from swarmlet.features.sessions.policy import admit_debug_container
from swarmlet.main.cli import app
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.images import REGISTRY_LOGINS, UNBUILT_DIGEST
from swarmlet.model.objects import Task
from swarmlet.model.spec import StackSpec
from swarmlet.model.transaction import Delete, Transaction
from swarmlet.node.exec.requests import DebugRequest
from swarmlet.node.registries.errors import UpstreamUnavailable
from swarmlet.node.runtime.interface import ImageUnavailable
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_scale
from tests.api.api_builders import TOKEN
from tests.features.images.upstream.upstream_builders import Deployer, registry

PLAN = "PUT /v1/dry-run/stacks/shop"
UNBUILT = f"swarmlet.internal/shop/web:latest@{UNBUILT_DIGEST}"
HUB = '[[registry]]\nprefix = "docker.io"\nlocation = "{address}"\ninsecure = true\n'
DEPLOYER_OF_SHOP = Principal(
    "token:ci", (AccessGrant(role=AccessRole.DEPLOYER, stacks=("shop",)),), find_withheld=withhold_no_stack
)


async def push(deployer: Deployer, name: str, version: str = "1") -> str:
    """Push an image without layers to the tag `1`, and return its pinned name."""
    repository, config = f"swarmlet.internal/{name}", json.dumps({"version": version}).encode()
    content = json.dumps(
        {"schemaVersion": 2, "config": {"digest": compute_digest(config), "size": len(config)}}
    ).encode()
    for blob in (config, content):
        await deployer.agent.get(ImageServices).distributor.add(repository, blob)
    manifest = parse_manifest(repository, content, "", time.time())
    assert (await deployer.agent.consensus.submit(build_manifest_record(deployer.state, manifest, ["1"]))).succeeded
    return f"{repository}:1@{manifest.digest}"


async def test_a_pulled_tag_is_a_new_revision_and_a_plan_records_nothing(
    deployer: Deployer, repository: Repository
) -> None:
    name = f"{repository.name}:1"
    _, plan = await deployer.send(name, PLAN)
    assert (plan["services"][0]["image"], deployer.state.image_manifests) == (repository.pinned, {})

    assert (await deployer.deploy(name)).image == repository.pinned
    assert find_image(deployer.state, name).platform == "linux/amd64"
    revision = deployer.state.revision
    await deployer.deploy(name)
    assert deployer.state.revision == revision

    repository.image = repository.push("1", "moved")
    assert (await deployer.deploy(name, pulls=True)).image == repository.pinned
    repository.image = repository.push("1", "moved again")
    assert (await deployer.deploy(name, pull_policy="always")).image == repository.pinned


async def test_a_cached_image_is_deployed_and_read_while_the_registry_is_down(
    deployer: Deployer, settings: Path
) -> None:
    read = deployer.agent.get(ImageServices).distributor.read_bytes
    with registry(settings) as (address, _):
        repository = Repository(address)
        image = repository.image["digest"]
        repository.wrap_in_index()
        await deployer.deploy(f"{repository.name}:1")
        layer = find_image(deployer.state, f"{repository.name}@{image}").blobs[-1].digest
        await read(repository.name, layer)

    _, plan = await deployer.send(f"{repository.name}:1", PLAN, pulls=True)
    assert "using the cluster's cached image" in plan["warnings"][0]
    assert (await deployer.deploy(f"{repository.name}:1")).image == repository.pinned
    assert (await deployer.deploy(f"{repository.name}:1", "connection refused", pulls=True)).image == repository.pinned
    assert (await deployer.deploy(repository.pinned)).image == repository.pinned
    for digest in (repository.image["digest"], image, layer):
        assert compute_digest(await read(repository.name, digest)) == digest
    assert (await deployer.deploy(f"{repository.name}:2", "was not resolved")).image == f"{repository.name}:2"


async def test_t8_4_a_stalled_registry_times_out(deployer: Deployer, settings: Path) -> None:
    async with RawTestServer(lambda _: asyncio.Event().wait()) as server:
        (settings / "registries.conf").write_text(INSECURE.format(address=f"127.0.0.1:{server.port}"))

        with pytest.raises(UpstreamUnavailable, match="did not respond in time"):
            await deployer.agent.get(ImageServices).resolver.resolve(f"127.0.0.1:{server.port}/web", timeout_s=0.2)


async def test_images_that_exist_only_on_the_nodes_cause_no_request(deployer: Deployer, settings: Path) -> None:
    async def inspect(name: str) -> None:
        if name != "loaded:1":
            raise ImageUnavailable(name, "it is not here")

    # A request would fail, and so cause a warning.
    (settings / "registries.conf").write_text(HUB.format(address="127.0.0.1:1"))
    deployer.agent.get(ImageServices).preloaded.inspect_local = inspect
    deployer.report(images=(image_name_hash("advertised:1"),))

    for name in ("localhost/web:1", "advertised:1", "loaded:1", "f" * 64):
        assert (await deployer.deploy(name)).image == name
    assert (await deployer.deploy("docker.io/shop/web", pull_policy="never")).image == "docker.io/shop/web"
    await deployer.deploy("absent:1", "was not resolved")
    deployer.report(runtime="process")
    assert (await deployer.deploy("docker.io/shop/web")).image == "docker.io/shop/web"


async def test_a_short_name_follows_its_tag_after_the_nodes_have_pulled_it(
    deployer: Deployer, served: str, settings: Path
) -> None:
    (settings / "registries.conf").write_text(HUB.format(address=served))
    repository = Repository(served)
    short = f"{repository.name}:1".removeprefix(f"{served}/")
    assert (await deployer.deploy(short)).image == f"docker.io/{short}@{repository.image['digest']}"
    deployer.report(images=(image_name_hash(short),))

    moved = repository.push("1", "moved")

    assert (await deployer.deploy(short, pulls=True)).image == f"docker.io/{short}@{moved['digest']}"
    assert (await deployer.deploy(f"{short}@{moved['digest']}")).image == f"docker.io/{short}@{moved['digest']}"


async def test_an_outage_neither_unpins_a_short_name_nor_hands_it_to_the_next_registry(
    deployer: Deployer, served: str, settings: Path
) -> None:
    (settings / "registries.conf").write_text(HUB.format(address=served))
    repository = Repository(served)
    short = f"{repository.name}:1".removeprefix(f"{served}/")
    deployed = await deployer.deploy(short)
    repository.push("1", "moved")

    searched = 'unqualified-search-registries = ["127.0.0.1:1"]\n' + INSECURE.format(address="127.0.0.1:1")
    (settings / "registries.conf").write_text(searched + HUB.format(address=served))

    assert await deployer.deploy(short, "keeping the deployed image", pulls=True) == deployed
    assert await deployer.deploy(short, "has a newer image") == deployed


async def test_a_wrong_architecture_is_refused_unless_the_service_avoids_those_nodes(
    deployer: Deployer, repository: Repository
) -> None:
    name = f"{repository.name}:1"
    deployer.report(architecture="aarch64")

    refusal = await deployer.refusal(name)

    assert "is built for linux/amd64, and cannot run on node1: use an image for linux/arm64" in refusal
    await deployer.deploy(name, platform="linux/amd64")
    repository.image = repository.push("1", "moved")
    repository.wrap_in_index(["amd64", "s390x"])
    assert "is built for linux/amd64, linux/s390x" in await deployer.refusal(name, pulls=True)


async def test_a_private_registry_needs_the_cluster_s_login(deployer: Deployer, settings: Path) -> None:
    async def cli(*arguments: str, password: str = "") -> str:
        environment = {"SWARMLET_ADDR": str(deployer.api.address), "SWARMLET_TOKEN": TOKEN}
        result = await asyncio.to_thread(CliRunner().invoke, app, ["image", *arguments], password, environment)
        return f"{result.output}{result.exception or ''}"

    port = a_free_port()
    with registry(settings, port=port) as (address, _):
        repository = Repository(address)
    login, name = ("login", address, "-u", USERNAME, "--password-stdin"), f"{repository.name}:1"
    with registry(settings, port=port, needs_login=True):
        assert f"swarmlet image login {address}" in await deployer.refusal(name)
        assert "rejects this user name and password" in await cli(*login, password="wrong")

        assert await cli(*login, password=f"{PASSWORD}\n") == f"logged in to {address} as {USERNAME}\n"

        assert (await deployer.deploy(name)).image == repository.pinned
        layer = find_image(deployer.state, name).blobs[-1]
        assert (
            await deployer.agent.get(ImageServices).distributor.ensure(repository.name, layer.digest)
            == layer.size_bytes
        )
        assert PASSWORD not in str(deployer.state.tables[REGISTRY_LOGINS].objects[address])
        assert (await cli("logins")).split()[-2:] == [address, USERNAME]
        await cli("logout", address)
        await deployer.deploy(name, "denies access", pulls=True)
    assert "could not be checked" in await cli(*login, password=PASSWORD)


async def test_a_pushed_image_must_exist_and_is_pinned_with_any_runtime(deployer: Deployer) -> None:
    deployer.report(runtime="process")
    assert "is not in the cluster's registry" in await deployer.refusal("swarmlet.internal/shop/web:1")

    pinned = await push(deployer, "shop/web")

    assert (await deployer.deploy("swarmlet.internal/shop/web:1", pull_policy="never")).image == pinned


async def test_only_a_plan_defers_the_scan_of_an_unbuilt_image(deployer: Deployer) -> None:
    await deployer.change("PATCH /v1/policies/shop", vulnerabilities={"action": "block"})

    status, plan = await deployer.send(UNBUILT, PLAN)

    assert status == 200, plan
    assert plan["warnings"] == ["shop.web: the deploy will scan its new image, and the policy may then reject it"]
    assert "build or push it" in await deployer.refusal(UNBUILT)
    assert "rule vulnerabilities" in await deployer.refusal(f"localhost/web@{UNBUILT_DIGEST}")


async def test_a_plan_says_that_an_image_must_be_built_before_it_is_signed(deployer: Deployer) -> None:
    await deployer.change("PUT /v1/policies/shop/signers/ci", public_key=public_pem())

    _, problem = await deployer.send(UNBUILT, PLAN)

    assert "web:latest needs a signature of ci, but it must first be built" in problem["detail"]


async def test_a_deploy_and_a_garbage_collection_invalidate_each_other(deployer: Deployer) -> None:
    old, submit = await push(deployer, "shop/web", "old"), deployer.agent.consensus.submit
    await push(deployer, "shop/web", "new")
    collection = find_garbage(deployer.state, time.time() + 1, Retention(0, 0))
    await deployer.deploy(old)
    assert not (await submit(collection.transactions[0])).succeeded

    stored = deployer.state.services["shop.web"]
    spec = StackSpec(name="shop", services={"web": stored.value.spec})
    deploy = ImagePinner(deployer.agent, DEPLOYER_OF_SHOP, "shop").protect(
        deployer.state, spec, stored.build_update(), ()
    )
    await submit(Transaction((), (Delete(find_image(deployer.state, old).key),)))
    assert not (await submit(deploy)).succeeded


async def test_another_stack_s_image_needs_the_permission_to_pull_it(deployer: Deployer) -> None:
    name, pinned = "swarmlet.internal/bank/api:1", await push(deployer, "bank/api")
    own = await deployer.api.issue("deployer", "shop")
    both = await deployer.api.issue("deployer", "shop", "bank", name="both")

    for existing, missing in ((name, name.replace("api", "none")), (pinned, pinned[:-64] + "0" * 64)):
        refusal = await deployer.refusal(existing, own)
        assert "it is another stack's" in refusal
        assert (await deployer.refusal(missing, own)).replace(missing, existing) == refusal
    assert "another stack's" in await deployer.refusal(name.replace("swarmlet", "SWARMLET"), own, pull_policy="never")

    assert (await deployer.deploy(name, token=both)).image == pinned
    await push(deployer, "bank/api", "2")
    assert (await deployer.deploy(name, token=own, scale=2)).image == pinned


async def test_a_debug_container_is_pinned_and_cannot_use_another_stack_s_image(deployer: Deployer) -> None:
    tools, foreign = await push(deployer, "shop/tools"), await push(deployer, "bank/api")
    task = Task.model_construct(id="a", service="shop.web", template=await deployer.deploy("localhost/web"))

    async def debug(image: str) -> str:
        return (
            await admit_debug_container(
                deployer.agent, DEPLOYER_OF_SHOP, task, DebugRequest(image=image, command=["sh"])
            )
        ).image

    assert await debug("swarmlet.internal/shop/tools:1") == tools
    with pytest.raises(AdmissionError, match="may not use"):
        await debug(foreign)


async def test_rules_see_the_name_as_written(deployer: Deployer, repository: Repository) -> None:
    repository.push("latest")
    await deployer.change("PATCH /v1/policies/shop", required=["no-latest"])

    assert "rule no-latest" in await deployer.refusal(f"{repository.name}:latest")
    task = Task.model_construct(id="a", service="shop.web", template=await deployer.deploy(f"{repository.name}:1"))
    assert build_scale(deployer.state, "shop.web", 2).operations
    debug = DebugRequest(image=f"{repository.name}:latest", command=["sh"])
    with pytest.raises(AdmissionError, match="rule no-latest"):
        await admit_debug_container(deployer.agent, DEPLOYER_OF_SHOP, task, debug)


async def test_requirements_need_a_written_digest_or_version_and_accept_a_build(
    deployer: Deployer, repository: Repository
) -> None:
    repository.push("latest")
    await deployer.change("PATCH /v1/policies/shop", required=["no-latest"])
    assert "names no version" in await deployer.refusal(repository.name)
    await deployer.change("PATCH /v1/policies/shop", required=["digest", "no-latest"])

    assert "has no digest" in await deployer.refusal(f"{repository.name}:1")
    await deployer.deploy(repository.pinned)
    await deployer.deploy((await push(deployer, "shop/web")).replace(":1@", ":latest@"))


async def test_an_image_that_its_registry_lacks_is_refused_unless_a_node_has_it(
    deployer: Deployer, repository: Repository
) -> None:
    """goharbor/harbor#20764."""
    loaded = f"{repository.name}:loaded"

    async def inspect(name: str) -> None:
        if name != loaded:
            raise ImageUnavailable(name, "it is not here")

    deployer.agent.get(ImageServices).preloaded.inspect_local = inspect
    revision = deployer.state.revision

    for name in (f"{repository.name}:typo", f"{repository.name}@sha256:{'1' * 64}"):
        assert "has no such image, and no node has it" in await deployer.refusal(name)
    assert "has no such image" in await deployer.refusal(loaded, pull_policy="always")
    assert deployer.state.revision == revision
    assert (await deployer.deploy(loaded)).image == loaded


async def test_a_blocking_scan_policy_refuses_every_unpinned_image(deployer: Deployer, settings: Path) -> None:
    (settings / "registries.conf").write_text(INSECURE.format(address="127.0.0.1:1"))
    await deployer.change("PATCH /v1/policies/shop", vulnerabilities={"action": "block"})

    for name in ("127.0.0.1:1/web:1", f"127.0.0.1:1/web@sha256:{'1' * 64}", "localhost/web:1"):
        assert "vulnerabilities of its image are unknown" in await deployer.refusal(name)


@pytest.mark.parametrize("status", [429, None], ids=["rate limit", "stall"])
async def test_a_cached_tag_is_deployed_while_the_registry_limits_or_stalls(
    deployer: Deployer, settings: Path, monkeypatch: pytest.MonkeyPatch, status: int | None
) -> None:
    """goharbor/harbor#19899 and #18270."""

    async def respond(_request: web.BaseRequest) -> web.Response:
        return web.Response(status=status) if status else await asyncio.Future()

    with registry(settings, port=(port := a_free_port())) as (address, _):
        repository = Repository(address)
        await deployer.agent.get(ImageServices).resolver.resolve(f"{repository.name}:1")
    monkeypatch.setattr(location, "RETRY_WAIT_S_MAX", 0.0)
    monkeypatch.setattr(upstream_client, "UPSTREAM_STALL_S", 0.2)

    async with RawTestServer(respond, port=port):
        assert (await deployer.deploy(f"{repository.name}:1", "cached image", pulls=True)).image == repository.pinned


async def test_a_tag_that_has_moved_only_for_another_platform_changes_nothing(
    deployer: Deployer, repository: Repository
) -> None:
    """crazy-max/diun#299."""
    name, image = f"{repository.name}:1", repository.image
    repository.wrap_in_index(["amd64", "s390x"])
    deployed = await deployer.deploy(name)

    repository.image = image
    repository.wrap_in_index(["amd64", "ppc64le"])
    assert await deployer.deploy(name, pulls=True) == deployed
    assert await deployer.deploy(name) == deployed, "and no newer image is announced"
    assert (await deployer.deploy(repository.pinned)).image == repository.pinned, "a written digest counts"

    repository.image = repository.push("1", "moved")
    assert (await deployer.deploy(name, pulls=True)).image == repository.pinned


async def test_a_service_records_the_architectures_of_its_image(deployer: Deployer, repository: Repository) -> None:
    async def deploy(name: str) -> tuple[str, ...] | None:
        await deployer.deploy(name, pull_policy="always")
        return deployer.state.services["shop.web"].value.spec.placement.architectures

    assert await deploy(f"{repository.name}:1") == ("amd64",)
    repository.image = repository.push("1", "moved")
    repository.wrap_in_index(["amd64", "arm64"])
    assert await deploy(f"{repository.name}:1") == ("amd64", "arm64")
    assert await deploy("localhost/web") is None


async def test_a_registry_that_stalls_delays_no_other(
    deployer: Deployer, repository: Repository, settings: Path
) -> None:
    resolve = deployer.agent.get(ImageServices).resolver.resolve
    async with RawTestServer(lambda _: asyncio.Event().wait()) as server:
        with (settings / "registries.conf").open("a") as conf:
            conf.write(INSECURE.format(address=f"127.0.0.1:{server.port}"))
        stalled = [asyncio.create_task(resolve(f"127.0.0.1:{server.port}/web:{number}")) for number in range(40)]
        await asyncio.sleep(0)

        assert (await resolve(f"{repository.name}:1")).name == repository.pinned

        assert not any(task.done() for task in stalled)
        for task in stalled:
            task.cancel()
        await asyncio.wait(stalled)


async def test_a_pull_warns_of_an_image_that_no_node_can_run(deployer: Deployer, repository: Repository) -> None:
    repository.wrap_in_index(["s390x"])

    _, text = await deployer.api.ask(TOKEN, "POST /v1/images/pull", json={"name": f"{repository.name}:1"})

    assert json.loads(text)["warnings"] == ["no node can run it, because it is built for linux/s390x"]
