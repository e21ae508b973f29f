"""Follow the commands of docs/guides/recovery.md, from each of its two disasters back to a serving site.

The lab's hosts have no systemd, so the test starts and stops their agents, and supplies their configuration.
"""

import hashlib
import io
import json
import re
import shlex
import tarfile
from pathlib import Path
from urllib.request import urlopen

import pytest

from lab import backup_servers, image
from lab.cluster import ROOT, Agent, Cluster, NotYet, cluster, eventually
from swarmlet.features.images.client.push import push_archive
from tests.e2e.test_image_commands import client_of
from tests.system.databases import WITHIN_S, output
from tests.system.test_stack_backups import wait_for_backup
from tests.system.test_volume_recovery import gateway_of

pytestmark = pytest.mark.full

GUIDE = ROOT / "docs/guides/recovery.md"
BUCKET = "s3:s3.eu-central-1.amazonaws.com/my-bucket/prod"
PORT = 6080
COMPOSE = """
services:
  migrate:
    image: IMAGE
    command: ["true"]
    restart: "no"
  web:
    image: IMAGE
    command: [httpd, -f, -p, "80", -h, /data]
    depends_on: {migrate: {condition: service_completed_successfully}}
    environment: {RELEASE: first}
    ports: ["6080:80"]
    volumes: [data:/data]
    stop_grace_period: 0s
volumes:
  data:
"""
"""The image declares `/data` as a volume, so that `migrate` gets an anonymous one."""


class Operator:
    """Runs the commands of one section of the guide on a host."""

    def __init__(self, lab: Cluster, agent: Agent, heading: str, replacements: dict[str, str]) -> None:
        self._agent = agent
        self._peers = lab.addresses
        section = GUIDE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
        self.commands = []
        for line in re.findall(r"(?m)^    ((?:swarmlet|systemctl) .*)$", section):
            self.commands.append([replacements.get(word, word) for word in shlex.split(line)])

    def run_until(self, last: str) -> str:
        """Run the next commands up to one that contains `last`, and return its output."""
        while True:
            command = self.commands.pop(0)
            text = self._run(command)
            if last in " ".join(command):
                return text

    def _run(self, command: list[str]) -> str:
        agent = self._agent
        match command[1:]:
            case ["stop", "swarmlet"]:
                agent.stop()
                return ""
            case ["agent", "start", *_]:
                agent.start(self._peers)
                eventually("it leads", lambda: agent.get("/v1/status")["leader"] == agent.name, WITHIN_S)
                return ""
            case ["cluster", "recover" | "restore", *_]:
                config = agent.release.configs / f"node{agent.host.index}.toml"
                settings = ("--config", str(config), *agent.settings(self._peers))
                is_report = "recover" in command and "--yes" not in command
                return output(agent.cli(*command[1:], *settings, check=not is_report))
            case ["machine", "rm", "--force", _] | ["restore", *_] | [*_, "take-over", _] | ["volume", "promote", *_]:
                command = [*command, "--yes"]  # the operator confirms
        return output(agent.cli(*command[1:], timeout_s=3 * WITHIN_S))


