"""Blobs, manifests and listings. `end-N` is an endpoint's name in the OCI Distribution Specification 1.1."""

import os
import time

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from swarmlet.api.authorization import PRINCIPAL
from swarmlet.api.call import Call
from swarmlet.features.images.backup import select_files
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.catalog.health import find_irreplaceable_images
from swarmlet.features.images.catalog.manifests import OCI_INDEX, OCI_MANIFEST, compute_digest, parse_manifest
from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.images.endpoints import LOAD_IMAGE
from swarmlet.features.images.recording import record_images
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.store import CHUNK_BYTES
from swarmlet.model.access import AccessGrant, AccessRole, Principal
from swarmlet.model.images import DOCKER_MANIFEST, MANIFEST_BYTES_MAX
from swarmlet.model.transaction import build_write
from tests.api.access.access_builders import GuardedApi
from tests.api.api_builders import TOKEN
from tests.features.images.oci_builders import CONFIG, LAYER_TYPE, NGINX, WEB, a_manifest, a_service, an_index, describe
from tests.features.images.registry.registry_builders import Registry

LAYER = b"0123456789"
LAYER_PATH = f"shop/web/blobs/{compute_digest(LAYER)}"


async def test_end_2_blob_is_served_whole_or_by_range(registry: Registry) -> None:
    digest = await registry.push_blob("shop/web", LAYER)

    head = await registry.send("HEAD", LAYER_PATH)
    assert (head.status, head.headers["Content-Length"], head.headers["Docker-Content-Digest"]) == (200, "10", digest)
    for expected, start, last in (("2-4", 2, 4), ("7-", 7, 9), ("-2", 8, 9), ("0-99", 0, 9)):
        part = await registry.send("GET", LAYER_PATH, Range=f"bytes={expected}")
        assert (part.status, part.body) == (206, LAYER[start : last + 1])
        assert part.headers["Content-Range"] == f"bytes {start}-{last}/10"
    assert (await registry.send("GET", LAYER_PATH, Range="bytes=0-1,4-5")).body == LAYER
    assert (await registry.send("GET", LAYER_PATH, Range="bytes=10-")).error == (416, "SIZE_INVALID")
    assert (await registry.send("GET", f"shop/web/blobs/{compute_digest(b'')}")).error == (404, "BLOB_UNKNOWN")
    assert (await registry.send("GET", "shop/web/blobs/sha256:0")).error == (400, "DIGEST_INVALID")


@pytest.mark.parametrize("damaged_at", [0, CHUNK_BYTES])
async def test_corrupt_only_copy_is_never_served_and_is_pushed_again(
    guarded: GuardedApi, registry: Registry, damaged_at: int
) -> None:
    content = b"a" * (CHUNK_BYTES + 10)
    digest = await registry.push_blob("shop/web", content)
    with guarded.agent.get(ImageServices).store.path_of(digest).open("r+b") as file:
        os.pwrite(file.fileno(), b"b", damaged_at)

    if damaged_at:
        with pytest.raises(aiohttp.ClientPayloadError):
            await registry.send("GET", f"shop/web/blobs/{digest}")
    assert (await registry.send("GET", f"shop/web/blobs/{digest}")).error == (503, "UNKNOWN")

    assert (await registry.send("HEAD", f"shop/web/blobs/{digest}")).status == 404
    await registry.push_blob("shop/web", content)
    assert (await registry.send("GET", f"shop/web/blobs/{digest}")).body == content


async def test_end_3_7_manifest_is_served_unchanged_by_tag_and_digest(guarded: GuardedApi, registry: Registry) -> None:
    content = await registry.push_image("shop/a/b/manifests", LAYER, "1", mediaType=DOCKER_MANIFEST)
    digest = compute_digest(content)

    for method, reference in (("GET", "1"), ("GET", digest), ("HEAD", "1"), ("HEAD", digest)):
        reply = await registry.send(method, f"shop/a/b/manifests/manifests/{reference}")
        assert (reply.status, reply.body) == (200, content if method == "GET" else b"")
        headers = [reply.headers[name] for name in ("Content-Type", "Docker-Content-Digest", "Content-Length")]
        assert headers == [DOCKER_MANIFEST, digest, str(len(content))]
    for reference in ("2", ".invalid", compute_digest(LAYER)):
        reply = await registry.send("GET", f"shop/a/b/manifests/manifests/{reference}")
        assert reply.error == (404, "MANIFEST_UNKNOWN")
    recorded = find_image(guarded.agent.consensus.replica.state, "swarmlet.internal/shop/a/b/manifests:1")
    assert recorded and recorded.platform == "linux/amd64"


