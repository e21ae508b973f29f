"""The registry and real Podman under faults: lost holders, a lost upstream, full disks, collection and no leader."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from lab import disk
from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body, kill_container
from lab.hosts import rate_limited
from lab.image_layouts import (
    MEGABYTE,
    count_partial_bytes,
    find_copies,
    find_unreadable,
    images_directory,
    write_layout,
)
from lab.upstream import Upstream
from lab.volumes import boot
from lab.workspace import run
from tests.system.one_service import host_of

pytestmark = pytest.mark.full

DISK_MIB, BALLAST_MB, SLOW_MB_PER_S = 256, 24, 3.0
WITHIN_S = 120.0


class Lab(NamedTuple):
    cluster: Cluster
    upstream: Upstream

    def deploy(self, image: str, *agents: Agent) -> dict[str, Any]:
        """Deploy the stack `app` with one task of the image on each of the hosts, and do not wait for them."""
        services = {
            agent.name: {
                "image": image,
                "ports": [f"{8080 + agent.host.index}:8080"],
                "stop_signal": "SIGKILL",
                "deploy": {"placement": {"constraints": [f"node.hostname == {agent.name}"]}},
            }
            for agent in agents
        }
        return self.cluster.deploy("app", json.dumps({"services": services}))


@pytest.fixture(scope="module")
def hosts() -> Iterator[Lab]:
    with cluster(3, "podman", can_lose_power=True) as lab:
        for agent in lab.agents:
            disk.mount(agent, DISK_MIB, images_directory(agent))
            agent.own_settings["images.min_free"] = "1MiB"
        upstream = Upstream(lab)
        lab.start(timeout_s=60)
        yield Lab(lab, upstream)
        assert lab.stalls() == []


@pytest.fixture
def lab(hosts: Lab) -> Iterator[Lab]:
    hosts.cluster.wait_formed(WITHIN_S)
    yield hosts
    hosts.cluster.alive()[0].cli("rm", "app", "--yes", "--force", check=False)


def wait_until_serving(agent: Agent, version: str) -> None:
    def is_serving() -> bool:
        return fetch_body(agent.host.address, 8080 + agent.host.index).split()[-1] == version

    eventually(f"{agent.name} serves {version}", is_serving, WITHIN_S, 0.1)


def count_bytes(agent: Agent, direction: str) -> int:
    """Return what a host has sent (`tx`) or received (`rx`)."""
    (link,) = json.loads(run(*agent.host.enter(), "ip", "-json", "-statistics", "link", "show", "eth0"))
    return int(link["stats64"][direction]["bytes"])


def test_a_pull_resumes_from_the_other_holder_when_its_source_loses_power(lab: Lab, tmp_path: Path) -> None:
    lab_cluster, layout = lab.cluster, write_layout(tmp_path, "resumed", BALLAST_MB)
    lab_cluster.agents[0].cli("image", "push", str(layout.path), "app/resumed:1")
    holders = find_copies(lab_cluster, layout.blobs[-1])
    (puller,) = (agent for agent in lab_cluster.agents if agent not in holders)
    sent, received = {agent: count_bytes(agent, "tx") for agent in holders}, count_bytes(puller, "rx")

    with rate_limited(host_of(puller).link, SLOW_MB_PER_S):
        lab.deploy("swarmlet.internal/app/resumed:1", puller)
        eventually("half has arrived", lambda: count_partial_bytes(puller) > BALLAST_MB * MEGABYTE / 2, WITHIN_S)
        source = max(holders, key=lambda agent: count_bytes(agent, "tx") - sent[agent])
        source.lose_host()
    try:
        assert puller not in find_copies(lab_cluster, layout.blobs[-1]), "the transfer was still under way"
        wait_until_serving(puller, "resumed")
        assert count_bytes(puller, "rx") - received < 1.45 * BALLAST_MB * MEGABYTE, "it did not start again"
        for agent in lab_cluster.alive():
            assert find_unreadable(agent, "app/resumed:1", layout) == []
    finally:
        boot(lab_cluster, source)


def test_an_upstream_image_is_fetched_once_and_reaches_new_hosts_while_upstream_is_down(
    lab: Lab, tmp_path: Path
) -> None:
    one, two, three = lab.cluster.agents
    layout = write_layout(tmp_path, "cached", BALLAST_MB)
    lab.upstream.push(layout, "vendor/cached:1")
    lab.deploy("docker.io/vendor/cached:1", one, two)
    wait_until_serving(one, "cached")
    wait_until_serving(two, "cached")
    assert lab.upstream.served_bytes()[layout.blobs[-1]] == layout.size_of(layout.blobs[-1])

    lab.upstream.stop()
    try:
        reply = lab.deploy("docker.io/vendor/cached:1", one, two, three)
        wait_until_serving(three, "cached")
    finally:
        lab.upstream.start()

    assert "be reached" not in json.dumps(reply), "a deploy without a pull does not need the registry"


def test_a_push_without_space_for_a_second_copy_fails_and_loses_nothing(lab: Lab, tmp_path: Path) -> None:
    first, *others = lab.cluster.agents
    old, new = write_layout(tmp_path / "old", "old"), write_layout(tmp_path / "new", "new", BALLAST_MB)
    first.cli("image", "push", str(old.path), "app/full:1")

    for agent in others:
        disk.fill(agent, images_directory(agent))
    try:
        refused = first.cli("image", "push", str(new.path), "app/full:1", check=False)
        assert refused.returncode != 0
        assert "full" in refused.stderr.replace("app/full", ""), refused.stderr
        assert find_unreadable(first, "app/full:1", old) == []
    finally:
        for agent in others:
            disk.free(agent, images_directory(agent))

    first.cli("image", "push", str(new.path), "app/full:1")
    for agent in others:
        assert find_unreadable(agent, "app/full:1", new) == []


def test_a_host_with_a_full_disk_keeps_its_old_task_and_updates_once_there_is_space(lab: Lab, tmp_path: Path) -> None:
    lab_cluster, name = lab.cluster, "swarmlet.internal/app/waiting:1"
    old, new = write_layout(tmp_path / "old", "before"), write_layout(tmp_path / "new", "after", BALLAST_MB)
    lab_cluster.agents[0].cli("image", "push", str(new.path), "app/waiting:2")
    lab_cluster.agents[0].cli("image", "push", str(old.path), "app/waiting:1")
    (puller,) = (agent for agent in lab_cluster.agents if agent not in find_copies(lab_cluster, new.blobs[-1]))
    lab.deploy(name, puller)
    wait_until_serving(puller, "before")

    disk.fill(puller, images_directory(puller))
    try:
        lab.deploy(name.replace(":1", ":2"), puller)
        eventually("the cause is reported", lambda: "is full" in json.dumps(puller.get("/v1/stacks/app")), WITHIN_S)
        assert fetch_body(puller.host.address, 8080 + puller.host.index).split()[-1] == "before"
    finally:
        disk.free(puller, images_directory(puller))

    wait_until_serving(puller, "after")


@pytest.mark.parametrize("grace", ["1h", "0s"])
def test_collections_during_a_push_never_leave_an_incomplete_image(lab: Lab, tmp_path: Path, grace: str) -> None:
    (one, two, three), name = lab.cluster.agents, f"app/collected:{grace}"
    layout = write_layout(tmp_path, grace, BALLAST_MB)
    # The push then finds a layer present, although only a manifest without a tag refers to it.
    garbage = write_layout(tmp_path / "garbage", grace)
    one.cli("image", "push", str(garbage.path), "app/collected:old")
    one.cli("image", "rm", "--yes", "app/collected:old")

    slow_two, slow_three = (rate_limited(host_of(agent).link, SLOW_MB_PER_S) for agent in (two, three))
    with slow_two, slow_three, ThreadPoolExecutor(1) as thread:
        push = thread.submit(one.cli, "image", "push", str(layout.path), name, check=False)
        while not push.done():
            three.cli("image", "prune", "--yes", "--older-than", grace)

    if push.result().returncode != 0:
        assert grace == "0s", f"the grace period protects a push: {push.result().stderr}"
        assert "does not have" in push.result().stderr
        assert name not in one.cli("image", "ls", "app").stdout
        one.cli("image", "push", str(layout.path), name)
    three.cli("image", "prune", "--yes", "--older-than", "0s")
    for agent in lab.cluster.agents:
        assert find_unreadable(agent, name, layout) == []


def test_a_task_restarts_without_a_leader_a_holder_or_an_upstream(lab: Lab, tmp_path: Path) -> None:
    lab_cluster, layout = lab.cluster, write_layout(tmp_path, "alone")
    survivor, *others = lab_cluster.agents
    survivor.cli("image", "push", str(layout.path), "app/alone:1")
    lab.deploy("swarmlet.internal/app/alone:1", survivor)
    wait_until_serving(survivor, "alone")
    (task,) = lab_cluster.tasks(f"app.{survivor.name}")

    for agent in others:
        agent.kill()
    try:
        eventually("there is no leader", lambda: not survivor.get("/v1/status")["leader"], WITHIN_S)
        for digest in (layout.digest, *layout.blobs):
            (images_directory(survivor) / "blobs" / digest.removeprefix("sha256:")).unlink(missing_ok=True)

        kill_container(survivor, task["id"])

        eventually("the task restarts", lambda: survivor.get(f"/v1/tasks/{task['id']}")["restarts"], WITHIN_S)
        wait_until_serving(survivor, "alone")
    finally:
        for agent in others:
            agent.start(lab_cluster.addresses)
