"""A project under real Docker is adopted under writes. Whatever fails, one system serves, and no write is lost.

Failures come from outside: from a `docker` command that runs a hook first, from signals, and from the project itself.
"""

import os
import signal
import subprocess
import tarfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from lab import conda_tools
from lab.adoption import DATABASE_IMAGE, WITHIN_S, DockerNode, docker_node
from lab.cluster import eventually
from lab.hosts import NamespaceHost
from lab.volumes import volumes_directory
from lab.workspace import run

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]
LAYERS = "--format={{.RootFS.Layers}}"
POLICIES = ["always", "unless-stopped", "always"]
CONTAINERS = ("shop-db-1", "shop-web-1", "shop-worker-1")


@pytest.fixture(scope="module")
def shared_node() -> Iterator[DockerNode]:
    if reason := conda_tools.why_unavailable("postgresql18") or conda_tools.why_unavailable("docker-compose"):
        pytest.skip(reason)
    with docker_node() as node:
        yield node


@pytest.fixture
def node(shared_node: DockerNode) -> Iterator[DockerNode]:
    """The node, with Docker serving under writes. After an adoption, it goes back as the command has said."""
    with shared_node.writing():
        yield shared_node
    if shared_node.agent.get("/v1/stacks")["items"]:
        shared_node.cli("rm", "shop", "--yes", "--force")
        for volume in shared_node.agent.get("/v1/volumes")["items"]:
            shared_node.cli("volume", "rm", "--yes", volume["name"], "--force")
        for container, policy in zip(CONTAINERS, POLICIES, strict=True):
            shared_node.engine.docker("update", f"--restart={policy}", container)
        shared_node.engine.docker("start", *CONTAINERS)
        forget_writes_of_swarmlet(shared_node)
        shared_node.check_only_server("docker")


def forget_writes_of_swarmlet(node: DockerNode) -> set[int]:
    numbers = {number for number, (system, _) in node.acknowledged.copy().items() if system == "swarmlet"}
    for number in numbers:
        del node.acknowledged[number]
    return numbers


def adoption_directory(node: DockerNode) -> Path:
    return volumes_directory(node.agent).with_name("swarmlet-adoptions") / "shop"


def find_guards(node: DockerNode) -> list[int]:
    guards = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if os.fsencode(adoption_directory(node)) in file.read_bytes().split(b"\0"):
                guards.append(int(file.parent.name))
    return guards


def wait_for_guard(node: DockerNode) -> None:
    eventually("the guard has ended", lambda: not find_guards(node), WITHIN_S, 0.2)


def check_is_undone(node: DockerNode) -> None:
    wait_for_guard(node)
    node.check_only_server("docker")
    policies = node.engine.docker("inspect", "--format={{.HostConfig.RestartPolicy.Name}}", *CONTAINERS)
    assert policies.split() == POLICIES
    assert node.agent.get("/v1/stacks")["items"] == []
    assert node.agent.get("/v1/volumes")["items"] == []


def check_writes_are_kept(node: DockerNode) -> None:
    """Check that the newest archives have every write that the failed stack has acknowledged."""
    numbers = forget_writes_of_swarmlet(node)
    assert numbers, "the stack has acknowledged no write"
    archives = max(adoption_directory(node).glob("failed-*"))
    assert (archives / "shop_pgdata.tar").exists()
    (uploads,) = archives.glob("shop_uploads-*.tar")
    with tarfile.open(uploads) as archive:
        assert set(map(str, numbers)) <= {Path(name).name for name in archive.getnames()}


def pause_at(node: DockerNode, command: str) -> tuple[subprocess.Popen[str], Path]:
    """Start an adoption, and return once it waits before `docker COMMAND`. Deleting the file lets it continue."""
    marker = node.directory.with_name("paused")
    node.hook(command, f"touch {marker}; while [ -e {marker} ]; do sleep 0.1; done")
    process = node.start_cli("adopt", "--yes")
    eventually(f"the adoption runs 'docker {command}'", marker.exists, WITHIN_S, 0.1)
    return process, marker


