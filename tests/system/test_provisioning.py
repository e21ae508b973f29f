"""`swarmlet machine` against fresh Debian servers with real sshd, sudo and systemd.

Installing is slow, so the tests continue one story in order: each host is installed once, with interruptions.
"""

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab import distribution
from lab.cluster import ROOT, SWARMLET, eventually
from lab.servers import PASSWORD, USER, Server, ServerLab, prepare_root, server_lab
from swarmlet.api.relay import SYSTEM_SOCKET
from swarmlet.errors import HEARTBEAT_PREFIX
from swarmlet.features.machines.commands.provisioning.setup import TOKEN_TTL_S
from swarmlet.features.machines.ssh.steps import KEPT_ARCHIVE
from tests.system.fresh_hosts import PUBLIC_IMAGE

COMMAND_TIMEOUT_S = 900.0
DATABASE = f"""
services:
  db:
    image: {PUBLIC_IMAGE}
    command: [sh, -c, "[ -e /data/origin ] || echo $$SWARMLET_NODE_NAME >/data/origin; exec sleep 100000"]
    stop_grace_period: 1s
    volumes: [data:/data]
    deploy: {{placement: {{constraints: [CONSTRAINT]}}}}
volumes: {{data: {{}}}}
"""

pytestmark = pytest.mark.full


