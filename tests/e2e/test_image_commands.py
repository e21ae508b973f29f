"""`swarmlet image` and its client library, against a voter and a worker."""

import gzip
import io
import json
import os
import subprocess
import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually
from swarmlet.api.queries import StackQuery
from swarmlet.client import ApiClient, ApiError, ConnectionLostError
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.client.archive import BadArchive
from swarmlet.features.images.client.protocol import CHUNK_BYTES, Descriptor, Repository
from swarmlet.features.images.client.push import push_archive
from swarmlet.features.images.client.save import load_archive, save_archive
from swarmlet.features.images.endpoints import GET_IMAGE, LIST_IMAGES, PRUNE_IMAGES, REMOVE_IMAGE, TAG_IMAGE, ImageQuery
from swarmlet.features.images.schema.images import ImagePruneRequest, ImageTagRequest
from tests.features.images.archive_builders import write_docker_archive, write_oci_archive
from tests.features.images.oci_builders import CONFIG, a_manifest, an_index

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def two() -> Iterator[Cluster]:
    with cluster(2, "process", workers=1) as lab:
        lab.start()
        yield lab


def client_of(agent: Agent) -> ApiClient:
    return ApiClient(f"unix://{agent.data_directory}/api.sock")


def client_with_role(two: Cluster, role: str, stack: str) -> ApiClient:
    """Return a client of the worker, which forwards to the voter."""
    token = two.agents[0].request(
        "POST", "/v1/access/tokens", {"name": f"{role}-{stack.rstrip('*')}", "role": role, "stacks": [stack]}
    )
    return ApiClient(f"unix://{two.agents[1].data_directory}/api.sock", token["credential"])


def saved(client: ApiClient, *names: str) -> bytes:
    output = io.BytesIO()
    save_archive(client, [client.latest.call(GET_IMAGE, query=ImageQuery(name=name)) for name in names], output)
    return output.getvalue()


def cli_json(agent: Agent, *arguments: str) -> Any:
    return json.loads(agent.cli("image", *arguments, "-o", "json").stdout)


def test_a_push_sends_only_new_layers_and_the_same_image_gets_the_same_digest(two: Cluster, tmp_path: Path) -> None:
    client, base, steps = client_with_role(two, "deployer", "push*"), os.urandom(1 << 20), set[str]()
    old = Path(write_docker_archive(tmp_path / "old", base, b"one"))
    new = Path(write_docker_archive(tmp_path / "new", base, b"two"))
    (compressed := tmp_path / "old.gz").write_bytes(gzip.compress(old.read_bytes(), 1))

    first = push_archive(client, old, "push/web")
    eventually("the worker lists it", lambda: client.call(LIST_IMAGES, query=StackQuery(stack="push")))
    changed = push_archive(client, new, "push/web")
    sibling = push_archive(client, old, "push/api:1")
    elsewhere = push_archive(client, compressed, "push2/web")
    eventually("the worker lists it", lambda: client.call(LIST_IMAGES, query=StackQuery(stack="push2")))
    again = push_archive(client, old, "push2/web", lambda _layer, step, _done, _total: steps.add(step))

    assert first.image == f"swarmlet.internal/push/web:latest@{first.digest}"
    assert first.sent_bytes > len(base) and changed.sent_bytes < 1000 and sibling.sent_bytes < 1000
    assert first.digest == sibling.digest == elsewhere.digest == again.digest != changed.digest
    assert (again.sent_bytes, steps) == (0, {"exists"})


