"""Relative paths and allowed host paths from the command line, through a real agent's API, to a task's files."""

import asyncio
import json
import os
import re
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from swarmlet.api.agent_context import AGENT, AgentContext
from swarmlet.api.schema.stacks import SentPathView
from swarmlet.client import ApiClient
from swarmlet.features.deployments.commands.sent_paths import deploy_with_uploads
from swarmlet.features.deployments.endpoints import DEPLOY_STACK
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.services import ImageServices
from swarmlet.features.projects.commands.bundle_transfers import upload_bundle
from swarmlet.features.projects.commands.compose_files import build_deploy_request, read_compose_files
from swarmlet.features.secrets.controller import collect_unused_secrets
from swarmlet.features.secrets.delivery import SecretDelivery
from swarmlet.features.volumes.bundle_cache import NODE_BYTES_MAX, BundleCache
from swarmlet.features.volumes.mounts.seeds import SeedMerger
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.main.cli import app
from swarmlet.model.bundles import BUNDLE_BYTES_MAX
from swarmlet.model.database_files import SQLITE_MAGIC
from swarmlet.model.deployments import RiskKind
from swarmlet.model.ids import ServiceId, StackName, TaskId
from swarmlet.model.objects import Node, NodeStatus, Service, Task
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import build_write
from swarmlet.model.volume_claims import claims_of
from swarmlet.node.runtime.interface import ContainerFailed, HostResourcesExhausted
from swarmlet.node.runtime.secret_files import SHARED_MEMORY, SecretFiles, secret_file_path
from swarmlet.workloads.controllers.changes.garbage_collection import collect_garbage
from swarmlet.workloads.controllers.volumes.provisioning import build_volume
from swarmlet.workloads.encryption.templates import ensure_state_key
from swarmlet.workloads.seeds import find_desired_seed
from tests.api.api_builders import NODE, TOKEN, a_single_node_agent, an_api, cli_environment
from tests.features.deployments.deployment_builders import plan_again
from tests.features.images.registry.registry_builders import Registry
from tests.features.projects.test_origins import git
from tests.features.volumes.trees import read_tree

PUBLISHED = "swarmlet.internal/shop/published:1"


