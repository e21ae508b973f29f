"""Images outlive their sources: in backups when all hosts are lost, and in the cluster when their registry is."""

import io
import os
import shutil
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually
from lab.registry import registry
from swarmlet.features.backups.endpoints import LIST_REPOSITORIES
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.client.push import push_archive
from swarmlet.features.images.client.save import load_archive
from swarmlet.features.images.endpoints import GET_IMAGE, PRUNE_IMAGES, REMOVE_IMAGE, ImageQuery
from swarmlet.features.images.schema.images import ImagePruneRequest
from tests.e2e.test_image_commands import cli_json, client_of, saved
from tests.features.images.archive_builders import write_docker_archive, write_oci_archive
from tests.features.images.oci_builders import CONFIG, a_manifest
from tests.features.volumes.trees import write_tree

pytestmark = pytest.mark.cluster


def replace_hosts(lab: Cluster, *restore: str) -> Agent:
    """Destroy all hosts with their images, restore the first, and return it."""
    voter = lab.agents[0]
    for agent in lab.agents:
        agent.lose_host()
        shutil.rmtree(agent.data_directory)
        shutil.rmtree(f"{agent.data_directory}-images")
    config = ("-c", str(voter.release.configs / "node1.toml"), *voter.settings([]))
    assert "lacks" not in voter.cli("cluster", "restore", *restore, *config).stderr
    voter.start([])
    eventually("it has its images", lambda: {item["copies"] for item in voter.get("/v1/images")["items"]} == {1}, 60)
    return voter


@pytest.mark.full
def test_a_backup_file_brings_pushed_and_loaded_images_to_a_new_host(tmp_path: Path) -> None:
    backup, names = str(tmp_path / "backup"), ("shop/web:1", "nginx:1")
    with cluster(1, "process") as one:
        one.start()
        client = client_of(one.agents[0])
        push_archive(client, Path(write_docker_archive(tmp_path / "a", os.urandom(3 << 20))), names[0])
        load_archive(client, Path(write_docker_archive(tmp_path / "b", b"nginx", name=names[1])))
        before = saved(client, *names)
        one.agents[0].add_backup_recipient(key := tmp_path / "key")
        one.agents[0].cli("cluster", "backup", "save", backup)

        voter = replace_hosts(one, backup, "--identity", str(key))

        assert saved(client, *names) == before
        layer = (
            client.call(GET_IMAGE, query=ImageQuery(name=names[0])).manifests[0].blobs[1].digest.removeprefix("sha256:")
        )
        Path(f"{voter.data_directory}-images/blobs/{layer}").unlink()
        assert "it lacks 1 file of images" in voter.cli("cluster", "backup", "save", backup, "--force").stderr


@pytest.mark.full
def test_a_backup_repository_brings_back_the_images_of_a_stack_and_of_the_cluster(tmp_path: Path) -> None:
    source, password = tmp_path / "source", tmp_path / "password"
    source.mkdir()
    with cluster(2, "process", workers=1) as two:
        two.start()
        (voter, worker), client = two.agents, client_of(two.agents[0])
        image = push_archive(client, Path(write_docker_archive(tmp_path / "a", os.urandom(3 << 20))), "shop/db:1").image
        before = saved(client, "shop/db:1")
        voter.cli("volume", "import", "shop_data", str(source), "--node", worker.name)
        compose = (
            f"services: {{db: {{image: '{image}', scale: 0, volumes: [data:/d, ./code:/c]}}}}\nvolumes: {{data: }}"
        )
        write_tree(tmp_path, {"compose.yaml": compose.encode(), "code/main": b"sent"})
        deploy = ("deploy", "shop", "-f", str(tmp_path / "compose.yaml"))
        assert "./code sent" in voter.cli(*deploy).stderr
        for _ in range(2):
            last = max((repository.state_saved_at for repository in client.call(LIST_REPOSITORIES)), default=0)
            voter.cli("backup", "shop")
            assert client.call(LIST_REPOSITORIES)[0].state_saved_at > last, "the command waits for the state"
        password.write_text(voter.cli("backup", "repository", "password", "default").stdout)
        repository = f"{voter.data_directory}-volumes/_backups/default"
        listing = ["restic", "--no-cache", "-r", f"{repository}/cluster", "-p", str(password), "snapshots", "--json"]
        assert subprocess.run(listing, capture_output=True, check=True).stdout.count(b"holds=") == 1

        # The images of a removed stack stay for as long as its volumes do.
        voter.cli("rm", "shop", "--volumes", "--yes", "--force")
        client.call(REMOVE_IMAGE, query=ImageQuery(name="shop/db:1"))
        eventually(
            "it is gone", lambda: client.call(PRUNE_IMAGES, body=ImagePruneRequest(older_than_s=0)).manifests, 60
        )
        shutil.rmtree(f"{voter.data_directory}-images/blobs")
        shutil.rmtree(f"{worker.data_directory}-images/blobs")
        voter.cli("restore", "shop", "--at", "now", "--yes")
        assert (saved(client, "shop/db:1"), client.call(GET_IMAGE, query=ImageQuery(name="shop/db:1")).copies) == (
            before,
            2,
        )
        assert "./code sent" not in voter.cli(*deploy).stderr, "the mounted files are restored too"

        replace_hosts(two, repository, "--password-file", str(password))
        assert saved(client, "shop/db:1") == before


@pytest.mark.full
def test_a_pulled_image_is_saved_with_its_signature_and_copied_to_a_node_while_its_registry_is_down(
    tmp_path: Path,
) -> None:
    image, signature = a_manifest(b"db"), a_manifest(b"signed")
    tags = {"17": image, f"{compute_digest(image).replace(':', '-')}.sig": signature}
    with ExitStack() as serving, cluster(2, "process", workers=1) as two:
        address, settings = serving.enter_context(registry(tmp_path))
        for tag, manifest in tags.items():
            archive = write_oci_archive(tmp_path / "a", {tag: manifest}, CONFIG, b"db", b"signed")
            copy = ["skopeo", "copy", "--preserve-digests", "--dest-tls-verify=false", f"oci-archive:{archive}"]
            subprocess.run([*copy, f"docker://{address}/db:{tag}"], check=True)
        for agent in two.agents:
            agent.environment["CONTAINERS_REGISTRIES_CONF"] = str(settings)
        two.start()
        voter, worker = two.agents

        assert cli_json(voter, "pull", f"{address}/db:17")["image"] == f"{address}/db:17@{compute_digest(image)}"
        serving.close()

        assert "the cached image is used" in voter.cli("image", "pull", f"{address}/db:17", "--node", "node2").stderr
        assert Path(f"{worker.data_directory}-images/blobs/{compute_digest(b'db')[7:]}").exists()
        with tarfile.open(fileobj=io.BytesIO(saved(client_of(voter), "db:17"))) as tar:
            assert f"blobs/sha256/{compute_digest(b'signed')[7:]}" in tar.getnames()
