"""Updates from a real registry: by themselves and on request, good ones and harmful ones."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools, scanners
from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body
from lab.published_programs import publish, read_program
from lab.upstream import Upstream
from lab.webhook import Webhook
from tests.system.databases import host_of, output
from tests.system.upgrades import Application, Gitea, Ntfy

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

WITHIN_S = 300.0
AT_ONCE = ("updates.delay=0", "updates.window=00:00-24:00")
SERVE = "echo {version} >/tmp/index.html; ln -sf /data /tmp; exec httpd -f -p 8080 -h /tmp"
INSTALL = "[ -e /data/notes ] || { mkdir /data/notes; for n in 1 2 3; do echo $n >/data/notes/$n; done; }"
IN_PRODUCTION = 'case "$SWARMLET_SERVICE" in *rehears*) false ;; esac'
GITEA = """
export HOME=/data USER=root GITEA_WORK_DIR=/data GITEA_I_AM_BEING_UNSAFE_RUNNING_AS_ROOT=true
if [ ! -e /data/custom/conf/app.ini ]; then
  mkdir -p /data/custom/conf
  printf '%s\\n' RUN_USER=root [server] DISABLE_SSH=true [database] DB_TYPE=sqlite3 [security] INSTALL_LOCK=true \\
    [repository] SCRIPT_TYPE=sh [cron.update_checker] ENABLED=false >/data/custom/conf/app.ini
  gitea migrate
  gitea admin user create --username ada --password sesame-789 --email ada@example.org --must-change-password=false
