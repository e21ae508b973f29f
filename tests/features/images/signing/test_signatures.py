"""Image signatures in a real registry: at admission, and when a node verifies them again."""

import asyncio
import json
import os
import subprocess
from pathlib import Path

import pytest

from lab import conda_tools
from lab.signing import FORGERIES, OTHER_KEY, Repository, public_pem, signature_of
from swarmlet.features.images.catalog.queries import closure_of
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.signing.signatures import (
    ImageUnverified,
    describe_payload_mismatch,
    is_signed_by,
    select_signature,
)
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.features.images.upstream.signature_discovery import find_signatures
from swarmlet.model.image_reference import ImageReference
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.api.api_builders import TOKEN
from tests.features.images.upstream.upstream_builders import Deployer, registry

SIGNER = "PUT /v1/policies/_cluster/signers/ci"


async def verify(repository: Repository) -> str:
    image = ImageReference.parse(repository.pinned)
    async with UpstreamRegistries(OutboundRules(), dict).open(image, lambda _: None) as client:
        return select_signature(await find_signatures(client.fetch, image.digest), image, image.digest, [public_pem()])[
            0
        ]


@pytest.mark.parametrize("name", FORGERIES)
async def test_t8_1_a_forgery_is_refused(repository: Repository, name: str) -> None:
    forge, why = FORGERIES[name]
    forge(repository)

    with pytest.raises(ImageUnverified, match=why):
        await verify(repository)


async def test_t8_1_a_signature_for_one_tag_does_not_vouch_for_another(repository: Repository) -> None:
    repository.sign(repository.payload(f"{repository.name}:0.9"))

    with pytest.raises(ImageUnverified, match="another tag"):
        await verify(repository)


async def test_a_bundle_on_an_index_covers_its_platforms(repository: Repository) -> None:
    repository.wrap_in_index()
    repository.sign_as_bundle()

    assert await verify(repository) == public_pem()


def test_a_simple_signature_that_cosign_made_is_accepted() -> None:
    recorded = json.loads(Path(__file__).with_name("signed_by_cosign.json").read_text())
    image, payload = ImageReference.parse(recorded["image"]), recorded["payload"].encode()

    assert is_signed_by(recorded["key"], payload, recorded["signature"])
    assert describe_payload_mismatch(payload, image, image.digest) == ""


async def test_a_signed_tag_is_stored_as_its_digest_with_the_key(deployer: Deployer, repository: Repository) -> None:
    await deployer.change(SIGNER, public_key=public_pem())
    assert "the registry has no signature" in await deployer.refusal(f"{repository.name}:1")
    repository.attach(repository.layer(), repository.layer(signature=signature_of(repository.payload(), OTHER_KEY)))

    template = await deployer.deploy(f"{repository.name}:1")

    assert (template.image, template.signed_by) == (repository.pinned, public_pem())
    assert await deployer.deploy(repository.pinned) == template
    repository.attach()
    assert "the registry has no signature" in await deployer.refusal(repository.pinned, scale=2)


async def test_t8_2_a_node_verifies_the_recorded_signature_without_the_registry(
    deployer: Deployer, settings: Path
) -> None:
    await deployer.change(SIGNER, public_key=public_pem())
    resolver = deployer.agent.get(ImageServices).resolver
    with registry(settings) as (address, _):
        signed, unsigned = Repository(address), Repository(address)
        signed.sign_as_bundle()
        template = await deployer.deploy(f"{signed.name}:1")
        await resolver.resolve(unsigned.pinned)
        prefetched = Repository(address)
        prefetched.sign()
        manifest = (await resolver.resolve(f"{prefetched.name}:1")).manifest
        await resolver.cache_signatures(manifest)
        for digest in closure_of(deployer.state, manifest, with_referrers=True):
            await deployer.agent.get(ImageServices).distributor.ensure(prefetched.name, digest)

    await resolver.verify_signature(signed.pinned, public_pem())
    for name, key in ((signed.pinned, public_pem(OTHER_KEY)), (unsigned.pinned, public_pem())):
        with pytest.raises(ImageUnverified):
            await resolver.verify_signature(name, key)
    assert await deployer.deploy(f"{signed.name}:1", "cached image") == template
    assert "needs a signature" in await deployer.refusal(unsigned.pinned)
    assert (await deployer.deploy(f"{prefetched.name}:1", "cached image")).signed_by == public_pem()


async def test_t8_5_names_and_settings_that_avoid_verification_are_rejected(
    deployer: Deployer, repository: Repository
) -> None:
    repository.sign()
    await deployer.change(SIGNER, public_key=public_pem(), images=repository.name)
    for image in ("shop/web:1", "f" * 64, "sha256:" + "f" * 64):
        assert "names no registry" in await deployer.refusal(image)
    assert (await deployer.deploy("localhost/other/web:1")).signed_by == ""
    assert "remove 'pull_policy'" in await deployer.refusal(repository.pinned, pull_policy="never")
    await deployer.deploy(repository.pinned)
    assert stacks.build_scale(deployer.state, "shop.web", 2).operations

    await deployer.change(SIGNER, public_key=public_pem(OTHER_KEY))

    with pytest.raises(AdmissionError, match="needs a signature"):
        stacks.build_scale(deployer.state, "shop.web", 3)
    assert stacks.build_restart(deployer.state, "shop.web", "other").operations


@pytest.mark.full
@pytest.mark.parametrize("is_pushed", [False, True], ids=["upstream", "pushed"])
@pytest.mark.parametrize("is_bundle", [False, True], ids=["simple", "bundle"])
async def test_real_cosign_signs_an_image_that_is_then_admitted(
    deployer: Deployer, repository: Repository, tmp_path: Path, is_pushed: bool, is_bundle: bool
) -> None:
    if reason := conda_tools.why_unavailable("cosign") or conda_tools.why_unavailable("crane"):
        pytest.skip(reason)
    environment = os.environ | {"HOME": str(tmp_path), "COSIGN_PASSWORD": "", "https_proxy": "http://127.0.0.1:1"}
    environment["no_proxy"] = environment["NO_PROXY"] = "127.0.0.1"

    async def run(program: str, *arguments: str) -> None:
        command = [conda_tools.install(program), *arguments]
        done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, env=environment, capture_output=True)
        assert done.returncode == 0, done.stderr.decode()

    signed_as = name = f"{repository.name}:1"
    if is_pushed:
        signed_as, name = f"{deployer.api.address}/shop/web:1", "swarmlet.internal/shop/web:1"
        await run("crane", "auth", "login", str(deployer.api.address), "-u", "ci", "-p", TOKEN)
        await run("crane", "copy", repository.pinned, signed_as)
    await run("cosign", "generate-key-pair")
    key = (tmp_path / "cosign.pub").read_text()
    await deployer.change(SIGNER, public_key=key)
    assert "has no signature" in await deployer.refusal(name)

    options = [
        "--use-signing-config=false",
        "--tlog-upload=false",
        *([] if is_bundle else ["--new-bundle-format=false"]),
    ]
    await run("cosign", "sign", "--yes", "--key", "cosign.key", *options, signed_as)

    template = await deployer.deploy(name)
    assert (template.image, template.signed_by) == (f"{name}@{repository.image['digest']}", key)
    await deployer.agent.get(ImageServices).resolver.verify_signature(template.image, key)