@dataclass
class Project:
    """A Compose project with the service `shop.web`, and the agent that it is deployed to."""

    api: TestClient[Any, Any]
    folder: Path
    store: VolumeStore

    @property
    def agent(self) -> AgentContext:
        return self.api.app[AGENT]

    @property
    def state(self) -> ClusterState:
        return self.agent.consensus.replica.state

    @property
    def service(self) -> Service:
        return self.state.services[ServiceId("shop.web")].value

    def write(self, name: str, content: bytes) -> None:
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_bytes(content)

    def mount(self, *mounts: str) -> None:
        self.write("compose.yaml", f"services: {{web: {{image: web, volumes: {list(mounts)}}}}}".encode())

    async def run(self, *arguments: str) -> tuple[int, str]:
        file = ("shop", "-f", str(self.folder / "compose.yaml")) if arguments[0] not in ("policy", "secret") else ()
        if arguments[0] == "deploy":
            arguments = (*arguments, "--no-snapshot")  # this agent has no worker that could take one
        result = await asyncio.to_thread(CliRunner().invoke, app, [*arguments, *file], env=cli_environment(self.api))
        error = result.exception if isinstance(result.exception, Exception) else ""
        return result.exit_code, f"{result.output}{error}"

    async def deploy(self, *options: str) -> Service:
        status, output = await self.run("deploy", "--detach", *options)
        assert status == 0, output
        return self.service

    async def deploy_commit(self) -> SentPathView:
        """Deploy the folder as the cluster's Git runner does."""
        stack, given = read_compose_files([self.folder / "compose.yaml"], stack="shop", is_commit=True)
        client = ApiClient(f"127.0.0.1:{self.api.port}", token=TOKEN)
        request = build_deploy_request(given)
        request.snapshot = False
        reply = await asyncio.to_thread(deploy_with_uploads, client, stack, request)
        return reply.sent_paths[0]

    def move_to_copy(self) -> None:
        self.folder = shutil.copytree(self.folder, self.folder.with_name("copy"))

    async def provision(self) -> None:
        (claim,) = claims_of(self.state, self.service, 1)
        volume = build_volume(self.service, claim, NODE, 0).model_copy(update={"is_provisioned": True})
        await self.agent.consensus.submit(build_write(volume, self.state.volumes.get(volume.name)))

    def build_task(self) -> Task:
        service = self.service
        own = {"service": service.id, "revision": service.revision, "template": service.spec.template}
        return Task(id=TaskId("t1"), slot=1, node=NODE, created_at=0.0, **own)

    async def a_task(self) -> Task:
        task = self.build_task()
        await self.agent.consensus.submit(build_write(task, None))
        return task

    async def value_keys(self, _task: TaskId) -> dict[str, bytes]:
        values = self.state.tables[SECRET_VALUES].objects.items()
        return {id_: self.agent.vault.decrypt(self.state, stored.value.value_key) for id_, stored in values}

    def delivery(self, files: SecretFiles, bytes_max: int = NODE_BYTES_MAX) -> SecretDelivery:
        cache = BundleCache(self.folder.parent / "bundles", self.agent.get(ImageServices).bundles, bytes_max)
        return SecretDelivery(files, cache, lambda: self.state, self.value_keys)

    async def merge(self) -> dict[str, bytes]:
        """Do what a node does before it creates the service's container, and return the volume's files."""
        (claim,) = claims_of(self.state, self.service, 1)
        stored = self.state.volumes.get(claim.name)
        volume = stored.value if stored else build_volume(self.service, claim, NODE, 0)
        seed = find_desired_seed(self.state, claim.mount.seed)
        assert seed is not None
        await self.store.create(volume.ref, volume.volume_class)
        merger = SeedMerger(lambda: self.state, self.store, self.agent.get(ImageServices).bundles, self.value_keys)
        delivery = await merger.merge(self.build_task(), volume, seed, fail_to_give_away)
        volume = volume.model_copy(update={"is_provisioned": True, "delivery": delivery})
        await self.agent.consensus.submit(build_write(volume, stored))
        return await asyncio.to_thread(read_tree, await self.store.mount_path(volume.ref))

    async def collect_garbage(self) -> None:
        while transactions := collect_garbage(self.state, ()):
            await self.agent.consensus.submit(transactions[0])
        while (collection := collect_unused_secrets(self.state)) is not None:
            await self.agent.consensus.submit(collection)
        for transaction in find_garbage(self.state, time.time() + 7 * 86400, Retention()).transactions:
            await self.agent.consensus.submit(transaction)

    @property
    def stored_bytes(self) -> int:
        return sum(blob.value.size_bytes for blob in self.state.image_blobs.values())


async def fail_to_give_away(_directory: Path) -> None:
    raise AssertionError("a directory from Linux keeps its owner")


@pytest.fixture
async def project(tmp_path: Path) -> AsyncIterator[Project]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await agent.consensus.read_barrier()
        facts = NodeFacts(name="node1", version="0", runtime="fake", cpus=8, memory_bytes=2**33)
        agent.membership.publish(FACTS_KEY, facts)
        node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=0.0)
        await agent.consensus.submit(build_write(node, None))
        store = VolumeStore(tmp_path / "volumes")
        yield Project(client, tmp_path / "project", store)
        await store.close()


@pytest.fixture
def files() -> Iterator[SecretFiles]:
    with TemporaryDirectory(dir=SHARED_MEMORY) as folder:
        yield SecretFiles(Path(folder, "tasks"), for_processes=False)