class Laptop:
    """The CLI, and three servers. The second is reached as a user whose sudo needs a password."""

    def __init__(self, lab: ServerLab) -> None:
        self.lab = lab
        self.servers = [lab.create(f"node{number}") for number in (1, 2, 3)]
        users = ("root", USER, "root")
        self.destinations = [f"{user}@{server.address}" for user, server in zip(users, self.servers, strict=True)]
        self.password = f"--sudo-password-file={self.write('password', PASSWORD)}"

    def write(self, name: str, text: str) -> Path:
        path = self.lab.workspace.path / name
        path.write_text(f"{text}\n")
        return path

    def run(self, *arguments: str, status: int = 0) -> str:
        """Run a command and return its standard output, or its errors if it should fail."""
        done = subprocess.run(
            [SWARMLET, *arguments], env=self.lab.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=COMMAND_TIMEOUT_S, check=False,
        )  # fmt: skip
        sys.stdout.write(f"$ swarmlet {' '.join(arguments)}\n{done.stdout}{done.stderr}")
        assert done.returncode == status, done.stdout + done.stderr
        assert "swjoin" not in done.stdout + done.stderr
        return done.stderr if status else done.stdout

    def read(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--output=json"))

    def interrupt(self, progress: str, *arguments: str) -> None:
        """Run a command, and kill it and its ssh processes when it reports a step."""
        with subprocess.Popen(
            [SWARMLET, *arguments], env=self.lab.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, start_new_session=True,
        ) as process:  # fmt: skip
            assert process.stdout is not None
            sys.stdout.write(f"$ swarmlet {' '.join(arguments)}\n")
            for line in process.stdout:
                sys.stdout.write(line)
                if progress in line:
                    os.killpg(process.pid, signal.SIGKILL)
                    return
        pytest.fail(f"the command ended before {progress!r}")

    def assert_refused(self, problem: str, *arguments: str) -> None:
        """Check that a command prints one error and changes nothing."""
        before = self.snapshot()
        lines = self.run(*arguments, status=1).splitlines()
        (error,) = (line for line in lines if not line.startswith(HEARTBEAT_PREFIX))
        assert problem in error
        assert self.snapshot() == before

    def snapshot(self) -> object:
        """Return the contexts, and each server's installed files and agent process."""
        contexts = Path(self.lab.environment["XDG_CONFIG_HOME"], "swarmlet/contexts.json")
        return contexts.exists() and contexts.read_text(), [_describe_installation(server) for server in self.servers]

    def wait_for_nodes(self, *names: str) -> None:
        expected = [(name, "alive") for name in names]
        eventually(
            f"the machines are {names}",
            lambda: [(node["name"], node["liveness"]) for node in self.read("machine", "ls")] == expected,
            60,
            1,
        )


def _describe_installation(server: Server) -> object:
    changed = server.directory / "upper"
    files = [path for name in ("etc", "opt", "usr/local", "var/lib/dpkg") for path in (changed / name).rglob("*")]
    return (
        {path: path.lstat().st_mtime_ns for path in files if "containers" not in path.parts},
        (changed / "var/lib/swarmlet").exists(),  # a running agent creates its other directories at any time
        server.run("systemctl show --property=MainPID swarmlet"),
    )


@pytest.fixture(scope="module")
def laptop() -> Iterator[Laptop]:
    try:
        prepare_root("bookworm", preinstalled=False)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    with server_lab() as lab:
        yield Laptop(lab)


def read_context_addresses(laptop: Laptop) -> list[str]:
    (context,) = laptop.read("context", "ls", "--filter", "name=default")
    return list(context["addresses"])


def test_wrong_host_key_stops_all_hosts(laptop: Laptop) -> None:
    known = laptop.lab.known_hosts.read_text()
    first, second, third = known.splitlines()
    laptop.lab.known_hosts.write_text(f"{first}\n{second}\n{third.split()[0]} {first.partition(' ')[2]}\n")
    try:
        problem = f"{laptop.destinations[2]}: its host key differs"
        laptop.assert_refused(problem, "machine", "init", laptop.destinations[0], laptop.destinations[2])
    finally:
        laptop.lab.known_hosts.write_text(known)


def test_wrong_password_is_tried_once_on_one_login(laptop: Laptop) -> None:
    wrong = f"--sudo-password-file={laptop.write('wrong', 'battery staple')}"

    laptop.assert_refused("sudo rejected the password", "machine", "init", *laptop.destinations, wrong)

    journal = laptop.servers[1].run("journalctl --sync; journalctl")
    assert (journal.count("Accepted publickey"), journal.count("1 incorrect password attempt")) == (1, 1)
    assert "battery staple" not in journal
    laptop.assert_refused("pass --sudo-password-file", "machine", "init", *laptop.destinations)


def test_unsupported_system_stops_all_hosts(laptop: Laptop) -> None:
    laptop.servers[2].run("mv /etc/os-release /root; echo 'PRETTY_NAME=\"Fedora Linux 41\"' >/etc/os-release")
    try:
        problem = f"{laptop.destinations[2]}: the operating system 'Fedora Linux 41' is not supported"
        laptop.assert_refused(problem, "machine", "init", *laptop.destinations, laptop.password)
    finally:
        laptop.servers[2].run("mv /root/os-release /etc")


def test_same_host_under_two_destinations_is_refused(laptop: Laptop) -> None:
    alias = f"other=root@{laptop.servers[1].address}"

    laptop.assert_refused("is the same host as", "machine", "init", laptop.destinations[1], alias, laptop.password)


def test_dry_run_shows_the_plan_and_changes_nothing(laptop: Laptop) -> None:
    before = laptop.snapshot()

    plan = laptop.run("machine", "init", *laptop.destinations, laptop.password, "--dry-run")

    assert f"voter node2 at {laptop.servers[1].address}: install, add-sudo-rule, join, start, record" in plan
    assert laptop.snapshot() == before


def test_init_resumes_after_an_interruption_at_each_step(laptop: Laptop) -> None:
    command = "machine", "init", laptop.destinations[0], "--acme-email=ops@example.org"
    assert laptop.servers[0].run("command -v podman swarmlet || true") == ""

    for step in (
        "uploading",
        "installing packages",
        "unpacking",
        "creating the cluster",
        "starting the agent",
        "is a member",
    ):
        laptop.interrupt(f"node1: {step}", *command)
    laptop.interrupt("storing the release", *command)
    laptop.run(*command)

    laptop.wait_for_nodes("node1")
    settings = {item["key"]: item["value"] for item in laptop.read("cluster", "settings", "ls") if item["is_set"]}
    assert settings == {"ingress.acme.email": '"ops@example.org"'}
    assert "acme" not in laptop.servers[0].run("cat /etc/swarmlet/node.toml")
    assert "swarmlet cluster settings set ingress.acme.email=ops@example.org" in laptop.run(*command)
    assert laptop.read("cluster", "join-token", "ls") == []
    stored = json.loads(laptop.servers[0].run(f"curl -sf --unix-socket {SYSTEM_SOCKET} http://localhost/v1/releases"))
    assert laptop.servers[0].run("readlink /opt/swarmlet/current") == f"releases/{stored['current']['id']}"
    assert not laptop.servers[0].path(str(KEPT_ARCHIVE)).exists()


def test_add_resumes_after_an_interruption_at_each_step(laptop: Laptop) -> None:
    command = "machine", "add", *laptop.destinations[1:], laptop.password

    for step in ("installing packages", "adding the sudo rule", "joining the cluster", "starting the agent"):
        laptop.interrupt(f"node2: {step}", *command)
    laptop.run(*command)

    machines = laptop.read("machine", "ls")
    assert [(node["liveness"], node["node_role"], node["ssh"]) for node in machines] == [
        ("alive", "voter", destination) for destination in laptop.destinations
    ]
    addresses = read_context_addresses(laptop)
    assert sorted(addresses) == sorted(f"ssh://{destination}" for destination in laptop.destinations)
    for token in laptop.read("cluster", "join-token", "ls"):
        assert token["uses"] == 1 and token["expires_at"] < time.time() + TOKEN_TTL_S
    for server in laptop.servers:
        journal = server.run("journalctl --sync; journalctl --all")
        assert "swjoin" not in journal and PASSWORD not in journal
    assert "swarmlet join" in laptop.servers[1].run("journalctl --all -t sudo")  # so a secret there would be seen


def test_second_run_changes_nothing(laptop: Laptop) -> None:
    def read_state() -> object:
        return laptop.snapshot(), [token["id"] for token in laptop.read("cluster", "join-token", "ls")]

    before = read_state()

    assert "nothing was changed" in laptop.run("machine", "init", laptop.destinations[0])
    assert "nothing was changed" in laptop.run("machine", "add", *laptop.destinations[1:], laptop.password)

    assert read_state() == before


def test_host_that_missed_the_join_response_keeps_its_identity_and_the_token_is_revoked(laptop: Laptop) -> None:
    before = [node["id"] for node in laptop.read("machine", "ls")]
    laptop.servers[2].run("systemctl stop swarmlet; rm /etc/swarmlet/node.toml")

    laptop.run("machine", "add", laptop.destinations[2])

    assert [node["id"] for node in laptop.read("machine", "ls")] == before
    assert laptop.read("cluster", "join-token", "ls")[-1]["state"] == "revoked"


def test_cluster_runs_the_example(laptop: Laptop) -> None:
    for server in laptop.servers:
        server.load_image(PUBLIC_IMAGE)

    laptop.run("deploy", "hello", "-f", str(ROOT / "docs/examples/hello/compose.yaml"))

    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for server in laptop.servers:
        request = partial(direct.open, f"http://{server.address}:8080/", timeout=5)
        with eventually(f"{server.name} responds", request, 30, 0.5) as response:
            assert b"hello from node" in response.read()
    laptop.run("rm", "hello", "--yes")


def test_rm_refuses_while_data_cannot_move(laptop: Laptop) -> None:
    pinned = laptop.write("pinned.yaml", DATABASE.replace("CONSTRAINT", "node.hostname==node3"))
    laptop.run("deploy", "shop", "-f", str(pinned))
    before = laptop.snapshot()

    refusal = laptop.run("machine", "rm", "node3", "--yes", status=1)

    assert "loss (ONLY COPY): The cluster loses volume shop_data on node3. It cannot move" in refusal
    assert "node3 was not removed, because it has the only copy" in refusal
    assert laptop.snapshot() == before
    assert not laptop.read("machine", "inspect", "node3")["cordoned"]


def test_rm_moves_the_data_and_resumes_after_interruptions(laptop: Laptop) -> None:
    laptop.run("deploy", "shop", "-f", str(laptop.write("free.yaml", DATABASE.replace("CONSTRAINT", ""))))

    for step in ("leaving the cluster", "uninstalling"):
        laptop.interrupt(f"node3: {step}", "machine", "rm", "node3", "--yes")
    laptop.run("machine", "rm", "node3", "--yes")

    laptop.wait_for_nodes("node1", "node2")
    assert laptop.run("exec", "shop.db", "cat", "/data/origin").strip() == "node3"
    assert f"ssh://{laptop.destinations[2]}" not in read_context_addresses(laptop)
    leftovers = "ls -d /opt/swarmlet /etc/swarmlet /var/lib/swarmlet; podman ps -aq; pgrep -f 'swarmle[t][. ]a'"
    assert laptop.servers[2].run(f"set +e; {leftovers}", check=False) == ""


def test_removed_host_can_found_another_cluster_which_then_protects_it(laptop: Laptop) -> None:
    command = "machine", "init", f"solo={laptop.destinations[2]}"
    laptop.assert_refused("is for another cluster", *command)

    founder = laptop.servers[2]
    received_before = founder.count_received_bytes()

    laptop.run(*command, "--context=other")

    laptop.wait_for_nodes("solo")
    stored = json.loads(founder.run(f"curl -sf --unix-socket {SYSTEM_SOCKET} http://localhost/v1/releases"))
    upload_count = (founder.count_received_bytes() - received_before) / stored["current"]["size_bytes"]
    assert round(upload_count) == 1
    laptop.assert_refused("last live voter", "machine", "rm", "solo", "--yes")
    laptop.run("context", "use", "default")
    laptop.assert_refused("belongs to another cluster", "machine", "add", laptop.destinations[2])
    laptop.assert_refused("belongs to another cluster", "machine", "init", laptop.destinations[2], "--context=third")


def test_rm_does_not_touch_a_host_that_is_another_node(laptop: Laptop) -> None:
    change = f"""--request PATCH --json '{{"ssh": "{laptop.destinations[2]}"}}'"""
    laptop.servers[0].run(f"curl -sf --unix-socket {SYSTEM_SOCKET} {change} http://localhost/v1/nodes/node2")

    laptop.assert_refused("it is not node2", "machine", "rm", "node2", "--yes")


def test_rm_removes_the_founder(laptop: Laptop) -> None:
    # This corrects the destination that the previous test has stored.
    laptop.run("machine", "add", laptop.destinations[1], laptop.password)
    laptop.wait_for_nodes("node1", "node2")

    laptop.run("machine", "rm", "node1", "--yes")

    laptop.wait_for_nodes("node2")
    assert read_context_addresses(laptop) == [f"ssh://{laptop.destinations[1]}"]
    assert laptop.run("exec", "shop.db", "cat", "/data/origin").strip() == "node3"