def start_until_serving(node: DockerNode) -> subprocess.Popen[str]:
    """Start an adoption, and return once its stack has acknowledged a write."""
    process = node.start_cli("adopt", "--yes")
    eventually("swarmlet serves", lambda: node.write() == "swarmlet", WITHIN_S, 0.1)
    return process


def finish(process: subprocess.Popen[str]) -> str:
    output, _ = process.communicate(timeout=2 * WITHIN_S)
    assert process.returncode != 0, output
    return output


def test_obstacles_are_found_before_the_stop(node: DockerNode) -> None:
    started = node.engine.docker("inspect", "--format={{.State.StartedAt}}", *CONTAINERS)
    node.engine.docker("exec", "shop-web-1", "sh", "-c", "echo key >/www/secret.key")
    plan = node.cli("adopt", "--dry-run")
    assert "shop_pgdata" in plan
    assert "stay in Docker's container: /www/secret.key" in plan
    assert "./uploads is NO LONGER SHARED" in plan
    assert "--accept-risk detaches-data:shop.web" in node.cli("adopt", "--yes", succeeds=False)
    node.engine.docker("exec", "shop-web-1", "rm", "/www/secret.key")
    assert "pass --yes" in node.cli("adopt", succeeds=False)
    assert "Run 'swarmlet adopt'" in node.cli("deploy", succeeds=False)

    compose_file = node.directory / "compose.yaml"
    original = compose_file.read_text()
    compose_file.write_text(original.replace("    command: [worker]", "    command: [worker]\n    privileged: true"))
    env_file = node.directory / ".env"
    variables = env_file.read_text()
    env_file.write_text(variables.replace("quill", "edited"))
    reader = node.engine.docker("run", "-d", "--name=reader", "-v=shop_pgdata:/data:ro", DATABASE_IMAGE, "sleep", "999")
    try:
        refusal = node.cli("adopt", "--yes", succeeds=False)
        env_file.write_text(f"{variables}COMPOSE_PROJECT_NAME=other\n")
        assert "add COMPOSE_PROJECT_NAME=shop to .env" in node.cli("adopt", "--yes", succeeds=False)
    finally:
        node.engine.docker("rm", "--force", reader.strip())
        env_file.write_text(variables)
        compose_file.write_text(original)
    assert "db differs from the files in the variable POSTGRES_PASSWORD" in refusal
    assert "reader also uses" in refusal
    assert "swarmlet policy allow" in refusal
    assert "edited" not in refusal
    assert node.engine.docker("inspect", "--format={{.State.StartedAt}}", *CONTAINERS) == started
    check_is_undone(node)


@pytest.mark.parametrize(
    ("command", "script"),
    [
        pytest.param("save", "exit 1", id="image export fails"),
        pytest.param("stop", "exit 1", id="stop fails"),
        pytest.param("stop", "kill -INT $PPID", id="Ctrl-C at the stop"),
        pytest.param("stop", "kill -KILL $PPID", id="killed at the stop"),
        pytest.param("update", 'docker "$@"; exit 1', id="policy change fails"),
        pytest.param("update", 'docker "$@"; kill -HUP $PPID', id="hangup before the deploy"),
        pytest.param("update", "docker start shop-db-1", id="database is started again"),
    ],
)
def test_docker_serves_again_after_a_failed_step(node: DockerNode, command: str, script: str) -> None:
    node.hook(command, script)
    node.cli("adopt", "--yes", succeeds=False)
    check_is_undone(node)


def test_failure_leaves_an_older_volume_of_the_stack_unlocked(node: DockerNode) -> None:
    node.cli("volume", "create", "shop_older")
    node.hook("stop", "exit 1")
    try:
        node.cli("adopt", "--yes", succeeds=False)
        assert node.agent.get("/v1/volumes/shop_older")["lock"] == ""
    finally:
        node.hook("stop", "")
        node.cli("volume", "rm", "--yes", "shop_older", "--force")
    check_is_undone(node)