def test_an_interrupted_upload_resumes_at_the_node_s_offset(two: Cluster) -> None:
    class Interrupted(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            offsets.append(self.tell())
            if len(offsets) == 2:
                raise ConnectionLostError("node", "cable")
            return super().read(size)

    content, offsets = bytes(CHUNK_BYTES + 5), list[int]()
    blob, repository = Descriptor.of("", content), Repository(client_of(two.agents[0]), "swarmlet.internal/resume/a")

    repository.upload_blob(blob, Interrupted(content), lambda _: None)

    assert offsets == [0, CHUNK_BYTES, CHUNK_BYTES, len(content)]
    assert b"".join(repository.read_blob(blob)) == content


def test_a_damaged_archive_is_refused_and_tags_nothing(two: Cluster, tmp_path: Path) -> None:
    client, archive = client_of(two.agents[0]), Path(write_docker_archive(tmp_path / "a", b"intact"))
    whole = archive.read_bytes()

    for content in (whole.replace(b"intact", b"broken"), whole[:2000], b"text"):
        archive.write_bytes(content)
        with pytest.raises(BadArchive):
            push_archive(client, archive, "damaged/web")

    assert client.call(LIST_IMAGES, query=StackQuery(stack="damaged")) == []


def test_tag_rm_and_prune_spare_an_image_in_use(two: Cluster, tmp_path: Path) -> None:
    voter, client = two.agents[0], client_of(two.agents[0])
    used = cli_json(voter, "push", write_docker_archive(tmp_path / "a", b"used"), "shop/web:1")
    unused = push_archive(client, Path(write_docker_archive(tmp_path / "b", b"unused")), "shop/web:2")
    two.deploy("shop", f"services: {{web: {{image: '{used['image']}', scale: 0}}}}")
    voter.cli("image", "tag", "shop/web:1", "other/web")

    details = cli_json(voter, "inspect", "shop/web:1")
    assert (details["used_by"], details["copies"], details["platforms"]) == (["shop.web"], 2, ["linux/amd64"])
    assert details["manifests"][0]["blobs"][1]["nodes"] == ["node1", "node2"]
    with pytest.raises(ApiError, match="uses"):
        client.call(REMOVE_IMAGE, query=ImageQuery(name=f"shop/web@{used['digest']}"))

    assert client.plan(REMOVE_IMAGE, query=ImageQuery(name="shop/web:1")).changes
    voter.cli("image", "rm", "shop/web:1", "shop/web:2", "--yes")
    assert client.call(PRUNE_IMAGES, body=ImagePruneRequest()).manifests == 0
    assert client.plan(PRUNE_IMAGES, body=ImagePruneRequest(older_than_s=0)).changes
    assert client.call(GET_IMAGE, query=ImageQuery(name=f"shop/web@{unused.digest}"))
    assert cli_json(voter, "prune", "--yes", "--older-than", "0")["manifests"] >= 1

    listed = voter.cli("image", "ls", "shop").stdout.splitlines()[1].split()[0]
    assert client.call(GET_IMAGE, query=ImageQuery(name=listed)).name == f"swarmlet.internal/shop/web@{used['digest']}"
    assert client.call(GET_IMAGE, query=ImageQuery(name="other/web")).digest == used["digest"]
    with pytest.raises(ApiError, match="has no image"):
        client.call(GET_IMAGE, query=ImageQuery(name=f"shop/web@{unused.digest}"))


def test_another_stack_s_image_looks_absent_and_a_viewer_cannot_copy_or_remove(two: Cluster, tmp_path: Path) -> None:
    push_archive(client_of(two.agents[0]), Path(write_docker_archive(tmp_path / "a", b"secret")), "bank/api:1")
    stranger, viewer = client_with_role(two, "deployer", "mine"), client_with_role(two, "viewer", "bank")
    eventually("the worker lists it", partial(viewer.call, LIST_IMAGES))

    assert stranger.call(LIST_IMAGES) == stranger.call(LIST_IMAGES, query=StackQuery(stack="bank")) == []
    for attempt in (
        lambda name: stranger.call(GET_IMAGE, query=ImageQuery(name=name)),
        lambda name: stranger.call(REMOVE_IMAGE, query=ImageQuery(name=name)),
        lambda name: stranger.call(TAG_IMAGE, body=ImageTagRequest(source=name, target="mine/a")),
    ):
        with pytest.raises(ApiError, match="the cluster has no image"):
            attempt("bank/api:1")
    for attempt in (
        lambda name: viewer.call(REMOVE_IMAGE, query=ImageQuery(name=name)),
        lambda name: saved(viewer, name),
    ):
        with pytest.raises(ApiError, match="lacks the permission"):
            attempt("bank/api:1")


def test_save_and_load_keep_digests_signatures_and_a_partial_upstream_index(two: Cluster, tmp_path: Path) -> None:
    voter, client, upstream = two.agents[0], client_of(two.agents[0]), "registry.invalid/library/db"
    image, amd64 = a_manifest(b"web"), a_manifest(b"db")
    index = an_index(amd64, a_manifest(b"not fetched"))
    signature, legacy = a_manifest(b"signed", refers_to=index), a_manifest(b"legacy")
    manifests = {
        "swarmlet.internal/gap/web:1": image,
        f"swarmlet.internal/gap/web:{compute_digest(image).replace(':', '-')}.sig": legacy,
        f"{upstream}:17": index,
        f"{upstream}@{compute_digest(signature)}": signature,
    }
    source = write_oci_archive(tmp_path / "source", manifests, amd64, CONFIG, b"web", b"db", b"signed", b"legacy")
    with pytest.raises(ApiError, match="lacks the permission"):
        load_archive(client_with_role(two, "deployer", "gap"), Path(source))
    load_archive(client, Path(source))

    voter.cli("image", "save", "gap/web:1", "db:17", "--file", str(archive := tmp_path / "saved"))
    for name in (*manifests, f"gap/web@{compute_digest(image)}"):
        client.call(REMOVE_IMAGE, query=ImageQuery(name=name))
    client.call(PRUNE_IMAGES, body=ImagePruneRequest(older_than_s=0))
    loaded = cli_json(voter, "load", str(archive))
    client.call(PRUNE_IMAGES, body=ImagePruneRequest(older_than_s=0))

    assert [image["digest"] for image in loaded] == [*map(compute_digest, manifests.values())]
    assert saved(client, "gap/web:1", "db:17") == archive.read_bytes()
    assert (
        client.call(GET_IMAGE, query=ImageQuery(name="db:17")).origin,
        client.call(GET_IMAGE, query=ImageQuery(name="db:17")).copies,
    ) == ("loaded", 2)
    with tarfile.open(archive) as tar:
        assert len(tar.getnames()) == 2 + 10
    assert cli_json(voter, "pull", f"{upstream}:17")["warnings"] == []  # its registry is not asked


@pytest.mark.full
def test_skopeo_reads_a_saved_archive_and_writes_archives_that_push_and_load_read(two: Cluster, tmp_path: Path) -> None:
    voter = two.agents[0]
    voter.cli("image", "load", write_docker_archive(tmp_path / "a", b"content", name="busybox:1"))
    voter.cli("image", "save", "docker.io/library/busybox:1", "--file", str(tmp_path / "saved"))
    pushed = cli_json(voter, "push", str(tmp_path / "a"), "real/web")
    oci = a_manifest(b"layer")
    voter.cli("image", "push", write_oci_archive(tmp_path / "oci", {"a": oci}, CONFIG, b"layer"), "real/oci")
    voter.cli("image", "save", "real/oci", "--file", str(tmp_path / "oci"))

    assert pushed["digest"] == cli_json(voter, "inspect", "busybox:1")["digest"]
    subprocess.run(["skopeo", "copy", f"oci-archive:{tmp_path}/oci", f"oci:{tmp_path}/layout"], check=True)
    subprocess.run(["skopeo", "copy", f"oci-archive:{tmp_path}/saved", f"docker-archive:{tmp_path}/b"], check=True)
    assert cli_json(voter, "push", str(tmp_path / "layout"), "real/copy")["sent_bytes"]
    assert cli_json(voter, "push", str(tmp_path / "b"), "real/web")["sent_bytes"] < 1000