async def test_changed_read_only_path_is_rolled_out_and_reaches_the_task(project: Project, files: SecretFiles) -> None:
    project.mount("./conf:/etc/app:ro", "./data:/etc/app/cache:rw", "./app.jar:/etc/app/lib/app.jar:ro")
    project.write("conf/sub/run.sh", b"one")
    project.write("app.jar", jar := os.urandom(5 << 20))
    (project.folder / "conf/sub/run.sh").chmod(0o755)
    first, again = await project.deploy(), await project.deploy()
    project.write("conf/sub/run.sh", b"two")

    assert first.revision == again.revision != (await project.deploy()).revision
    task = await project.a_task()
    folder = Path(await project.delivery(files).ensure_files(task))
    directory, file = (secret_file_path(folder, file) for file in task.template.files)
    assert read_tree(directory) == {"sub/run.sh": b"two", "lib/app.jar": b""}
    assert (directory / "sub/run.sh").stat().st_mode & 0o777 == 0o755
    assert (directory / "cache").is_dir()
    assert file.read_bytes() == jar


async def test_path_that_is_mounted_often_is_unpacked_once(project: Project, files: SecretFiles) -> None:
    project.mount(*(f"./conf:/m{index}:ro" for index in range(110)))
    project.write("conf/zeros", bytes(4 << 20))
    await project.deploy()
    task = await project.a_task()

    with pytest.raises(HostResourcesExhausted, match=r"may take 4 MiB per node"):
        await project.delivery(files, bytes_max=4 << 20).ensure_files(task)
    await project.delivery(files, bytes_max=5 << 20).ensure_files(task)

    assert len(read_tree(project.folder.parent / "bundles")) == 1


async def test_bundle_that_expands_beyond_its_declared_size_fails_its_task(
    project: Project, files: SecretFiles
) -> None:
    project.mount("./conf:/conf:ro")
    project.write("conf/zeros", bytes(1 << 20))
    stack, given = read_compose_files([project.folder / "compose.yaml"], stack="shop")
    client, request = ApiClient(f"127.0.0.1:{project.api.port}", token=TOKEN), build_deploy_request(given)
    (key,) = request.bundles
    bundle = await asyncio.to_thread(upload_bundle, client, stack, project.folder, key, "0" * 64, lambda *_: None)
    request.bundles[key] = bundle.model_copy(update={"disk_bytes": 8192})
    await asyncio.to_thread(client.call, DEPLOY_STACK, stack, body=request)

    with pytest.raises(ContainerFailed, match="expands to more than its deploy declared"):
        await project.delivery(files).ensure_files(await project.a_task())
    assert not (project.folder.parent / "bundles").exists()


async def test_contents_are_stored_encrypted_and_outside_raft(project: Project) -> None:
    project.mount("./a.conf:/a.conf:ro", "./data:/data")
    project.write("a.conf", secret := os.urandom(100_000))
    project.write("data/rows", secret)

    await project.deploy()

    assert project.stored_bytes > 2 * len(secret)
    assert all(len(value.value.text) < 2000 for value in project.state.tables[SECRET_VALUES].objects.values())
    stored = read_tree(project.folder.parent)
    assert [name for name, content in stored.items() if secret[:64] in content] == [
        "project/a.conf",
        "project/data/rows",
    ]


async def test_edit_uploads_only_its_own_chunk(project: Project) -> None:
    project.mount("./site:/site:ro")
    for index in range(40):
        project.write(f"site/{index}.jpg", os.urandom(400_000))
    await project.deploy()
    before_bytes = project.stored_bytes

    project.write("site/0.jpg", os.urandom(300_000))
    await project.deploy()

    assert project.stored_bytes - before_bytes < before_bytes / 3


