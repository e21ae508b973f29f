"""Container failures on real hosts: any agent reports the cause, and the service recovers."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab import image
from lab.cluster import OFFLINE, Cluster, NotYet, eventually, fetch_body
from lab.registry import registry
from lab.workspace import run
from tests.system.one_service import (
    APP,
    PORT,
    container_of,
    deploy,
    host_of,
    in_container,
    inspect_container,
    only_task,
    pinned,
    restore,
)

pytestmark = pytest.mark.full

FOR_RISC_V = b"\x7fELF\x02\x01\x01" + bytes(9) + b"\x02\x00\xf3\x00\x01\x00\x00\x00" + bytes(200)
WEB = {"command": ["web"], "ports": [f"{PORT}:8080"]}


@pytest.fixture(autouse=True)
def restored(three_hosts: Cluster) -> Iterator[None]:
    yield
    restore(three_hosts)


def wait_until_reported(cluster: Cluster, text: str) -> None:
    """Wait until an agent that does not run the task reports the text."""

    def is_reported() -> bool:
        shown = cluster.agents[0].cli("ps", "--all").stdout
        if text not in shown:
            raise NotYet(shown)
        return True

    eventually(f"it says '{text}'", is_reported, 30, pause_s=0.5)


def wait_serving_again(cluster: Cluster) -> None:
    def is_back() -> bool:
        task = only_task(cluster)
        return bool(task["restarts"] and task["ready"] and fetch_body(cluster.addresses[0], PORT))

    eventually("it serves again", is_back, 30)


@pytest.mark.cluster
def test_oom_kill_is_reported(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, greedy = three_hosts.agents[1], ["sh", "-c", "sleep 0.3; exec busybox dd if=/dev/zero of=/dev/null bs=64M"]

    deploy(agent, tmp_path, detach=True, command=greedy, mem_limit="16m", deploy=pinned(agent))

    wait_until_reported(three_hosts, "ran out of memory")


def test_the_signal_that_ended_a_program_is_named(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, crashes = three_hosts.agents[1], ["sh", "-c", "sleep 0.3; kill -SEGV $$$$"]

    # PID 1 ignores signals for which it has no handler.
    deploy(agent, tmp_path, detach=True, command=crashes, init=True, deploy=pinned(agent))

    wait_until_reported(three_hosts, "SIGSEGV")


def test_wrong_cpu_architecture_is_reported(three_hosts: Cluster, tmp_path: Path) -> None:
    agent, program = three_hosts.agents[1], tmp_path / "program"
    program.write_bytes(FOR_RISC_V)
    program.chmod(0o755)

    deploy(agent, tmp_path, detach=True, command=["/program"], volumes=[f"{program}:/program"], deploy=pinned(agent))

    wait_until_reported(three_hosts, "built for a different CPU architecture")


def test_oversized_argument_is_rejected_before_anything_runs(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[1]

    refused = deploy(agent, tmp_path, check=False, command=["echo", "x" * 200_000])

    assert refused.returncode == 1 and "services.app.command" in refused.stderr
    assert three_hosts.tasks() == []


def test_oversized_environment_is_reported(three_hosts: Cluster, tmp_path: Path) -> None:
    """The environment comes from the image, so validating the Compose file cannot catch it."""
    agent, tag = three_hosts.agents[1], "localhost/stuffed:1"
    (tmp_path / "Dockerfile").write_text(f"FROM {image.NAME}\nENV PART={'x' * 50_000}\nENV ALL=$PART$PART$PART$PART\n")
    run(*host_of(agent).podman(), "build", "--tag", tag, str(tmp_path), timeout_s=600)

    deploy(agent, tmp_path, detach=True, image=tag, command=["sleep", "600"], deploy=pinned(agent))

    wait_until_reported(three_hosts, "more arguments and environment variables than the kernel allows")


def test_a_container_that_is_stuck_in_stopping_is_removed_with_its_stack(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[1]
    deploy(agent, tmp_path, command=["sh", "-c", "trap '' TERM; while :; do sleep 0.1; done"], deploy=pinned(agent))
    container, podman = container_of(agent, only_task(three_hosts)["id"]), host_of(agent).podman()
    with subprocess.Popen([*podman, "stop", "-t", "600", container], stderr=subprocess.DEVNULL) as stopping:
        try:
            eventually(
                "it is stopping", lambda: inspect_container(agent, container)["State"]["Status"] == "stopping", 20
            )
            host_of(agent).kill_engine()
        finally:
            stopping.kill()
    host_of(agent).start_engine()
    assert inspect_container(agent, container)["State"]["Status"] == "stopping"

    agent.cli("rm", "shop", "--yes")

    eventually("it is gone", lambda: container not in run(*podman, "ps", "--all", "--quiet"), 30)


def test_a_foreign_container_with_a_tasks_name_is_left_alone(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[1]
    deploy(agent, tmp_path, **WEB, deploy=pinned(agent))
    task, podman = only_task(three_hosts)["id"], host_of(agent).podman()
    name = inspect_container(agent, container_of(agent, task))["Name"]
    agent.stop()
    run(*podman, "rm", "-f", "-t", "0", name)
    foreign = run(*podman, "run", "-d", "--name", name, image.NAME, "sleep", "600").strip()

    agent.start(three_hosts.addresses)

    eventually("the task serves", lambda: task in fetch_body(three_hosts.addresses[0], PORT), 30)
    assert inspect_container(agent, foreign)["State"]["Running"]
    run(*podman, "rm", "-f", "-t", "0", foreign)


def test_a_pod_whose_infra_container_is_killed_serves_again(three_hosts: Cluster, tmp_path: Path) -> None:
    agent = three_hosts.agents[1]
    side = {"command": ["sleep", "600"], "x-swarmlet": {"pod": "front"}}
    deploy(agent, tmp_path, beside=side, **WEB, deploy=pinned(agent), **{"x-swarmlet": {"pod": "front"}})
    (infra,) = inspect_container(agent, container_of(agent, only_task(three_hosts)["id"]))["Dependencies"]

    os.kill(inspect_container(agent, infra)["State"]["Pid"], signal.SIGKILL)

    wait_serving_again(three_hosts)

    def networks() -> list[str]:
        containers = [container_of(agent, task["id"]) for task in three_hosts.tasks()]
        return [
            str(Path(f"/proc/{inspect_container(agent, container)['State']['Pid']}/ns/net").readlink())
            for container in containers
        ]

    eventually("both are in one network again", lambda: len(found := networks()) == 2 and len(set(found)) == 1, 30)


def test_different_images_under_one_tag_are_reported_with_their_nodes(three_hosts: Cluster, tmp_path: Path) -> None:
    archive, tag = tmp_path / "image.tar", "localhost/own:1"
    image.build_archive(archive)
    for agent in three_hosts.agents:
        run(*host_of(agent).podman(), "import", "--message", f"built on {agent.name}", str(archive), tag)

    deploy(three_hosts.agents[0], tmp_path, image=tag, command=["sleep", "600"], deploy={"mode": "global"})

    def service_text() -> str:
        return str(three_hosts.agents[1].get(f"/v1/services/{APP}"))

    eventually("it is told", lambda: f"its tasks run different images named '{tag}'" in service_text())
    eventually("all nodes are named", lambda: all(f"on {agent.name}" in service_text() for agent in three_hosts.agents))


@pytest.mark.cluster
def test_revision_keeps_its_image_when_the_tag_is_updated(three_hosts: Cluster, tmp_path: Path) -> None:
    _, second, publisher = three_hosts.agents
    archive, podman = tmp_path / "image.tar", host_of(publisher).podman()
    image.build_archive(archive)

    def publish(version: str) -> None:
        run(*podman, "import", "--change", f"ENV VERSION={version}", str(archive), tag)
        run(*podman, "push", "--tls-verify=false", tag)
        run(*podman, "rmi", tag)

    def versions() -> list[str]:
        agents = {agent.name: agent for agent in three_hosts.agents}
        tasks = [task for task in three_hosts.tasks(APP) if task["desired"] == "run"]
        return [in_container(agents[task["node"]], task["id"], "sh", "-c", "echo $VERSION").strip() for task in tasks]

    with (
        registry(tmp_path, publisher.host.address, publisher.host.enter()) as (address, settings),
        ExitStack() as cleanup,
    ):
        tag, offline = f"{address}/app:1", OFFLINE["CONTAINERS_REGISTRIES_CONF"]
        publish("old")
        # The agents trust the registry only after the deploy, which therefore leaves the tag unpinned.
        service = {"image": tag, "pull_policy": "always", "command": ["sleep", "600"], "stop_grace_period": "0s"}
        reply = three_hosts.deploy("shop", json.dumps({"services": {"app": service}}))
        assert "was not resolved" in reply["warnings"][0]
        for agent in three_hosts.agents:
            run(*agent.host.enter_mounts(), "mount", "--bind", str(settings), offline)
            cleanup.callback(run, *agent.host.enter_mounts(), "umount", offline)
        three_hosts.wait_converged("shop", 60)
        publish("new")

        second.cli("scale", APP, "3")
        assert len({task["node"] for task in three_hosts.tasks(APP, agent=second)}) > 1
        eventually("all run the old one", lambda: versions() == ["old"] * 3)

        second.cli("restart", "--rolling", APP)
        eventually("all run the new one", lambda: versions() == ["new"] * 3)