def test_docker_serves_again_if_the_last_pass_cannot_write(node: DockerNode) -> None:
    process, marker = pause_at(node, "stop")
    (volume,) = (volume for volume in node.agent.get("/v1/volumes")["items"] if "uploads" in volume["name"])
    (node.directory / "uploads/late").touch()
    (volumes_directory(node.agent) / volume["id"] / "data").resolve().parent.rename(node.directory.with_name("lost"))
    marker.unlink()
    assert "was not copied" in finish(process)
    check_is_undone(node)


def test_docker_serves_again_without_the_agent(node: DockerNode) -> None:
    process, marker = pause_at(node, "update")
    node.agent.kill()
    marker.unlink()
    assert "is not cleaned up" in finish(process)
    node.check_only_server("docker")
    node.cluster.start(timeout_s=WITHIN_S)
    node.cli("adopt", "--yes")
    node.check_only_server("swarmlet")


def test_failed_deploy_keeps_its_writes_and_the_next_adoption_copies_afresh(node: DockerNode) -> None:
    (node.directory / "uploads/fail").touch()
    try:
        output = node.cli("adopt", "--yes", succeeds=False)
    finally:
        (node.directory / "uploads/fail").unlink()
    assert str(adoption_directory(node) / "failed-") in output
    check_writes_are_kept(node)
    check_is_undone(node)
    node.cli("adopt", "--yes")
    node.check_only_server("swarmlet")


def test_termination_while_the_stack_serves_keeps_its_writes(node: DockerNode) -> None:
    process = start_until_serving(node)
    process.terminate()
    finish(process)
    check_writes_are_kept(node)
    check_is_undone(node)


def test_copies_that_cannot_be_saved_are_not_deployed(node: DockerNode) -> None:
    process = start_until_serving(node)
    now = int(time.time())
    names = [time.strftime("failed-%Y%m%dT%H%M%SZ", time.gmtime(at)) for at in range(now, now + 900)]
    obstacles = [adoption_directory(node) / name for name in names]
    for path in obstacles:
        path.touch()
    try:
        process.terminate()
        assert "is not cleaned up" in finish(process)
    finally:
        for path in obstacles:
            path.unlink()
    forget_writes_of_swarmlet(node)
    node.check_only_server("docker")
    assert "Run 'swarmlet adopt'" in node.cli("deploy", succeeds=False)
    node.cli("adopt", "--yes")
    node.check_only_server("swarmlet")


def test_stack_is_kept_if_docker_cannot_take_over(node: DockerNode) -> None:
    process = start_until_serving(node)
    try:
        node.hook("ps", "exit 1", is_lasting=True)
        assert "shop is now served by swarmlet" in finish(process)
    finally:
        node.hook("ps", "")
    node.check_only_server("swarmlet")


def test_guard_does_not_keep_the_stack_beside_a_container_of_docker(node: DockerNode) -> None:
    process = start_until_serving(node)
    node.engine.docker("start", "shop-db-1")
    process.kill()
    finish(process)
    wait_for_guard(node)
    check_writes_are_kept(node)
    check_is_undone(node)


def test_guard_finishes_a_healthy_deploy_of_a_killed_command(node: DockerNode) -> None:
    process = start_until_serving(node)
    process.kill()
    finish(process)
    wait_for_guard(node)
    node.check_only_server("swarmlet")
    assert not (adoption_directory(node) / "journal.json").exists()


def test_next_run_ends_an_adoption_that_has_died_with_its_guard(node: DockerNode) -> None:
    process, marker = pause_at(node, "update")
    (guard,) = find_guards(node)
    os.kill(guard, signal.SIGKILL)
    process.kill()
    marker.unlink()
    finish(process)
    assert "Run 'swarmlet adopt'" in node.cli("deploy", succeeds=False)
    assert "was interrupted" in node.cli("adopt", "--yes")
    node.check_only_server("swarmlet")