async def test_changes_are_delivered_and_rolled_back(project: Project) -> None:
    project.mount("./dags:/dags")
    project.write("dags/a.py", b"first")
    project.write("dags/gone.py", b"")
    assert "filled from ./dags (2 files, 5 B)" in (await project.run("plan"))[1]
    first = await project.deploy()
    assert await project.merge() == {"a.py": b"first", "gone.py": b""}
    assert "nothing to do" in (await project.run("plan"))[1]

    project.write("dags/a.py", b"second")
    (project.folder / "dags/gone.py").rename(project.folder / "dags/new.py")
    assert "gets the changes in ./dags (2 files, 6 B)" in (await project.run("plan"))[1]
    (volume,) = project.state.volumes
    assert (await project.deploy("--accept-risk", f"deletes-files:{volume}")).revision != first.revision
    assert await project.merge() == {"a.py": b"second", "new.py": b""}

    await project.agent.consensus.submit(build_write(first, project.state.services[first.id]))
    assert await project.merge() == {"a.py": b"first", "gone.py": b""}


async def test_files_that_were_rolled_back_are_a_new_release_for_every_service(project: Project) -> None:
    """Or an init service that has since run on the earlier files would count as done."""
    service = "{image: web, volumes: [./src:/src]}"
    project.write("compose.yaml", f"services: {{web: {service}, worker: {service}}}".encode())
    project.write("src/code", b"1")
    first = await project.deploy()
    await project.merge()
    project.write("src/code", b"2")
    await project.deploy()
    await project.agent.consensus.submit(build_write(first, project.state.services[first.id]))
    worker = project.state.services[ServiceId("shop.worker")].value

    view = await (await project.api.get(f"/v1/services/{worker.id}")).json()
    assert "files in /src were rolled back" in view["problem"]
    await project.deploy()
    assert project.state.services[worker.id].value.revision != worker.revision


async def test_volume_remembers_what_was_sent_after_its_stack_is_removed(project: Project) -> None:
    project.mount("./dags:/dags")
    project.write("dags/a.py", b"first")
    await project.deploy()
    await project.merge()
    await project.api.delete("/v1/stacks/shop", headers={"Authorization": f"Bearer {TOKEN}"})
    assert not project.state.services
    await project.collect_garbage()

    project.write("dags/a.py", b"second")
    await project.deploy()

    assert await project.merge() == {"a.py": b"second"}


async def test_bundle_is_collected_with_its_stack(project: Project) -> None:
    project.mount("./conf:/conf:ro")
    project.write("conf/a", b"a")
    await project.deploy()
    await project.collect_garbage()
    assert project.stored_bytes

    await project.api.delete("/v1/stacks/shop", headers={"Authorization": f"Bearer {TOKEN}"})
    await project.collect_garbage()

    assert not project.stored_bytes


async def test_new_volume_of_a_missing_directory_is_called_empty(project: Project) -> None:
    project.mount("./postgres:/data")

    for arguments in (("plan",), ("deploy", "--detach")):
        assert "EMPTY, because ./postgres does not exist here" in (await project.run(*arguments))[1]


@pytest.mark.parametrize("left", [None, "", ".gitkeep"])
async def test_checkout_without_the_files_deletes_nothing(project: Project, left: str | None) -> None:
    project.mount("./uploads:/uploads")
    project.write("uploads/photo.jpg", b"photo")
    first = await project.deploy()
    await project.merge()
    shutil.rmtree(project.folder / "uploads")
    if left is not None:
        (project.folder / "uploads").mkdir()
        (project.folder / "uploads" / left).touch()

    assert "gets nothing, because ./uploads" in (await project.run("deploy", "--detach"))[1]
    assert project.service.revision == first.revision


async def test_uploads_from_another_directory_are_kept_and_reported(project: Project) -> None:
    project.mount("./public:/public")
    for name in ("site.css", *(f"upload{index:02}.jpg" for index in range(12))):
        project.write(f"public/{name}", b"1")
    await project.deploy()
    delivered = await project.merge()
    project.move_to_copy()
    for upload in project.folder.glob("public/*.jpg"):
        upload.unlink()

    for arguments in (("plan",), ("deploy", "--detach")):
        _, output = await project.run(*arguments)
        assert re.search(r"keeps 12 files .* upload09.jpg and 2 more\n.* rm shop.web /public/upload00.jpg", output)
        assert "DELETES" not in output
    assert await project.merge() == delivered