async def test_invalid_manifest_is_refused_and_stores_nothing(guarded: GuardedApi, registry: Registry) -> None:
    for blob in (CONFIG, LAYER):
        await registry.push_blob("shop/web", blob)
    valid = a_manifest(LAYER)

    for reference, content, error in (
        ("1", b"{", (400, "MANIFEST_INVALID")),
        ("-", valid, (400, "MANIFEST_INVALID")),
        ("1", valid.ljust(MANIFEST_BYTES_MAX + 1), (413, "MANIFEST_INVALID")),
        ("1", a_manifest(b"missing"), (400, "MANIFEST_BLOB_UNKNOWN")),
        ("1", an_index(valid), (400, "MANIFEST_BLOB_UNKNOWN")),
        ("1", a_manifest(layers=[describe(LAYER, LAYER_TYPE, size=1)]), (400, "SIZE_INVALID")),
        (compute_digest(LAYER), valid, (400, "DIGEST_INVALID")),
    ):
        assert (await registry.send("PUT", f"shop/web/manifests/{reference}", content)).error == error
    mistyped = await registry.send("PUT", "shop/web/manifests/1", valid, Content_Type=OCI_INDEX)

    assert (
        mistyped.error == (400, "MANIFEST_INVALID")
        and len(await guarded.agent.get(ImageServices).store.list_blobs()) == 2
    )
    assert (await registry.send("PUT", "shop/web/manifests/1", valid.ljust(MANIFEST_BYTES_MAX))).status == 201


async def test_end_9_10_deletion_goes_from_tags_to_indexes_to_manifests_to_blobs(registry: Registry) -> None:
    image = await registry.push_image("shop/web", LAYER, "1")
    index = await registry.push_manifest("shop/web", an_index(image), "all")
    paths = [f"shop/web/manifests/{reference}" for reference in ("1", index, compute_digest(image))] + [LAYER_PATH]
    assert [(await registry.send("DELETE", path)).error for path in paths[2:]] == [(409, "DENIED")] * 2

    for path in paths:
        assert (await registry.send("GET", path)).status == 200
        assert (await registry.send("DELETE", path)).status == 202
        assert [(await registry.send(method, path)).status for method in ("GET", "DELETE")] == [404, 404]

    assert (await registry.send("GET", "shop/web/manifests/all")).status == 404


async def test_end_8_tags_and_repositories_are_listed_in_pages(registry: Registry) -> None:
    image = await registry.push_image("shop/web", LAYER, "c")
    for tag in "ab":
        await registry.push_manifest("shop/web", image, tag)
    await registry.push_image("bank/api", LAYER)

    first = await registry.send("GET", "shop/web/tags/list?n=2")
    rest = await registry.send("GET", first.headers["Link"].removesuffix('>; rel="next"')[1:])

    assert (first.json, rest.json["tags"]) == ({"name": "shop/web", "tags": ["a", "b"]}, ["c"])
    assert "Link" not in rest.headers and (await registry.send("GET", "shop/web/tags/list?n=0")).json["tags"] == []
    assert (await registry.send("GET", "shop/web/tags/list?n=-1")).error == (400, "UNSUPPORTED")
    assert (await registry.send("GET", "shop/other/tags/list")).error == (404, "NAME_UNKNOWN")
    assert (await registry.send("GET", "_catalog")).json == {"repositories": ["bank/api", "shop/web"]}
    assert (await registry.send("GET", "_catalog?last=bank/api")).json == {"repositories": ["shop/web"]}