def test_old_copy_does_not_reach_the_adopted_services(node: DockerNode) -> None:
    for name in ("withdrawn", "photo"):
        (node.directory / "uploads" / name).touch()
    node.cli("adopt", "--yes")
    node.cli("exec", "web", "rm", "/uploads/withdrawn")
    (node.directory / "uploads/photo").rename(node.directory / "uploads/added")
    assert "warning" not in node.cli("deploy", "--no-build")
    node.check_only_server("swarmlet")
    assert {"withdrawn", "photo", "added"}.intersection(node.fetch().split()) == {"photo"}
    host_name = node.engine.docker("inspect", "--format={{.Config.Hostname}}", "shop-db-1")
    assert node.cli("exec", "db", "--", "busybox", "hostname").strip() == host_name.strip()


def test_file_that_is_saved_outside_volumes_at_the_stop_needs_an_approval(node: DockerNode) -> None:
    node.hook("stop", "docker exec shop-web-1 sh -c 'echo state >/www/state'")
    assert "has written /www/state outside its volumes" in node.cli("adopt", "--yes", succeeds=False)
    check_is_undone(node)
    assert "--accept-risk detaches-data:shop.web" in node.cli("adopt", "--yes", succeeds=False)
    node.engine.docker("exec", "shop-web-1", "rm", "/www/state")


def test_project_is_adopted_under_writes_and_deployed_again(node: DockerNode) -> None:
    # The running containers' tags have moved on, and the sources differ from the running build.
    layers = node.engine.docker("inspect", LAYERS, DATABASE_IMAGE, "shop-web").splitlines()
    source = node.directory / "web/index.cgi"
    source.write_text(source.read_text().replace("v1", "v2"))
    node.engine.docker("build", "--tag=shop-web", f"--tag={DATABASE_IMAGE}", str(source.parent))
    sparse = node.directory / "uploads/sparse"
    sparse.touch()
    os.truncate(sparse, 1 << 30)
    os.chown(sparse, 12, 34)
    os.setxattr(sparse, "user.origin", b"docker")
    sparse.with_name("link").hardlink_to(sparse)

    # The last write before the stop keeps the file's size and modification time.
    record = node.directory / "uploads/record"
    record.write_text("old\n")
    node.hook("stop", f"touch -r {record} {record}.time; echo new 1<>{record}; touch -r {record}.time {record}")
    assert "docker start shop-db-1 shop-web-1 shop-worker-1" in node.cli("adopt", "--yes")
    node.check_only_server("swarmlet")
    assert node.fetch().endswith("swarmlet v1\n")
    assert isinstance(node.agent.host, NamespaceHost)
    podman = node.agent.host.podman()
    image_ids = run(*podman, "ps", "--format={{.ImageID}}").split()
    assert set(run(*podman, "image", "inspect", LAYERS, *image_ids).splitlines()) == set(layers)

    (volume,) = (volume for volume in node.agent.get("/v1/volumes")["items"] if "uploads" in volume["name"])
    uploads = volumes_directory(node.agent) / volume["id"] / "data"
    status = (uploads / "sparse").stat()
    assert (status.st_uid, status.st_gid, status.st_nlink, status.st_size) == (12, 34, 2, 1 << 30)
    assert status.st_blocks < 100
    assert os.getxattr(uploads / "sparse", "user.origin") == b"docker"
    assert (uploads / "record").read_text() == "new\n"

    node.engine.restart()
    node.check_only_server("swarmlet")

    assert "risk" not in node.cli("deploy")
    assert node.agent.get("/v1/stacks/shop/deployments/2")["risks"] == []
    node.check_only_server("swarmlet")
    assert node.fetch().endswith("swarmlet v2\n")