async def test_commit_deletes_a_file_that_it_has_taken_over_unchanged(project: Project) -> None:
    project.mount("./public:/public")
    project.write("public/old.css", b"1")
    project.write("public/site.css", b"1")
    await project.deploy()
    await project.merge()
    project.move_to_copy()
    await project.deploy_commit()
    await project.merge()
    (project.folder / "public/old.css").unlink()

    sent = await project.deploy_commit()

    assert (sent.deleted, sent.untracked, sent.kept) == (["old.css"], [], [])
    assert await project.merge() == {"site.css": b"1"}


@pytest.mark.needs("git")
async def test_untracked_deletions_are_reported_until_the_volume_has_received_them(project: Project) -> None:
    project.mount("./public:/public")
    for name in ("site.css", "old.css", "upload.jpg"):
        project.write(f"public/{name}", b"1")
    git(project.folder, "init")
    git(project.folder, "add", "public/site.css", "public/old.css")
    await project.deploy()
    await project.merge()
    git(project.folder, "rm", "--force", "public/old.css")
    git(project.folder, "clean", "--force", "public")

    for content in (b"2", b"3"):
        project.write("public/site.css", content)
        (claim,) = claims_of(project.state, project.service, 1)
        accepted = ("deploy", "--detach", "--accept-risk", f"deletes-files:{claim.name}")
        for arguments, expected_status in ((("plan",), 0), (("deploy", "--detach"), 3), (accepted, 0)):
            status, output = await project.run(*arguments)
            assert status == expected_status, output
            assert "DELETES 2 files from the volume: old.css, upload.jpg" in output
            assert "no longer has upload.jpg, which Git does not track" in output
    assert await project.merge() == {"site.css": b"3"}
    project.write("public/site.css", b"4")
    assert "DELETES" not in (await project.run("plan"))[1]


@pytest.mark.needs("git")
async def test_held_deletion_keeps_its_uploads_and_is_delivered_only_after_the_approval(project: Project) -> None:
    project.mount("./public:/public")
    for name in ("site.css", "upload.jpg"):
        project.write(f"public/{name}", b"1")
    git(project.folder, "init")
    git(project.folder, "add", "public/site.css")
    await project.deploy()
    delivered = await project.merge()
    git(project.folder, "clean", "--force", "public")
    project.write("public/site.css", b"2")

    status, output = await project.run("deploy", "--detach", "--yes")
    assert status == 3, output
    await project.collect_garbage()
    assert await project.merge() == delivered

    (risk,) = project.state.deployments[StackName("shop")][2].value.risks
    assert risk.kind is RiskKind.DELETES_FILES
    response = await project.api.post("/v1/stacks/shop/deployments/2/approvals", json={"risks": [risk.id]})
    assert response.status == 200
    await project.collect_garbage()
    await plan_again(project.agent, project.state.deployments[StackName("shop")][2].value)

    assert await project.merge() == {"site.css": b"2"}


