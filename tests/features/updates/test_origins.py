"""Which images are compared with a registry, and what is said of the others. The registry is real."""

import json
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from lab.signing import Repository
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.updates.component import UpdatesComponent
from swarmlet.model.images import LOAD_REPOSITORY
from tests.features.updates.test_changes import activate, deploy, get_specs
from tests.features.updates.test_updater import PATCHES, Leader, Proxy, leader, proxy

__all__ = ["leader", "proxy"]

MANIFEST = "application/vnd.oci.image.manifest.v1+json"


def download(repository: Repository, path: str) -> bytes:
    address, _, name = repository.name.partition("/")
    request = Request(f"http://{address}/v2/{name}/{path}", headers={"Accept": MANIFEST})
    with build_opener(ProxyHandler({})).open(request) as response:
        return bytes(response.read())


async def load(leader: Leader, repository: Repository, tag: str, name: str, *, sets_tag: bool, **body: Any) -> str:
    """Load an image as from an export, which has changed its manifest, and return its new digest."""
    manifest = json.loads(download(repository, f"manifests/{tag}"))
    files = [download(repository, f"blobs/{blob['digest']}") for blob in (manifest["config"], *manifest["layers"])]
    exported = json.dumps(manifest, indent=1).encode()
    for content in (*files, exported):
        await leader.deployer.agent.get(ImageServices).distributor.add(LOAD_REPOSITORY, content)
    digest = compute_digest(exported)
    tags = {tag: digest} if sets_tag else {}
    await leader.deployer.change(
        "POST /v1/images/load", repository=name, manifests={digest: MANIFEST}, tags=tags, **body
    )
    return digest


async def adopt(leader: Leader, repository: Repository, tag: str) -> None:
    pulled_digests = [compute_digest(download(repository, f"manifests/{tag}"))]
    digest = await load(leader, repository, tag, repository.name, sets_tag=False, pulled_digests=pulled_digests)
    await deploy(leader, {"web": {"image": f"{repository.name}:{tag}"}}, digests={"web": digest})


async def test_an_adopted_image_takes_a_newer_version(leader: Leader, repository: Repository) -> None:
    repository.push("1.0.0")
    newer = repository.push("1.0.1")
    await adopt(leader, repository, "1.0.0")

    await leader.run()
    assert [row["target"] for row in await leader.list_rows()] == ["1.0.1"]
    await activate(leader)

    assert get_specs(leader)["web"].template.image == f"{repository.name}:1.0.1@{newer['digest']}"


async def test_an_adopted_image_takes_a_new_digest_only_once_its_content_has_changed(
    leader: Leader, repository: Repository
) -> None:
    await adopt(leader, repository, "1")
    await leader.run()
    assert (await leader.list_rows(), leader.list_updates()) == ([], [])
    repository.wrap_in_index()
    await leader.check()
    assert await leader.list_rows() == []

    repository.push("1", "rebuilt")
    await leader.check()
    await leader.run()

    assert leader.list_messages() == ["to the newest 1"]


@pytest.mark.parametrize(("sets_tag", "remark"), [(False, "not known to come from"), (True, "loaded from an archive")])
async def test_the_name_of_a_loaded_image_of_unknown_origin_reaches_no_registry(
    leader: Leader, proxy: Proxy, served: str, sets_tag: bool, remark: str
) -> None:
    repository = Repository(served)
    name = proxy.name(repository)
    digest = await load(leader, repository, "1", name, sets_tag=sets_tag)
    await deploy(leader, {"web": {"image": f"{name}:1"}}, digests={"web": digest})

    await leader.check()
    (problem,) = (await leader.run()).problems

    (row,) = await leader.list_rows()
    assert (row["status"], proxy.counts.total()) == ("unknown", 0)
    assert remark in row["remark"] and remark in problem


@pytest.mark.parametrize(
    ("image", "keys", "remark"),
    [
        ("localhost/web:1", {}, "only on the nodes"),
        ("0123456789ab", {}, "only on the nodes"),
        ("{name}:1", {"pull_policy": "never"}, "pull_policy is never"),
        ("{name}@{digest}", {}, "digest alone"),
        ("{name}:2.0-rc1", {}, "cannot be compared with other versions"),
    ],
)
async def test_an_image_that_cannot_be_compared_has_a_row_and_is_a_problem(
    leader: Leader, repository: Repository, image: str, keys: dict[str, Any], remark: str
) -> None:
    repository.push("2.0-rc1")
    await leader.deploy(image.format(name=repository.name, digest=repository.image["digest"]), **PATCHES, **keys)

    (duty,) = UpdatesComponent(leader.deployer.agent).duties()
    (problem,) = (await leader.run()).problems

    (row,) = await leader.list_rows()
    assert (row["services"], row["status"]) == (["web"], "unknown")
    assert remark in row["remark"] and remark in problem
    assert duty.has_work(leader.deployer.state)


async def test_a_pushed_image_has_a_row_and_is_no_problem_without_auto_update(
    leader: Leader, repository: Repository
) -> None:
    digest = await load(leader, repository, "1", repository.name, sets_tag=False)
    await leader.deployer.change(
        "POST /v1/images/tags", source=f"{repository.name}@{digest}", target="swarmlet.internal/shop/web:1"
    )
    await leader.deploy("swarmlet.internal/shop/web:1")

    result = await leader.run()

    (row,) = await leader.list_rows()
    assert (row["status"], list(result.problems)) == ("unknown", [])
    assert "pushed" in row["remark"]


async def test_a_short_name_whose_manifests_were_not_recorded_is_updated(
    leader: Leader, repository: Repository, served: str, settings: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_to_record(*_: object) -> None:
        raise SwarmletError("no quorum")

    async def has_pulled_it(name: str) -> bool:
        return "@" in name

    configuration = settings / "registries.conf"
    configuration.write_text(f'unqualified-search-registries = ["{served}"]\n{configuration.read_text()}')
    repository.push("1.0.0")
    newer = repository.push("1.0.1")
    images = leader.deployer.agent.get(ImageServices)
    monkeypatch.setattr(images.resolver.cache, "record", fail_to_record)
    monkeypatch.setattr(images.preloaded, "is_on_any_node", has_pulled_it)
    await leader.deploy(f"{repository.name.partition('/')[2]}:1.0.0")

    await leader.check()
    await leader.deployer.change("POST /v1/stacks/shop/updates", to="patch")
    await activate(leader)

    assert get_specs(leader)["web"].template.image == f"{repository.name}:1.0.1@{newer['digest']}"
