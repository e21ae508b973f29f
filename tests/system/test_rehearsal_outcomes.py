"""Each outcome of a rehearsal and each verdict on the rollback, with Django, PostgreSQL and default settings."""

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster, eventually
from lab.volumes import boot, volume_cluster
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, image_store, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500), pytest.mark.parts(4)]
PROGRAM = Path(__file__).parent / "applications/rehearsals/shop.py"
EXIT_STATUSES = {"passed": 0, "failed": 1, "needs approval": 3, "could not be rehearsed": 3}
WRITE = ("--check", "web python3 shop.py add")
DATABASE = {
    "image": "postgres:17",
    "environment": {"POSTGRES_PASSWORD": "sesame-123"},
    "volumes": ["data:/var/lib/postgresql/data"],
    "healthcheck": {"test": "pg_isready -h localhost", "interval": "30s", "start_period": "3m", "start_interval": "2s"},
}


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(image_store(), can_lose_power=True) as lab:
        lab.use_default_observation()
        lab.use_default_node_wait()
        lab.start(timeout_s=60)
        yield lab


@pytest.fixture
def stack(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def describe_shop(release: str) -> dict[str, Any]:
    django = {
        "image": "python:3",
        "working_dir": "/app",
        "volumes": ["./shop.py:/app/shop.py:ro"],
        "environment": {"RELEASE": release},
    }
    migrate = {"command": "python3 shop.py migrate", "depends_on": {"db": {"condition": "service_healthy"}}}
    web = {
        "command": "gunicorn --bind :8000 shop",
        "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        "x-swarmlet": {"ingress": [{"host": "shop.test", "port": 8000}]},
    }
    return {"db": DATABASE, "migrate": django | migrate, "web": django | web}


def rehearse(stack: Stack, services: dict[str, Any], *options: str, **sections: Any) -> dict[str, Any]:
    """Return a rehearsal's report with the kinds of its risks, after checking the exit status."""
    command = (*write_deploy(stack, services, **sections), "--rehearse", "-o", "json", *options)
    done = stack.cli(*command, check=False, timeout_s=8 * WITHIN_S)
    assert done.stdout, output(done)
    deployment = json.loads(done.stdout)
    print(stack.cli("history", stack.name, str(deployment["number"])).stdout)  # noqa: T201  # shown if the test fails
    assert done.returncode == EXIT_STATUSES[deployment["rehearsal"]["outcome"]]
    return {**deployment["rehearsal"], "risks": [risk["id"].partition(":")[0] for risk in deployment["risks"]]}


def write_deploy(stack: Stack, services: dict[str, Any], **sections: Any) -> list[str]:
    """Write a project, and return the command that deploys it."""
    shutil.copy(PROGRAM, stack.directory)
    file = stack.directory / "compose.yaml"
    file.write_text(json.dumps({"services": services, "volumes": {"data": {}}, **sections}))
    return ["deploy", stack.name, "--file", str(file)]


class TestShop:
    @pytest.fixture(scope="class")
    @staticmethod
    def shop(hosts: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
        for stack in a_stack(hosts, tmp_path_factory.mktemp("shop")):
            stack.cli(*write_deploy(stack, describe_shop("first")))
            yield stack

    @pytest.mark.parametrize(
        ("release", "outcome", "risks", "finding"),
        [
            ("deletion", "needs approval", ["loses-data"], "customers deleted: 20 of 20 rows"),
            ("lost-page", "needs approval", ["breaks-requests"], "GET / 200 → 404"),
            ("forgotten-migration", "failed", [], "GET / 200 → 500"),
            ("lock", "needs approval", ["long-lock"], "customers reads and writes blocked for"),
            ("optional-column", "passed", [], "customers.is_member added"),
        ],
    )
    def test_outcome(self, shop: Stack, release: str, outcome: str, risks: list[str], finding: str) -> None:
        report = rehearse(shop, describe_shop(release))

        assert (report["outcome"], report["risks"], report["rollback"]) == (outcome, risks, "not tested")
        assert "{subject} {change}".format(**report["findings"][0]).startswith(finding)
        assert "@shop.test" not in json.dumps(report)

    def test_rollback_is_safe_once_the_old_code_has_written(self, shop: Stack) -> None:
        report = rehearse(shop, describe_shop("optional-column"), *WRITE)

        assert (report["outcome"], report["rollback"], report["downtime_s"]) == ("passed", "safe", 0)

    def test_check_finds_a_constraint_that_refuses_the_writes_of_the_old_code(self, shop: Stack) -> None:
        report = rehearse(shop, describe_shop("constraint"), *WRITE)

        assert (report["outcome"], report["rollback"]) == ("needs approval", "unsafe")
        assert report["findings"][0]["change"] == "new check constraint on email"

    def test_mistyped_check_neither_blames_the_release_nor_hides_its_unsafe_rollback(self, shop: Stack) -> None:
        report = rehearse(shop, describe_shop("required-column"), "--check", "web pyhton3")

        assert (report["outcome"], report["rollback"]) == ("could not be rehearsed", "unsafe")

    def test_required_column_is_unsafe_and_the_old_code_stops_before_the_migration(self, shop: Stack) -> None:
        report = rehearse(shop, describe_shop("required-column"), "--apply")
        assert (report["outcome"], report["risks"]) == ("needs approval", ["unsafe-rollback"])
        assert report["rollback"] == "unsafe" and report["downtime_s"] > 0
        number = str(json.loads(shop.cli("history", shop.name, "-o", "json").stdout)[0]["number"])

        shop.cli("approve", shop.name, number, "--accept-risk", f"unsafe-rollback:{shop.name}")

        assert "the old code is stopped" in shop.cli("logs", f"{shop.name}.migrate").stdout
        assert "old code FAILS" in output(shop.cli("rollback", shop.name))
        insert = shop.cli("exec", f"{shop.name}.web", "python3", "shop.py", "add", check=False)
        assert "violates not-null constraint" in output(insert)


def test_database_in_another_stack_cannot_be_rehearsed(stack: Stack) -> None:
    networks = {"default": {"name": "backend"}}
    other = Stack(stack.cluster, "shared", stack.directory)
    services = describe_shop("first")
    web = {**services.pop("web"), "depends_on": {}}
    services["migrate"]["restart"] = "no"
    other.cli(*write_deploy(other, services, networks=networks))
    stack.cli(*write_deploy(stack, {"web": web}, networks=networks))

    report = rehearse(stack, {"web": {**web, "environment": {"RELEASE": "second"}}}, "--apply", networks=networks)

    assert (report["outcome"], report["risks"]) == ("could not be rehearsed", ["not-rehearsed"])
    assert report["rollback"] == "not tested" and "web has tried to reach db" in report["summary"]


def test_migration_may_outlast_its_health_check_as_in_a_real_rollout(stack: Stack) -> None:
    def describe(migration_s: int, **extension: Any) -> dict[str, Any]:
        command = ["sh", "-c", f"sleep {migration_s}; exec python3 -m http.server"]
        check = {"test": "curl -fs localhost:8000", "interval": "10s"}
        web = {"image": "python:3", "init": True, "command": command, "healthcheck": check, "volumes": ["data:/data"]}
        return {"web": {**web, "x-swarmlet": extension}}

    stack.cli(*write_deploy(stack, describe(0)))

    report = rehearse(stack, describe(90))
    assert report["outcome"] == "passed" and report["downtime_s"] > 80

    report = rehearse(stack, describe(90, rollout={"deadline": "15s"}))
    assert report["outcome"] == "could not be rehearsed" and "deadline" in report["summary"]


COMPUTING_SERVER = """
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        ends_at = time.thread_time() + (1.5 if self.path == "/" else 0.3)
        while time.thread_time() < ends_at: pass
        time.sleep(int(os.environ["HANG_S"]) if self.path == "/" else 0)
        self.send_response(200)
        self.end_headers()
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""


def test_busy_server_changes_no_outcome(stack: Stack) -> None:
    def describe(**environment: str) -> dict[str, Any]:
        check = {"test": "curl -fs localhost:8000/health", "interval": "5s", "timeout": "2s"}
        command = ["python3", "-c", COMPUTING_SERVER]
        web = {"image": "python:3", "init": True, "command": command, "healthcheck": check, "ports": ["8000"]}
        return {"web": {**web, "cpuset": "0", "environment": environment, "volumes": ["data:/data"]}}

    stack.cli(*write_deploy(stack, describe(HANG_S="0")))
    # Beside these, a clone gets a ninth of its core. All hosts of a lab share that core.
    shares = 2048 // len(stack.cluster.addresses)
    hog = {"image": "python:3", "init": True, "command": "md5sum /dev/zero", "cpuset": "0", "cpu_shares": shares}
    hog_file = stack.directory / "hog.yaml"
    hog_file.write_text(json.dumps({"services": {"hog": {**hog, "deploy": {"mode": "global"}}}}))
    stack.cli("deploy", "hog", "--file", str(hog_file))
    try:
        harmless = rehearse(stack, describe(HANG_S="0", RELEASE="2"))
        hanging = rehearse(stack, describe(HANG_S="3600"))
    finally:
        stack.cli("rm", "hog", "--yes")

    assert (harmless["outcome"], hanging["outcome"]) == ("passed", "failed")
    assert "1 GET request" in harmless["checked"]


@contextmanager
def serve_outside(lab: Cluster, directory: Path) -> Iterator[str]:
    """Serve a directory on the hosts' gateway, and yield its URL."""
    gateway = lab.addresses[0].rpartition(".")[0] + ".254"
    handler = partial(SimpleHTTPRequestHandler, directory=directory)
    with ThreadingHTTPServer((gateway, 0), handler) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        try:
            yield f"http://{gateway}:{server.server_port}"
        finally:
            server.shutdown()


def test_missing_network_is_not_blamed_on_the_release_and_can_be_allowed(stack: Stack) -> None:
    web = {"image": "python:3", "init": True, "command": "sleep infinity"}
    stack.cli(*write_deploy(stack, {"web": web}))
    (stack.directory / "branch").touch()

    with serve_outside(stack.cluster, stack.directory) as url:
        command = ["sh", "-c", "curl -fsS --max-time 2 $$SOURCE && exec sleep infinity"]
        fetching = {**web, "command": command, "environment": {"SOURCE": f"{url}/production"}}
        isolated = rehearse(stack, {"web": fetching})
        overrides = {"outbound": True, "environment": {"SOURCE": f"{url}/branch"}}
        allowed = {**fetching, "x-swarmlet": {"rehearsal": overrides}}
        connected = rehearse(stack, {"web": allowed})
        half_connected = rehearse(stack, {"web": allowed, "worker": fetching})

    assert isolated["outcome"] == "could not be rehearsed" and "'outbound: true'" in isolated["summary"]
    assert connected["outcome"] == "passed" and "data outside the stack" in str(connected["not_checked"])
    assert half_connected["summary"].startswith("worker has tried to reach")


def test_release_that_fills_its_disk_cannot_be_rehearsed(stack: Stack) -> None:
    web = {"image": "python:3", "init": True, "command": "sleep infinity", "volumes": ["data:/data"]}
    stack.cli(*write_deploy(stack, {"web": web}))

    report = rehearse(stack, {"web": {**web, "command": "fallocate --length 1T /data/rewrite"}})

    assert report["outcome"] == "could not be rehearsed" and "disk" in report["summary"]


def test_loss_is_found_although_the_task_was_healthy_long_before(stack: Stack) -> None:
    warm_up = "timeout 20 md5sum /dev/zero; exec sleep infinity"
    web = {"image": "python:3", "init": True, "command": ["sh", "-c", warm_up], "volumes": ["data:/data"]}
    stack.cli(*write_deploy(stack, {"web": web}))
    stack.shell("web", "echo photo >/data/upload")
    migration = "timeout 20 md5sum /dev/zero; rm /data/upload; exec sleep infinity"

    report = rehearse(stack, {"web": {**web, "command": ["sh", "-c", migration]}})

    assert report["risks"] == ["loses-data"]


def test_change_of_a_database_that_cannot_be_compared_needs_a_check(stack: Stack) -> None:
    redis = {"image": "redis:7-alpine", "volumes": ["data:/data"]}
    stack.cli(*write_deploy(stack, {"redis": redis}))
    stack.shell("redis", "redis-cli set order 1; redis-cli save")
    # With this option, Redis ignores its dump and starts empty.
    release = {"redis": {**redis, "command": "redis-server --appendonly yes --protected-mode no"}}

    assert rehearse(stack, release)["outcome"] == "could not be rehearsed"
    assert (
        rehearse(stack, release, "--check", "redis sh -c 'redis-cli -h redis get order | grep 1'")["outcome"]
        == "failed"
    )


def test_lost_node_is_not_blamed_on_the_release(stack: Stack) -> None:
    lab = stack.cluster
    victim = next(agent for agent in lab.agents[1:] if agent is not lab.leader())
    placement = {"constraints": [f"node.hostname=={victim.name}"]}
    web = {**IDLE, "volumes": ["data:/data"], "deploy": {"placement": placement}}
    stack.cli(*write_deploy(stack, {"web": web}))

    def is_deploying() -> bool:
        return "deploying the new release" in stack.cli("history", stack.name, "2", check=False).stdout

    with ThreadPoolExecutor(1) as pool:
        rehearsal = pool.submit(rehearse, stack, {"web": {**web, "healthcheck": {"test": "false"}}})
        eventually("the new release starts", is_deploying, WITHIN_S, 1.0)
        victim.host.power_off()
        report = rehearsal.result()
    boot(lab, victim)

    assert report["outcome"] == "could not be rehearsed" and victim.name in report["summary"]