def push_image(agent: Agent, directory: Path) -> str:
    """Push an image that only the cluster's registry has, and return its reference."""
    image.build_archive(directory / "layer.tar")
    layer = (directory / "layer.tar").read_bytes()
    config = {
        "os": "linux",
        "architecture": agent.get("/v1/status")["platforms"][0].removeprefix("linux/"),
        "config": {"Env": ["PATH=/bin"], "Volumes": {"/data": {}}},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": ["app:1"], "Layers": ["layer.tar"]}]
    files = {
        "layer.tar": layer,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(directory / "image.tar", "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return push_archive(client_of(agent), directory / "image.tar", "shop/app:1").image


def deploy(agent: Agent, directory: Path, compose: str) -> None:
    (directory / "compose.yaml").write_text(compose)
    agent.cli("deploy", "shop", "-f", str(directory / "compose.yaml"), timeout_s=3 * WITHIN_S)


def write_page_and_back_up(agent: Agent, url: str) -> str:
    """Give the site a page, set a destination, and return the repository's password after the first backup."""
    agent.cli("exec", "shop.web", "--", "sh", "-c", "echo monday >/data/index.html")
    agent.cli("backup", "repository", "set", "default", url)
    assert wait_for_backup(agent)["state"] == "ok"
    return agent.cli("backup", "repository", "password", "default").stdout


def fetch_page(agent: Agent) -> bytes:
    def fetch() -> bytes:
        with urlopen(f"http://{agent.host.address}:{PORT}/", timeout=5) as response:
            return bytes(response.read())

    return bytes(eventually("the site serves", fetch, WITHIN_S, 0.5))


def wait_until_no_problems(agent: Agent) -> None:
    def check() -> bool:
        if problems := agent.get("/v1/status")["problems"]:
            raise NotYet(*problems)
        return True

    eventually("no problem is left", check, WITHIN_S, 0.5)


def replace_host(lab: Cluster, agent: Agent, token: str) -> None:
    for directory in agent.data_directory.parent.glob("data*"):
        directory.rename(directory.with_name(f"lost-{directory.name}"))
    agent.host.power_on()
    agent.join_token = token
    agent.start(lab.addresses)


def test_the_site_returns_after_two_of_three_voters_are_lost_with_its_data_and_its_image(tmp_path: Path) -> None:
    with cluster(3, "podman", can_lose_power=True) as lab:
        lab.start()
        leader = lab.leader()
        reference = push_image(leader, tmp_path)

        def find_holders() -> list[str]:
            blobs = leader.get("/v1/images/details?name=shop/app:1")["manifests"][0]["blobs"]
            layer = max(blobs, key=lambda blob: blob["size_bytes"])
            return list(layer["nodes"]) if len(layer["nodes"]) == 2 else []

        holder_names = eventually("the image has two copies", find_holders, WITHIN_S)
        lost = [agent for agent in lab.agents if agent.name in holder_names]
        (survivor,) = (agent for agent in lab.agents if agent not in lost)
        leader.cli("machine", "cordon", survivor.name)
        deploy(leader, tmp_path, COMPOSE.replace("IMAGE", reference))
        write_page_and_back_up(leader, "nodes")
        leader.cli("machine", "uncordon", survivor.name)
        eventually("the survivor knows all", lambda: survivor.get("/v1/stack-backups/shop?consistency=linearizable"))
        for agent in lost:
            agent.lose_host()

        operator = Operator(lab, survivor, "Recover from lost quorum", {"node2": lost[0].name, "node3": lost[1].name})
        operator.run_until("agent start")
        first_status = output(survivor.cli("status"))
        assert "1 of 3 alive" in first_status and "volume shop_data is on" in first_status
        assert "which was removed" in operator.run_until("status")
        assert [item["copies"] for item in survivor.get("/v1/images")["items"]] == [0]
        report = operator.run_until("restore")
        assert "restored to" in report and "is kept" not in report
        assert fetch_page(survivor) == b"monday\n"

        token = re.findall(r"swjoin1-\S+", operator.run_until("join-token"))[0]
        for agent in lost:
            replace_host(lab, agent, token)
        lab.wait_formed(WITHIN_S)
        operator.run_until("status")
        assert operator.commands == []
        wait_until_no_problems(survivor)
        deploy(survivor, tmp_path, COMPOSE.replace("IMAGE", reference).replace("first", "second"))


def test_the_site_returns_with_its_last_deployment_and_secret_after_its_only_server_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := backup_servers.why_no_s3():
        pytest.skip(reason)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
    password_file = tmp_path / "password"

    with cluster(1, "podman") as old, backup_servers.s3_server(tmp_path, gateway_of(old)) as url:
        old.start()
        (agent,) = old.agents
        compose = COMPOSE.replace("IMAGE", push_image(agent, tmp_path))
        deploy(agent, tmp_path, compose)
        password_file.write_text(write_page_and_back_up(agent, url))

        # None of these changes is followed by a backup of the stack.
        agent.cli("volume", "create", "shop_spare")
        eventually("it is measured", lambda: agent.get("/v1/volumes/shop_spare")["used_bytes"] is not None, WITHIN_S)
        deploy(agent, tmp_path, compose.replace("first", "second"))
        agent.cli("secret", "create", "pin", "--stack", "shop", "--command", "echo hush")

        def is_pending() -> bool:
            return "changes pending" in agent.cli("backup", "repository", "ls").stdout

        eventually("the changes are noticed", is_pending, WITHIN_S)
        eventually("the changes are saved", lambda: not is_pending(), WITHIN_S, 2)
        agent.lose_host()

    with cluster(1, "podman") as new, backup_servers.s3_server(tmp_path, gateway_of(new)) as url:
        (agent,) = new.agents
        agent.before_start = lambda _extra: None
        replacements = {BUCKET: url, "password": str(password_file)}
        operator = Operator(new, agent, "Recover from the loss of all nodes", replacements)

        report = operator.run_until("cluster restore")
        assert len(re.findall(r"as of \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC", report)) == 2, report
        assert "shop_spare: starts empty, because it was empty" in report
        assert "shop was deployed after its backup" in report and "has no backup" not in report
        operator.run_until("status")

        assert fetch_page(agent) == b"monday\n"
        assert "RELEASE=second" in agent.cli("exec", "shop.web", "env").stdout
        assert agent.cli("secret", "reveal", "pin").stdout == "hush"
        operator.run_until("backup shop")
        assert operator.commands == []
        wait_until_no_problems(agent)

        agent.cli(*shlex.split(re.findall(r"'swarmlet (restore shop --from \w+)'", report)[0]), "--yes")
        assert "RELEASE=first" in agent.cli("exec", "shop.web", "env").stdout