async def test_deploy_is_refused_while_an_earlier_listing_cannot_be_read(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    project.mount("./public:/public")
    project.write("public/a", b"1")
    first = await project.deploy()
    await project.merge()
    monkeypatch.setattr("swarmlet.features.deployments.plan.removed_files.READ_TIMEOUT_S", 0)
    await project.deploy()  # an unchanged directory needs no listing
    project.write("public/a", b"2")

    status, output = await project.run("deploy", "--detach")

    assert status != 0
    assert "cannot be listed now" in output
    assert project.service.revision == first.revision


async def test_new_volume_gets_the_present_database(project: Project) -> None:
    project.mount("./data:/data")
    project.write("data/db", SQLITE_MAGIC + b"old")
    await project.deploy()
    project.write("data/db", SQLITE_MAGIC + b"new")
    second = await project.deploy()
    assert await project.merge() == {"db": SQLITE_MAGIC + b"new"}

    project.write("data/db", SQLITE_MAGIC + b"from a local test")

    assert "such as ./data/db are sent only to a new volume" in (await project.run("deploy", "--detach"))[1]
    assert project.service.revision == second.revision


@pytest.mark.parametrize(
    ("mount", "message"),
    [
        ("./large:/data", r"\./large is larger than 100 MiB.*swarmlet volume import shop_large-"),
        ("./large:/data:ro", r"\./large is larger than 100 MiB"),
        ("./deep:/data", r"\./deep is more than 32 directories deep"),
        (f"./conf:{'/a' * 1000}:ro", "more than 64 directories deep"),
        (f"./conf:{'/a' * 1000}", "more than 64 directories deep"),
    ],
    ids=["large volume", "large read-only", "deep", "deep read-only target", "deep volume target"],
)
async def test_path_beyond_a_limit_gets_one_error_and_changes_nothing(
    project: Project, mount: str, message: str
) -> None:
    project.mount("./conf:/conf:ro", mount)
    project.write("conf/a", b"a")
    project.write("deep" + "/a" * 40, b"")
    project.write("large/zeros", b"")
    os.truncate(project.folder / "large/zeros", BUNDLE_BYTES_MAX)
    await project.run("plan")  # waits for the cluster's first writes
    await ensure_state_key(project.agent.consensus, project.agent.vault)  # the deployment's log needs it
    revision = project.state.revision

    status, output = await project.run("deploy", "--detach")

    assert (
        status == 1 and len(re.findall(rf"compose\.yaml:1:\d+.*{message}", output)) == output.count("compose.yaml") == 1
    )
    assert {change.key for change in project.agent.consensus.store.changes_since(revision)} == {"deployments/shop/1"}


async def test_directory_that_has_outgrown_the_limit_is_refused(project: Project) -> None:
    project.mount("./data:/data")
    project.write("data/rows", b"small")
    await project.deploy()
    await project.provision()
    os.truncate(project.folder / "data/rows", BUNDLE_BYTES_MAX)

    status, output = await project.run("deploy", "--detach")
    assert status == 1 and "so a deploy cannot send it: correct that" in output


async def test_volume_does_not_become_read_only_because_the_directory_gets_files(project: Project) -> None:
    project.mount("./conf:/docker-entrypoint.d")
    await project.deploy()
    await project.provision()
    project.write("conf/app.ini", b"")

    status, output = await project.run("deploy", "--detach")
    assert status == 1 and "write ':rw' to keep it" in output

    project.mount("./conf:/docker-entrypoint.d:ro")
    status, output = await project.run("deploy", "--detach")
    assert status == 3 and "is sent read-only, in place of the volume" in output
    (claim,) = claims_of(project.state, project.service, 1)

    status, output = await project.run("deploy", "--detach", "--accept-risk", f"detaches-data:{claim.name}")
    assert status == 0, output
    assert project.service.spec.template.files and not project.service.spec.template.mounts


async def test_read_only_path_does_not_become_a_volume_because_it_is_missing(project: Project) -> None:
    project.mount("./conf:/docker-entrypoint.d")
    project.write("conf/app.ini", b"")
    await project.deploy()
    shutil.rmtree(project.folder / "conf")

    status, output = await project.run("deploy", "--detach")
    assert status == 1 and "./conf is missing here, but its files are mounted now" in output

    project.mount("./conf:/docker-entrypoint.d:rw")
    status, output = await project.run("deploy", "--detach")
    assert status == 0 and "was read-only and becomes the volume" in output


async def test_missing_read_only_directory_is_mounted_empty_unless_that_hides_files(project: Project) -> None:
    project.mount("./html:/html:ro")
    for expected in ("./html is missing, so an empty directory is mounted", "1 earlier warning again"):
        status, output = await project.run("deploy", "--detach")
        assert status == 0 and expected in output
    project.write("html/index.html", b"")
    await project.deploy()
    shutil.rmtree(project.folder / "html")

    status, output = await project.run("deploy", "--detach")

    assert status == 1 and "./html is missing here, but its files are mounted now" in output


@pytest.mark.root
@pytest.mark.parametrize(
    ("on_disk", "keys", "mounted"),
    [
        ((999, 999, 0o600), {}, (999, 999, 0o600)),
        ((0, 999, 0o640), {}, (0, 999, 0o640)),
        ((999, 999, 0o600), {"uid": "70"}, (70, 0, 0o444)),
        ((999, 999, 0o644), {}, (0, 0, 0o444)),
        ((0, 0, 0o600), {}, (0, 0, 0o444)),
    ],
)
async def test_secret_that_is_private_to_another_user_keeps_its_owner_and_mode(
    project: Project, on_disk: tuple[int, int, int], keys: dict[str, str], mounted: tuple[int, int, int]
) -> None:
    web = {"image": "web", "secrets": [{"source": "key", **keys}]}
    project.write("compose.yaml", json.dumps({"services": {"web": web}, "secrets": {"key": {"file": "key"}}}).encode())
    project.write("key", b"private")
    uid, gid, mode = on_disk
    os.chown(project.folder / "key", uid, gid)
    (project.folder / "key").chmod(mode)

    (file,) = (await project.deploy()).spec.template.files

    assert (file.uid, file.gid, file.mode) == mounted


@pytest.mark.parametrize(
    ("keys", "has_sources", "is_pulled"),
    [
        ({"image": PUBLISHED}, False, True),
        ({"image": PUBLISHED, "pull_policy": "always"}, True, True),
        ({"image": PUBLISHED}, True, False),
        ({"image": PUBLISHED, "pull_policy": "build"}, True, False),
        ({"image": f"{PUBLISHED}-absent", "pull_policy": "missing"}, True, False),
    ],
)
async def test_service_with_image_and_build_is_pulled_if_asked_or_without_sources(
    project: Project, keys: dict[str, str], has_sources: bool, is_pulled: bool
) -> None:
    await Registry(project.api, TOKEN).push_image("shop/published", b"layer", "1")
    project.write("compose.yaml", json.dumps({"services": {"web": {"build": "app", **keys}}}).encode())
    if has_sources:
        project.write("app/Dockerfile", b"FROM scratch")

    status, output = await project.run("plan")

    assert status == 0, output
    assert ("would be built" not in output) is is_pulled
    if is_pulled:
        assert (await project.deploy()).spec.template.image.startswith(f"{PUBLISHED}@")


async def test_configs_of_a_task_are_limited_together(project: Project) -> None:
    mounts = [{"source": "big", "target": f"/c{index}"} for index in range(70)]
    document = {"services": {"web": {"image": "web", "configs": mounts}}, "configs": {"big": {"external": True}}}
    project.write("compose.yaml", json.dumps(document).encode())
    project.write("big", bytes(128 << 10))
    status, output = await project.run(
        "secret", "create", "--config", "big", "--file", str(project.folder / "big"), "--stack", "shop"
    )
    assert status == 0, output

    status, output = await project.run("deploy", "--detach")

    assert status == 1 and "configs and secrets exceed 8 MiB together" in output


async def test_refusal_prints_the_command_that_allows_a_host_path(project: Project) -> None:
    project.mount("/srv/shop/db:/data")
    for arguments in (("config", "--quiet"), ("deploy", "--detach")):
        status, output = await project.run(*arguments)
        assert status == 1 and "swarmlet policy allow shop /srv/shop/db" in output
    assert (await project.run("config", "--quiet", "--no-policy"))[0] == 0

    await project.run("policy", "allow", "shop", "/srv/shop")

    await project.deploy()
    assert "host paths: /srv/shop" in (await project.run("policy", "inspect"))[1]
    assert "would be refused: shop.web" in (await project.run("policy", "revoke", "shop", "/srv/shop", "--yes"))[1]