async def test_end_12_referrers_are_listed_and_filtered_even_before_their_subject_exists(registry: Registry) -> None:
    image = a_manifest(b"not pushed")
    path = f"shop/web/referrers/{compute_digest(image)}"
    assert (await registry.send("GET", path)).json == {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": []}
    fields = {"artifactType": "application/sbom+json", "annotations": {"a": "b"}}
    sbom = await registry.push_image("shop/web", LAYER, refers_to=image, **fields)

    pushed = await registry.send("PUT", "shop/web/manifests/other", an_index(subject=describe(image)))
    everything = await registry.send("GET", path)
    filtered = await registry.send("GET", f"{path}?artifactType=application/sbom%2Bjson")

    assert pushed.headers["OCI-Subject"] == compute_digest(image)
    assert (everything.headers["Content-Type"], len(everything.json["manifests"])) == (OCI_INDEX, 2)
    assert filtered.json["manifests"] == [describe(sbom, OCI_MANIFEST, **fields)]
    assert filtered.headers["OCI-Filters-Applied"] == "artifactType"
    assert (await registry.send("GET", "shop/web/referrers/latest")).error == (400, "DIGEST_INVALID")


async def test_invalid_names_and_unsupported_requests_have_error_codes(registry: Registry) -> None:
    for name in ("web", "Shop/web", "shop/web-"):
        assert (await registry.send("POST", f"{name}/blobs/uploads/")).error == (400, "NAME_INVALID")
    assert (await registry.send("POST", "shop/web/tags/list")).error == (405, "UNSUPPORTED")
    assert (await registry.send("GET", "shop/web/nothing")).error == (404, "UNSUPPORTED")


async def test_image_can_be_pushed_again_after_it_was_collected(guarded: GuardedApi, registry: Registry) -> None:
    """distribution#3254."""
    digest = compute_digest(manifest := await registry.push_image("shop/web", LAYER, "1"))
    await registry.send("DELETE", f"shop/web/manifests/{digest}")
    await guarded.ask(TOKEN, "POST /v1/images/prune", json={"older_than_s": 0})
    await guarded.agent.get(ImageServices).maintenance.sweep(0)
    assert (await registry.send("HEAD", LAYER_PATH)).status == 404

    await registry.push_image("shop/web", LAYER, "1")

    assert [(await registry.send("GET", path)).body for path in ("shop/web/manifests/1", LAYER_PATH)] == [
        manifest,
        LAYER,
    ]


async def test_loaded_image_is_backed_up_and_watched_after_its_tag_has_moved(
    guarded: GuardedApi, registry: Registry
) -> None:
    async def load(layer: bytes) -> str:
        digest = compute_digest(await registry.push_image("swarmlet.system/load", layer))
        body = {"repository": NGINX, "manifests": {digest: OCI_MANIFEST}, "tags": {"1": digest}}
        assert (await guarded.ask(TOKEN, "POST /v1/images/load", json=body))[0] == 200
        return digest

    consensus, old = guarded.agent.consensus, await load(b"old")
    await consensus.submit(build_write(a_service(f"{NGINX}:1@{old}"), None))

    await load(b"new")

    assert compute_digest(b"old") in select_files(consensus.replica.state)
    assert old in [image.digest for _, image in find_irreplaceable_images(consensus.replica.state)]


async def test_restored_upstream_image_needs_two_copies(guarded: GuardedApi) -> None:
    for content in (CONFIG, LAYER, manifest := a_manifest(LAYER)):
        await guarded.agent.get(ImageServices).store.put(content)

    request = make_mocked_request("POST", "/", app=guarded.app)
    request[PRINCIPAL] = Principal("admin", (AccessGrant(role=AccessRole.ADMIN),))
    call = Call(LOAD_IMAGE, request, b"")
    call.is_dry_run = False

    await record_images(call, [parse_manifest(NGINX, manifest, "", 0)], [])

    assert [blob.value.copies for blob in guarded.agent.consensus.replica.state.image_blobs.values()] == [2, 2, 2]


async def test_collection_spares_old_content_that_a_push_has_just_found(
    guarded: GuardedApi, registry: Registry
) -> None:
    consensus = guarded.agent.consensus
    image = await registry.push_image("shop/web", LAYER)
    await registry.push_image("shop/web", b"unused")
    expired_at = time.time()
    stale = find_garbage(consensus.replica.state, expired_at + 1, Retention(upload_s=1))
    assert len(stale.manifests) == 2

    assert (await registry.send("HEAD", f"shop/web/manifests/{compute_digest(image)}")).status == 200

    assert not (await consensus.submit(stale.transactions[0])).succeeded
    (transaction,) = find_garbage(consensus.replica.state, expired_at + 1, Retention(upload_s=1)).transactions
    assert (await consensus.submit(transaction)).succeeded
    assert list(consensus.replica.state.image_manifests[WEB]) == [compute_digest(image)]
    await registry.push_manifest("shop/web", an_index(image), "1")
    assert (await registry.send("GET", LAYER_PATH)).body == LAYER