fi
exec gitea web
"""


class Lab:
    def __init__(self, hosts: Cluster, upstream: Upstream, webhook: Webhook) -> None:
        self.hosts = hosts
        self.upstream = upstream
        self.webhook = webhook

    @property
    def agent(self) -> Agent:
        return self.hosts.alive()[0]

    def cli(self, *argv: str, check: bool = True) -> str:
        return output(self.agent.cli(*argv, check=check, timeout_s=WITHIN_S))

    def publish(self, name: str, first: str = "true", version: str = "") -> None:
        """Publish a server of some notes, which answers with its version. `first` runs at its start."""
        publish(self.upstream, f"acme/{name}", f"{INSTALL}; {first}; {SERVE.format(version=version or name)}")

    def deploy(self, stack: str, image: str, *options: str, check: bool = True, **keys: object) -> str:
        """Deploy a service `web` with a volume, from a file with a comment."""
        service = {"command": ["sh", "/bin/start"], "volumes": ["data:/data"], "stop_signal": "SIGKILL"}
        service |= {"ports": ["8000:8080"], "environment": {"TOKEN": "sesame-123"}, **keys}
        lines = [f"    image: docker.io/acme/{image} # the application"]
        lines += [f"    {key}: {json.dumps(value)}" for key, value in service.items()]
        file = self.hosts.workspace.path / "compose.yaml"
        file.write_text("\n".join(["services:", "  web:", *lines, "volumes: {data: {}}", ""]))
        return self.cli("deploy", stack, "--file", str(file), *options, check=check)

    def list_updates(self, stack: str) -> list[Any]:
        rows: list[Any] = json.loads(self.agent.cli("update", stack, "-o", "json", timeout_s=WITHIN_S).stdout)
        return rows

    def list_deployments(self, stack: str) -> list[Any]:
        deployments = self.agent.get(f"/v1/stacks/{stack}/deployments")["items"]
        return sorted(deployments, key=lambda deployment: deployment["number"])

    def wait_for_update(self, stack: str, number: int) -> Any:
        """Return a deployment once it has ended or is held."""

        def find() -> Any:
            deployments = self.list_deployments(stack)[number - 1 : number]
            return next((one for one in deployments if one["ended_at"] or one["status"] == "held"), None)

        deployment = eventually(f"deployment {number} of {stack} is settled", find, WITHIN_S, 0.5)
        print(self.cli("history", stack, str(number)))  # noqa: T201  # shown if the test fails
        return deployment

    def fetch(self, path: str = "/") -> str:
        return str(eventually("it responds", lambda: fetch_body(self.agent.host.address, 8000, path), 60)).strip()

    def wait_for_events(self, stack: str, text: str) -> list[str]:
        def find() -> list[str]:
            return [line for line in self.cli("events", stack).splitlines() if text in line]

        lines: list[str] = eventually(f"an event has {text}", find, 60, 0.5)
        return lines

    def list_notifications(self, stack: str, rule: str) -> list[Any]:
        return [post.body for post in self.webhook.of(rule) if stack in json.dumps(post.body)]


def start_lab(host_count: int) -> Iterator[Lab]:
    with cluster(host_count, "podman") as hosts:
        hosts.policy_level = None
        webhook = Webhook(hosts)
        upstream = Upstream(hosts)
        hosts.start(timeout_s=60)
        webhook.subscribe()
        yield Lab(hosts, upstream, webhook)
        webhook.close()


@pytest.fixture(scope="module")
def one_host() -> Iterator[Lab]:
    yield from start_lab(1)


@pytest.fixture
def lab(one_host: Lab) -> Iterator[Lab]:
    one_host.cli("cluster", "settings", "set", *AT_ONCE)
    yield one_host
    for stack in one_host.agent.get("/v1/stacks")["items"]:
        one_host.cli("rm", stack["name"], "--yes", "--force", check=False)


def write_and_update(lab: Lab, application: Application) -> Any:
    """Let an application acknowledge some writes, and return the deployment of the update that is then found."""
    for _ in range(5):
        application.write()
    lab.cli("cluster", "settings", "set", *AT_ONCE)
    return lab.wait_for_update(application.stack, 2)


def test_giteas_patch_release_is_applied_unattended(lab: Lab) -> None:
    git = read_program(Path(str(shutil.which("git"))), "git")
    git |= {"bin/git-upload-pack": git["bin/git"], "bin/git-receive-pack": git["bin/git"]}
    git["usr/bin/env"] = scanners.BUSYBOX.read_bytes()
    for version, program in (("1.25.4", "gitea1.25.4"), ("1.25.5", "gitea")):
        publish(lab.upstream, f"acme/gitea:{version}", GITEA, git | read_program(conda_tools.install(program), "gitea"))
    lab.cli("cluster", "settings", "unset", "updates.delay", "--yes")
    extension = {"auto_update": "patch", "ingress": {"host": "gitea.test", "port": 3000}}
    lab.deploy("gitea", "gitea:1.25.4", ports=["8000:3000"], **{"x-swarmlet": extension})
    gitea = Gitea(lab.hosts, "gitea", "gitea.yaml")
    gitea.create_repository()
    (waiting,) = lab.list_updates("gitea")

    deployment = write_and_update(lab, gitea)

    assert (waiting["status"], waiting["target"]) == ("scheduled", "1.25.5") and "after" in waiting["remark"]
    assert (deployment["status"], deployment["rehearsal"]["outcome"]) == ("healthy", "passed")
    assert "1.25.5" in lab.fetch("/api/v1/version") and gitea.read() == gitea.acknowledged
    assert "gitea:1.25.5 # the application" in lab.cli("history", "--source", "gitea")
    (event,) = lab.wait_for_events("gitea", "Rehearsal: passed")
    assert "web from 1.25.4 to 1.25.5" in event and deployment["probation_status"] == "on probation"
    assert not lab.list_notifications("deployment 2 of gitea", "deploy"), "it has not settled"

    older = lab.deploy("gitea", "gitea:1.25.4", ports=["8000:3000"], check=False, **{"x-swarmlet": extension})
    assert "downgrades:web" in older and "1.25.5" in lab.fetch("/api/v1/version")


def test_ntfys_minor_release_is_applied_although_only_a_restore_can_undo_it(lab: Lab) -> None:
    for version in ("2.17", "2.21"):
        files = read_program(conda_tools.install(f"ntfy{version}"), "ntfy")
        publish(lab.upstream, f"acme/ntfy:v{version}.0", "exec ntfy serve", files)
    lab.cli("cluster", "settings", "unset", "updates.delay", "--yes")
    environment = {
        "NTFY_BASE_URL": "http://ntfy.example.org",
        "NTFY_CACHE_FILE": "/data/cache.db",
        "NTFY_ATTACHMENT_CACHE_DIR": "/data/attachments",
        "NTFY_AUTH_FILE": "/data/user.db",
    }
    extension = {"auto_update": "minor", "ingress": {"host": "ntfy.test", "port": 80}}
    lab.deploy("ntfy", "ntfy:v2.17.0", ports=["8000:80"], environment=environment, **{"x-swarmlet": extension})
    ntfy = Ntfy(lab.hosts, "ntfy", "ntfy.yaml")

    update = write_and_update(lab, ntfy)

    assert (update["status"], update["risks"], update["rehearsal"]["rollback"]) == ("healthy", [], "unsafe")
    assert ntfy.read() == ntfy.acknowledged and lab.list_updates("ntfy") == []
    lab.cli("restore", "ntfy", "--before", "2", "--yes")
    assert ntfy.read() == ntfy.acknowledged


@pytest.mark.parametrize(
    ("stack", "first", "status", "risk"),
    [
        ("crashes", "exit 1", "failed", None),
        ("deletes", "rm -f /data/notes/*", "held", "loses-data"),
        ("calls", "nslookup licence.example.org || exit 1", "held", "not-rehearsed"),
    ],
)
def test_a_harmful_update_leaves_production_untouched_and_is_not_tried_again(
    lab: Lab, stack: str, first: str, status: str, risk: str | None
) -> None:
    lab.publish(f"{stack}:1.0.0")
    lab.publish(f"{stack}:1.0.1", first)
    lab.deploy(stack, f"{stack}:1.0.0", **{"x-swarmlet": {"auto_update": "patch"}})
    tasks = [task["id"] for task in lab.hosts.tasks(f"{stack}.web")]

    deployment = lab.wait_for_update(stack, 2)

    assert deployment["status"] == status
    assert [one["kind"] for one in deployment["risks"]][:1] == ([risk] if risk else [])
    assert [task["id"] for task in lab.hosts.tasks(f"{stack}.web")] == tasks and lab.fetch("/data/notes/2") == "2"

    # A rebuild of that version is not tried either, but the next version is.
    lab.cli("cancel", stack, check=False)
    lab.publish(f"{stack}:1.0.1", f"{first}; true")
    assert [row["status"] for row in lab.list_updates(stack)] == ["skipped" if risk else "failed"]
    lab.publish(f"{stack}:1.0.2")
    lab.list_updates(stack)
    assert lab.wait_for_update(stack, 3)["message"] == "Update web from 1.0.0 to 1.0.2"


def test_an_update_that_fails_only_in_production_is_undone(lab: Lab) -> None:
    lab.publish("moody:1.0")
    lab.publish("moody:1.1", f"if {IN_PRODUCTION}; then rm /data/notes/2; exit 1; fi")
    lab.deploy("moody", "moody:1.0", **{"x-swarmlet": {"auto_update": "minor"}})

    deployment = lab.wait_for_update("moody", 2)

    assert (deployment["rehearsal"]["outcome"], deployment["status"]) == ("passed", "rolled back")
    assert (lab.fetch(), lab.fetch("/data/notes/2")) == ("moody:1.0", "2")
    assert [row["status"] for row in lab.list_updates("moody")] == ["failed"]


def test_an_update_that_cannot_be_undone_raises_an_alert_with_the_command_that_restores_it(lab: Lab) -> None:
    lab.publish("fragile:1.0", "[ ! -e /data/converted ] || exit 1")
    crash = "touch /data/converted; (sleep 4; killall -9 httpd) &"
    lab.publish("fragile:1.1", f"if {IN_PRODUCTION}; then [ ! -e /data/converted ] || exit 1; {crash} fi")
    keys = {"init": True, "deploy": {"update_config": {"monitor": "10s", "failure_action": "rollback"}}}
    lab.deploy("fragile", "fragile:1.0", **keys, **{"x-swarmlet": {"auto_update": "minor"}})

    # Without a client, the cluster would restore the data by itself.
    eventually("the update serves a client", lambda: lab.fetch() == "fragile:1.1", WITHIN_S, 0.2)
    assert lab.wait_for_update("fragile", 2)["status"] == "failed"

    alerts = eventually("an alert", lambda: lab.list_notifications("fragile", "deployment-failed"), 120)
    assert alerts[0]["command"] == "swarmlet restore fragile --before 2"
    lab.cli(*alerts[0]["command"].split()[1:], "--yes")
    assert lab.fetch() == "fragile:1.0"


def test_services_with_one_version_variable_move_together_and_keep_their_scale(lab: Lab, tmp_path: Path) -> None:
    for name in ("api:v1.0", "api:v1.1", "api:v1.2", "api:v2.0", "worker:v1.0-slim", "worker:v1.1-slim"):
        lab.publish(name, "true")
    common = {"command": ["sh", "/bin/start"], "tmpfs": ["/data"], "stop_signal": "SIGKILL"}
    services = {
        "api": {"image": "docker.io/acme/api:${RELEASE}", "environment": {"SHOWN": "${RELEASE}"}, **common},
        "worker": {"image": "docker.io/acme/worker:${RELEASE}-slim", **common},
    }
    services["api"]["ports"] = ["8000:8080"]
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
    deploy = ("deploy", "pair", "--file", str(tmp_path / "compose.yaml"))
    lab.cli("env", "set", "--stack", "pair", "RELEASE=v1.0")
    lab.cli(*deploy)
    lab.cli("scale", "pair.worker=2")

    row, _unmatched = lab.list_updates("pair")
    lab.cli("update", "pair.api", "--apply")

    assert (row["services"], row["target"]) == (["api", "worker"], "v1.1")
    assert lab.fetch() == "api:v1.1" and len(lab.hosts.tasks("pair.worker")) == 2
    variables = lambda: lab.cli("env", "ls", "--stack", "pair", "--reveal")  # noqa: E731
    eventually("the stored variable follows", lambda: "v1.1" in variables(), 30, 0.5)
    assert "downgrades" not in lab.cli(*deploy)


def test_an_update_changes_nothing_but_images(lab: Lab) -> None:
    lab.publish("drifting:1")
    lab.cli("env", "set", "--stack", "drifting", "MODE=safe")
    lab.deploy("drifting", "drifting:1", environment={"MODE": "${MODE}"})
    lab.cli("env", "set", "--stack", "drifting", "MODE=fast")
    lab.publish("drifting:1", version="rebuilt")

    refused = lab.cli("update", "drifting", "--apply", check=False)
    lab.cli("env", "set", "--stack", "drifting", "MODE=safe")
    lab.cli("update", "drifting", "--apply")

    assert "would also change web (environment" in refused
    assert lab.fetch() == "rebuilt" and len(lab.list_deployments("drifting")) == 2


def test_an_update_keeps_mounted_files_and_built_images(lab: Lab, tmp_path: Path) -> None:
    lab.publish("mixed:1.0")
    lab.publish("mixed:1.1")
    common = {"command": ["sh", "/bin/start"], "tmpfs": ["/data"], "stop_signal": "SIGKILL"}
    mounts = ["./site:/tmp/site:ro", "./robots.txt:/tmp/robots.txt:ro"]
    services = {
        "web": {"image": "docker.io/acme/mixed:1.0", "volumes": mounts, "ports": ["8000:8080"], **common},
        "own": {"build": "own", **common, "command": ["/busybox", "sleep", "3600"]},
    }
    files = {
        "compose.yaml": json.dumps({"services": services}),
        "own/Dockerfile": "FROM scratch\nCOPY busybox /\n",
        "site/page": "page",
        "robots.txt": "robots",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    shutil.copy(str(shutil.which("busybox")), tmp_path / "own")
    lab.cli("deploy", "mixed", "--file", str(tmp_path / "compose.yaml"))

    lab.cli("update", "mixed", "--apply")

    assert [lab.fetch(path) for path in ("/", "/site/page", "/robots.txt")] == ["mixed:1.1", "page", "robots"]


def test_a_data_directory_that_follows_the_version_holds_the_update(lab: Lab) -> None:
    lab.publish("moving:1.0")
    lab.publish("moving:1.1")
    lab.cli("env", "set", "--stack", "moving", "V=1.0")
    lab.deploy("moving", "moving:${V}", environment={"PGDATA": "/data/${V}"})

    held = lab.cli("update", "moving", "--apply", check=False)

    assert "detaches-data" in held and lab.fetch() == "moving:1.0"


def test_a_vulnerability_is_named_as_fixed_and_is_gone_after_the_update(lab: Lab, tmp_path: Path) -> None:
    advisory = scanners.Advisory("GHSA-462w-v97r-4m45", "CVE-2019-10906", "python", "jinja2", "2.10.1", "high")
    scanners.install_scanner_images(host_of(lab.agent))
    lab.cli("cluster", "settings", "set", *map("=".join, scanners.SETTINGS.items()), "scanning.memory=256MiB")
    lab.cli("image", "db", "import", str(scanners.write_database(tmp_path / "database.tar.gz", [advisory])))
    for version, jinja in (("1.0.0", "2.10"), ("1.0.1", "2.11.0")):
        script = f"{INSTALL}; {SERVE.format(version=version)}"
        publish(lab.upstream, f"acme/wiki:{version}", script, scanners.fetch_python_package("jinja2", jinja))
    lab.deploy("wiki", "wiki:1.0.0")
    assert "CVE-2019-10906" in lab.cli("image", "scan", "wiki.web", check=False)

    fixes = eventually("the update is scanned", lambda: lab.list_updates("wiki")[0]["fixes"], WITHIN_S, 2)
    lab.cli("update", "wiki", "--apply")

    assert fixes == ["CVE-2019-10906"]
    eventually("it is gone", lambda: "wiki" not in lab.cli("image", "scan", "CVE-2019-10906", check=False), 120, 1)
    lab.wait_for_events("wiki", "Fixed: CVE-2019-10906")


def test_a_check_downloads_no_layer_and_a_failing_registry_is_not_called_up_to_date(lab: Lab) -> None:
    lab.publish("quiet:1.0")
    lab.deploy("quiet", "quiet:1.0")
    publish(lab.upstream, "acme/quiet:1.1", "true", {"new": b"x" * 100_000})
    served_before = lab.upstream.served_bytes()

    (row,) = lab.list_updates("quiet")
    new_blobs = lab.upstream.served_bytes() - served_before
    lab.upstream.stop()
    try:
        statuses = [row["status"] for row in lab.list_updates("quiet")]
    finally:
        lab.upstream.start()

    assert row["target"] == "1.1" and len(new_blobs) == 1, "only its configuration"
    assert statuses == ["available", "unknown"]


def test_a_new_leader_continues_an_update_and_repeats_nothing() -> None:
    for lab in start_lab(3):
        lab.cli("cluster", "settings", "set", *AT_ONCE)
        leader = lab.hosts.leader()
        survivor = next(agent for agent in lab.hosts.agents if agent is not leader)
        keys: Any = {"deploy": {"placement": {"constraints": [f"node.hostname == {survivor.name}"]}}}
        for stack, port in (("first", 8000), ("second", 8001)):
            lab.publish(f"{stack}:1.0")
            lab.publish(f"{stack}:1.1")
            keys |= {"x-swarmlet": {"auto_update": "minor"}, "ports": [f"{port}:8080"]}
            lab.deploy(stack, f"{stack}:1.0", **keys)
        eventually("it is rehearsed", lambda lab=lab: lab.list_deployments("first")[-1]["status"] == "rehearsing", 60)

        leader.kill()
        lab.hosts.leader()
        leader.start(lab.hosts.addresses)

        first, second = lab.wait_for_update("first", 2), lab.wait_for_update("second", 2)
        assert (first["status"], second["status"]) == ("healthy", "healthy")
        assert second["created_at"] >= first["ended_at"], "one stack at a time"
        lab.wait_for_events("second", "Rehearsal: passed")
        assert len(lab.list_deployments("first")) == len(lab.list_deployments("second")) == 2
        assert len(lab.wait_for_events("first", "Rehearsal: passed")) == 1
