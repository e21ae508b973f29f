"""Stacks that follow a repository, with real git and real agents: order, failures, hostile input and previews."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools
from lab.cluster import ApiFailure, Cluster, NotYet, cluster, eventually
from lab.forges import TOKEN, StandInForge, send_webhook
from lab.workspace import run
from tests.dataplane.ingress.ingress_builders import AUTHORITY

pytestmark = [pytest.mark.full, pytest.mark.root]
WITHIN_S = 90.0


def compose(version: object = 1, **keys: object) -> str:
    web = {"image": "swarmlet-demo:latest", "command": ["counter"], "environment": {"VERSION": str(version)}}
    return json.dumps({"services": {"web": {**web, "stop_grace_period": "0s", **keys}}})


class Shop:
    """The stack `shop`, and its repository."""

    def __init__(self, lab: Cluster, directory: Path, kind: str = "github") -> None:
        self.lab, self.forge, self.secret = lab, StandInForge(directory / "server", kind), ""
        self.checkout = self.forge.check_out(directory / "checkout")

    def cli(self, *argv: str) -> str:
        return self.lab.alive()[0].cli(*argv).stdout

    def get(self, path: str) -> Any:
        return self.lab.alive()[0].get(f"/v1/{path}")

    def follow(self, **options: object) -> dict[str, Any]:
        request = {"options": {"url": self.forge.url, **options}, "token": TOKEN}
        reply: dict[str, Any] = self.lab.alive()[0].request("PUT", "/v1/stacks/shop/git", request)
        self.secret = reply["webhook_secret"]
        return reply

    def notify(self) -> None:
        eventually("a webhook is accepted", lambda: send_webhook(self.lab.alive()[0], "shop", self.secret) == 200, 30)

    def push(self, files: dict[str, Any], branch: str = "main") -> str:
        commit = self.checkout.push(files, branch)
        if self.secret:
            self.notify()
        return commit

    def wait_for(self, commit: str, state: str, stack: str = "shop") -> dict[str, Any]:
        def find() -> Any:
            view = self.get(f"stacks/{stack}/git")
            if (view["commit"], view["state"]) != (commit, state):
                raise NotYet(json.dumps(view))
            return view

        return dict(eventually(f"{stack} is {state} at {commit[:8]}", find, WITHIN_S, 0.1))

    def wait_for_remark(self, text: str, stack: str = "shop") -> None:
        def find() -> bool:
            views = self.get("follows")["items"]
            if not any(text in remark for view in views if view["stack"] == stack for remark in view["remarks"]):
                raise NotYet(json.dumps(views))
            return True

        eventually(f"{stack} remarks {text!r}", find, WITHIN_S, 0.1)

    def start(self, **options: object) -> str:
        commit = self.push({"compose.yaml": compose()})
        self.follow(**options)
        self.wait_for(commit, "healthy")
        return commit

    def history(self) -> list[dict[str, Any]]:
        """Return the deployments that the stack has run, oldest first."""
        deployments = self.get("stacks/shop/deployments")["items"]
        return [deployment for deployment in reversed(deployments) if deployment["activated_at"]]

    def tasks(self) -> list[str]:
        return [task["id"] for task in self.lab.tasks("shop.web")]

    def variables(self, stack: str = "shop") -> dict[str, str]:
        fields = self.get(f"services/{stack}.web/config")["fields"]
        return {key.removeprefix("environment."): value for key, value in fields.items() if "environment." in key}

    def statuses(self, commit: str) -> list[str]:
        return [status["state"] for status in self.forge.statuses if status["commit"] == commit]

    def count_events(self, text: str) -> int:
        """Count the events with a text. An alert repeats one only if the failure lasts, so alerts do not count."""
        events = [entry for entry in self.get("activity")["items"] if entry["kind"] != "alert"]
        return sum(text in entry["text"] for entry in events)


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with cluster(3, "process") as lab:
        sops = conda_tools.locate("go-sops")
        for agent in lab.agents:
            agent.environment |= {"PATH": f"{os.environ['PATH']}:{sops.parent}", "no_proxy": "*"}
        lab.start("--set", "ingress.domain=preview.test", timeout_s=WITHIN_S)
        yield lab


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Shop]:
    shop = Shop(hosts, tmp_path, getattr(request, "param", "github"))
    with closing(shop.forge):
        yield shop
    for agent in set(hosts.agents) - set(hosts.alive()):
        agent.start(hosts.addresses)
    hosts.wait_formed(WITHIN_S)
    hosts.agents[0].cli("rm", "shop", "--yes", "--force", check=False)
    kinds = ("stacks", "clones", "git-sources", "git-keys", "git-attempts", "credentials", "stack-variables")
    eventually("nothing is left", lambda: not any(shop.get(f"objects/{kind}")["items"] for kind in kinds), WITHIN_S)


@pytest.mark.cluster
def test_a_push_deploys_and_only_changed_inputs_restart_tasks(shop: Shop) -> None:
    first = shop.start()
    tasks = shop.tasks()
    assert send_webhook(shop.lab.agents[1], "shop", "forged") == 403
    assert send_webhook(shop.lab.agents[1], "bank", shop.secret) == 403
    assert send_webhook(shop.lab.agents[1], "shop", shop.secret, "X-Gitlab-Token") == 200

    unrelated = shop.wait_for(shop.push({"README.md": "Welcome"}), "unchanged")
    assert unrelated["remarks"] == ["it changes none of the stack's inputs"]
    invalid = shop.wait_for(shop.push({"compose.yaml": compose(restart="sometimes")}), "failed")
    assert invalid["remarks"] == ["compose.yaml:1 is invalid"] and "sometimes" in invalid["output"]
    assert shop.tasks() == tasks

    second = shop.push({"compose.yaml": compose("${SWARMLET_COMMIT}")})
    shop.wait_for(second, "healthy")
    assert shop.variables() == {"VERSION": second}
    assert [(entry["commit"], entry["author"]) for entry in shop.history()] == [
        (first, "git:shop"),
        (second, "git:shop"),
    ]
    eventually("the forge knows", lambda: shop.statuses(second) == ["pending", "success"])
    assert shop.statuses(invalid["commit"]) == ["pending", "failure"]
    assert shop.count_events(invalid["commit"][:8]) == 1
    failed = shop.get(f"stacks/shop/deployments/{invalid['deployment']}")
    assert failed["message"] and failed["commit_author"] and shop.history()[-1]["message"]


@pytest.mark.parametrize("token", [None, "wrong"])
def test_a_repository_that_cannot_be_read_is_not_followed(shop: Shop, token: str | None) -> None:
    with pytest.raises(ApiFailure, match=r"cannot be read: .* give a token that may read the repository"):
        shop.lab.alive()[0].request("PUT", "/v1/stacks/shop/git", {"options": {"url": shop.forge.url}, "token": token})

    assert not shop.get("follows")["items"]


def test_commits_deploy_in_order_through_leader_changes_force_pushes_and_replays(shop: Shop) -> None:
    pushed = [shop.start()]
    for round_ in range(4):
        pushed.extend(shop.push({"compose.yaml": compose(f"{round_}{part}")}) for part in "ab")
        eventually("a run has begun", lambda: shop.get("stacks/shop/git")["commit"] in pushed[-2:], WITHIN_S)
        if round_ % 2:
            eventually("its rollout has begun", lambda: shop.history()[-1]["commit"] in pushed[-2:], WITHIN_S)
        leader = shop.lab.leader()
        leader.kill()
        shop.checkout.git("reset", "--hard", "HEAD~2")
        pushed.append(shop.push({"compose.yaml": compose(f"{round_}c")}))
        leader.start(shop.lab.addresses)
        shop.wait_for(pushed[-1], "healthy")
        shop.notify()

        history = shop.history()
        order = [pushed.index(entry["commit"]) for entry in history]
        assert order == sorted(set(order)) and shop.variables() == {"VERSION": f"{round_}c"}
        assert {entry["status"] for entry in history} <= {"healthy", "superseded"}
        shop.lab.wait_formed(WITHIN_S)


def test_a_risky_commit_is_held_until_a_person_approves_it(shop: Shop) -> None:
    # This runtime starts no task with a volume, so the first commit only creates one.
    document = {**json.loads(compose(volumes=["data:/data"])), "volumes": {"data": {}}}
    shop.push({"compose.yaml": json.dumps(document)})
    shop.follow()
    eventually("it has a volume", lambda: shop.get("volumes")["items"], WITHIN_S)
    detaching = shop.push({"compose.yaml": compose()})
    number = shop.wait_for(detaching, "held")["deployment"]
    eventually("the forge knows", lambda: f"swarmlet approve shop {number}" in str(shop.forge.statuses))
    assert "held" in shop.get("stacks/shop")["problem"]

    risks = [risk["id"] for risk in shop.get(f"stacks/shop/deployments/{number}")["risks"]]
    shop.lab.alive()[0].request("POST", f"/v1/stacks/shop/deployments/{number}/approvals", {"risks": risks})

    shop.wait_for(detaching, "healthy")
    eventually("the forge knows", lambda: shop.statuses(detaching)[-1] == "success")
    shop.cli("rm", "shop", "--volumes", "--yes", "--force")  # the keys would last as long as the volume


def test_a_newer_commit_supersedes_a_stuck_rollout(shop: Shop) -> None:
    shop.start()
    stuck = shop.push({"compose.yaml": compose(2, healthcheck={"test": ["CMD", "false"], "start_period": "1h"})})
    shop.wait_for(stuck, "rolling out")

    shop.wait_for(shop.push({"compose.yaml": compose(3)}), "healthy")

    eventually("the forge knows", lambda: shop.statuses(stuck) == ["pending", "error"])


def test_what_a_checkout_lacks_is_refused_with_a_remedy_for_git(shop: Shop) -> None:
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 9\n"
    commit = shop.push({"Dockerfile": "FROM scratch", "art/logo.png": pointer})
    shop.follow()
    assert "swarmlet git connect shop --allow-builds" in shop.wait_for(commit, "failed")["remarks"][0]
    assert "has failed" in str(shop.get("status"))

    view = shop.wait_for(shop.push({"compose.yaml": compose(env_file=".env.production")}), "failed")
    assert "swarmlet env set --stack shop" in view["remarks"][0] and "create it" not in view["output"]
    assert "the commit has no .env.production" in str(shop.get("status")["problems"])
    view = shop.wait_for(shop.push({"compose.yaml": compose(volumes=["./art:/art:ro"])}), "failed")
    assert "is in Git LFS" in view["remarks"][0]
    shop.wait_for(shop.push({"compose.yaml": compose()}), "healthy")


def test_a_dockerfile_does_not_replace_the_services_of_a_lost_compose_file(shop: Shop) -> None:
    commit = shop.push({"compose.yaml": compose().replace('"web"', '"worker"'), "Dockerfile": "FROM scratch"})
    shop.follow(builds=True)
    shop.wait_for(commit, "healthy")
    (shop.checkout.directory / "compose.yaml").unlink()

    view = shop.wait_for(shop.push({}), "failed")

    assert "would remove the service worker" in view["remarks"][0]


def test_a_bad_commit_is_rolled_back_once_and_a_rollback_by_hand_pauses(shop: Shop) -> None:
    shop.start()
    bad = shop.push({"compose.yaml": compose(command=["sh", "-c", "exit 1"])})
    shop.wait_for(bad, "rolled back")
    shop.wait_for(fixed := shop.push({"compose.yaml": compose(2)}), "healthy")
    assert list(dict.fromkeys(shop.statuses(bad))) == ["pending", "failure"] and len(shop.history()) == 4

    shop.cli("rollback", "shop", "--to", "1")
    shop.wait_for(fixed, "paused")
    later = shop.push({"compose.yaml": compose(3)})
    assert shop.variables() == {"VERSION": "1"}
    shop.cli("git", "resume", "shop")
    shop.wait_for(later, "healthy")
    assert shop.variables() == {"VERSION": "3"}


def test_drift_an_outage_and_a_stop_are_reported_and_not_undone(shop: Shop) -> None:
    shop.start()
    assert not shop.get("stacks/shop/git")["remarks"], "a remark outlasts the stack's health"
    shop.cli("scale", "shop.web", "2")
    shop.wait_for_remark("web was scaled from 1 to 2")
    shop.wait_for(shop.push({"README.md": ""}), "unchanged")
    shop.forge.is_down = True
    shop.notify()
    shop.wait_for_remark("503")
    assert "shop cannot deploy from its repository" in str(shop.get("status")["problems"])
    shop.forge.is_down = False
    assert len(shop.tasks()) == 2 and shop.count_events("cannot read its repository") == 1

    shop.cli("stop", "shop")
    commit = shop.push({"compose.yaml": compose(2)})
    shop.wait_for_remark("services are stopped")
    shop.cli("start", "shop", "--detach")  # the waiting commit may supersede this rollout
    shop.wait_for(commit, "healthy")


def test_a_commit_that_lacks_the_values_of_dot_env_waits_until_they_are_stored(shop: Shop, tmp_path: Path) -> None:
    files = {"compose.yaml": compose("${PASSWORD}")}
    (tmp_path / "compose.yaml").write_text(files["compose.yaml"])
    (tmp_path / ".env").write_text("PASSWORD=hunter2")
    shop.cli("deploy", "shop", "-f", str(tmp_path / "compose.yaml"))
    tasks = shop.tasks()
    commit = shop.push(files)
    shop.follow()

    remark = shop.wait_for(commit, "failed")["remarks"][0]

    assert "PASSWORD" in remark and "'swarmlet env set --stack shop --file .env'" in remark
    shop.cli("env", "set", "--stack", "shop", "--file", str(tmp_path / ".env"))
    shop.wait_for(commit, "unchanged")
    assert shop.tasks() == tasks


def test_stored_variables_submodules_and_sops_files_are_inputs(shop: Shop, tmp_path: Path) -> None:
    sops = conda_tools.install("go-sops")
    shop.forge.create("settings")
    settings = shop.forge.check_out(tmp_path / "settings", "settings")
    recipient = shop.follow(path="deploy", submodules=["team/settings"])["age_recipient"]
    shop.cli("env", "set", "--stack", "shop", "VERSION=stored")
    (plain := tmp_path / "plain.env").write_text("WORD=quill\n")
    encrypted = run("env", "SOPS_DISABLE_VERSION_CHECK=1", str(sops), "encrypt", f"--age={recipient}", str(plain))
    files = {
        "deploy/compose.yaml": compose("${VERSION}", env_file=[".env.production", "../settings/app.env"]),
        "deploy/.env": "VERSION=committed",
        "deploy/.env.production": encrypted,
        ".gitmodules": '[submodule "settings"]\npath = settings\nurl = ../settings.git\n',
    }
    for color in ("red", "blue"):
        shop.checkout.push(files)
        link = f"160000,{settings.push({'app.env': f'COLOR={color}'})},settings"
        shop.checkout.git("update-index", "--add", "--cacheinfo", link)
        shop.checkout.git("commit", "--message=Settings")
        commit = shop.checkout.push_head()
        shop.notify()
        shop.wait_for(commit, "healthy")
        assert shop.variables() == {"VERSION": "stored", "COLOR": color, "WORD": "quill"}

    shop.cli("env", "set", "--stack", "shop", "VERSION=changed")
    eventually("it is deployed again", lambda: shop.variables()["VERSION"] == "changed", WITHIN_S)
    shop.push({"deploy/.env.production": encrypted.replace(recipient, "age1other")})
    shop.wait_for_remark("is encrypted for other keys")


@pytest.mark.cluster
def test_t13_1_and_t13_3_git_reaches_no_refused_address_and_no_unlisted_repository(shop: Shop, tmp_path: Path) -> None:
    with pytest.raises(ApiFailure, match=r"leads to a loopback .* outbound\.allow"):
        shop.follow(url=shop.forge.url.replace("127.0.0.1", "127.0.0.2"))

    shop.forge.create("private")
    theirs = shop.forge.check_out(tmp_path / "private", "private").push({"app.env": "WORD=theirs"})
    shop.checkout.push({"compose.yaml": compose(env_file="sub/app.env")})
    commit = shop.checkout.push_submodule("../private.git", theirs)
    shop.follow()
    assert "--submodule" in shop.wait_for(commit, "failed")["remarks"][0]

    without_token = {"options": {"url": shop.forge.url, "submodules": ["team/private"]}}
    with pytest.raises(ApiFailure, match="the stored token was not given for the new submodule"):
        shop.lab.alive()[0].request("PUT", "/v1/stacks/shop/git", without_token)
    with_new_ca = {"options": {"url": shop.forge.url, "ca": AUTHORITY}}
    with pytest.raises(ApiFailure, match="the stored token was not given for the new CA"):
        shop.lab.alive()[0].request("PUT", "/v1/stacks/shop/git", with_new_ca)
    shop.follow(submodules=["team/private"])
    shop.lab.alive()[0].request("PUT", "/v1/stacks/shop/git", without_token)
    shop.wait_for(commit, "healthy")
    assert shop.variables()["WORD"] == "theirs"


def test_a_hostile_repository_reads_nothing_of_the_host(shop: Shop) -> None:
    shop.start(builds=True)
    tasks, host_file = shop.tasks(), shop.lab.leader().data_directory / "planted.env"
    host_file.write_text("PLANTED=of-the-host")
    outside = "leads outside the repository"
    document = json.loads(compose(secrets=["key"]))
    attempts: list[tuple[dict[str, Any], str]] = [
        ({"compose.yaml": compose(env_file=str(host_file))}, outside),
        ({"compose.yaml": compose(env_file=[{"path": "/proc/self/environ", "required": False}])}, outside),
        ({"compose.yaml": compose(env_file="../private/request")}, outside),
        ({"compose.yaml": compose(env_file="link"), "link": host_file}, outside),
        ({"compose.yaml": compose(label_file="/etc/passwd")}, outside),
        ({"compose.yaml": compose(volumes=["../../usr/lib:/host"])}, outside),
        ({"compose.yaml": compose(volumes=["./link:/host"]), "link": Path("/usr")}, outside),
        ({"compose.yaml": compose(volumes=["/srv:/host"])}, "host-paths"),
        ({"compose.yaml": compose(extends={"file": "/etc/hosts", "service": "web"})}, outside),
        ({"compose.yaml": json.dumps({"include": ["../../etc/hosts"]})}, outside),
        ({"compose.yaml": json.dumps({**document, "secrets": {"key": {"file": "~/ssh_key"}}})}, "ssh_key"),
        ({"compose.yaml": compose(build="/usr")}, outside),
        ({"compose.yaml": compose(build="."), "Dockerfile": Path("/etc/passwd")}, outside),
        ({"compose.yaml": Path("/etc/passwd")}, outside),
        ({"compose.yaml": compose(), ".env": host_file}, outside),
        ({"compose.yaml": compose(), ".env": "COMPOSE_FILE=/etc/passwd"}, outside),
        ({"compose.yaml": compose("${SWARMLET_TOKEN:?}"), ".env": ""}, "SWARMLET_TOKEN has no value"),
        ({"compose.yaml": '{"services": {}}'}, "is invalid"),
    ]
    for files, expected in attempts:
        view = shop.wait_for(shop.push(files), "failed")
        assert expected in view["remarks"][0], (files, view["output"])
        assert "of-the-host" not in view["output"] and "sandbox:x" not in view["output"]

    shop.checkout.push({"compose.yaml": compose(), ".gitmodules": '[submodule "s"]\npath = s\nurl = file:///etc\n'})
    shop.checkout.git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},s")
    shop.checkout.git("commit", "--message=Submodule")
    shop.checkout.push_head()
    shop.notify()
    shop.wait_for_remark("submodule's URL is not allowed")
    (shop.checkout.directory / ".gitmodules").unlink()
    with (shop.checkout.directory / "huge").open("wb") as huge:
        huge.writelines([b"x" * (1 << 20)] * 600)  # git would store zeros as holes
    shop.push({})
    shop.wait_for_remark("has more than 512 MiB")
    assert shop.tasks() == tasks and len(shop.history()) == 1
    shutil.rmtree(shop.checkout.directory)


def test_odd_files_fail_their_commit_with_a_cause_and_not_the_duty(shop: Shop) -> None:
    shop.start()
    attempts: list[tuple[dict[str, Any], str]] = [
        ({"compose.yaml": json.dumps({"include": ["a\u2028b"]}), "a\u2028b": "services: 1"}, "a\\u2028b:1 is invalid"),
        ({"compose.yaml": compose(env_file="a\0b")}, "compose.yaml:1 is invalid"),
        ({"compose.yaml": compose(env_file="loop"), "loop": Path("loop")}, "the commit has no"),
        ({"compose.yaml": "[" * 100_000}, "is invalid"),
        ({"compose.yaml": compose(), ".env": "COMPOSE_ENV_FILES=a\0b"}, "has a NUL byte"),
        ({"compose.yaml": compose(), ".env": r'COMPOSE_ENV_FILES="a\0000b"'}, "cannot be processed"),
    ]
    for files, expected in attempts:
        view = shop.wait_for(shop.push(files), "failed")
        assert expected in view["remarks"][0] and view["output"], view


def test_mounted_files_are_inputs_and_their_times_are_not(shop: Shop) -> None:
    shop.start()
    mounts = compose(volumes=["./site:/site:ro", "./app.conf:/app.conf:ro"])
    shop.wait_for(shop.push({"compose.yaml": mounts, "site/run": "1", "app.conf": "1"}), "healthy")
    unchanged = ["it changes none of the stack's inputs"]
    assert shop.wait_for(shop.push({"README.md": ""}), "unchanged")["remarks"] == unchanged

    (shop.checkout.directory / "site/run").chmod(0o755)
    for files in ({}, {"site/run": "2"}, {"app.conf": "2"}):
        assert shop.wait_for(shop.push(files), "healthy")["remarks"] != unchanged, files


def test_the_log_of_a_failed_task_is_only_in_the_output(shop: Shop) -> None:
    crash = ["sh", "-c", "echo 'FATAL: Permission denied for quill' >&2; exit 1"]
    commit = shop.push({"compose.yaml": compose(command=crash)})
    shop.follow()

    view = shop.wait_for(commit, "failed")

    assert "quill" in view["output"]
    assert "quill" not in json.dumps([shop.get("follows"), shop.get("activity"), shop.forge.statuses])


def test_the_output_has_no_stored_variable_even_if_an_error_quotes_it(shop: Shop) -> None:
    shop.cli("env", "set", "--stack", "shop", "LICENCE=hunter2-licence")
    misplaced = shop.push({"compose.yaml": compose(restart="${LICENCE}")})
    shop.follow()
    view = shop.wait_for(misplaced, "failed")
    assert "${LICENCE}" in view["output"] and "hunter2" not in json.dumps(view)

    outside = shop.wait_for(shop.push({"compose.yaml": compose(env_file="/${KEY}"), ".env": "KEY=hunter2"}), "failed")
    assert "${KEY}" in outside["remarks"][0] and "hunter2" not in json.dumps(outside)


def describe_pull_request(kind: str, number: int, commit: str, *, is_fork: bool = False) -> dict[str, Any]:
    branch, owner = "main" if is_fork else f"topic{number}", 2 if is_fork else 1
    if "v4" in kind:
        projects = {"source_project_id": owner, "target_project_id": 1}
        return {"iid": number, "sha": commit, "source_branch": branch, "target_branch": "main", **projects}
    head = {"sha": commit, "ref": branch, "repo": {"id": owner}}
    return {"number": number, "head": head, "base": {"ref": "main", "repo": {"id": 1}}}


@pytest.mark.parametrize("shop", ["github", "gitlab"], indirect=True)
def test_previews_are_limited_forks_need_approval_and_closing_removes_them(shop: Shop) -> None:
    shop.start(previews={"count_max": 2, "shares_secrets": True})
    forge, refs = shop.forge, "refs/merge-requests" if "v4" in shop.forge.api else "refs/pull"
    own = shop.push({"compose.yaml": compose("${SWARMLET_PREVIEW_HOST}")}, "topic1")
    foreign = shop.push({"compose.yaml": compose("fork")}, f"{refs}/2/head")
    forge.pull_requests = [
        describe_pull_request(forge.api, 1, own),
        describe_pull_request(forge.api, 2, foreign, is_fork=True),
    ]
    shop.notify()
    shop.wait_for(own, "healthy", "shop-pr-1")
    assert shop.variables("shop-pr-1") == {"VERSION": "shop-pr-1.preview.test"}
    shop.wait_for_remark(f"swarmlet git approve shop {foreign}", "shop-pr-2")
    assert [view["unapproved_commit"] for view in shop.get("follows")["items"]] == ["", "", foreign]
    with pytest.raises(ApiFailure):
        shop.get("stacks/shop-pr-2")

    shop.cli("git", "approve", "shop", foreign)
    shop.wait_for(foreign, "healthy", "shop-pr-2")
    later = shop.push({"compose.yaml": compose("unread")}, f"{refs}/2/head")
    third = shop.push({}, "topic3")
    forge.pull_requests[1:] = [
        describe_pull_request(forge.api, 2, later, is_fork=True),
        describe_pull_request(forge.api, 3, third),
    ]
    updated = shop.push({"compose.yaml": compose("updated")}, "topic1")
    shop.wait_for(updated, "healthy", "shop-pr-1")
    shop.wait_for_remark("there are 2 previews already", "shop-pr-3")
    assert shop.variables("shop-pr-2") == {"VERSION": "fork"} and shop.variables() == {"VERSION": "1"}

    del forge.pull_requests[:2]
    shop.notify()
    shop.wait_for(third, "healthy", "shop-pr-3")
    assert [stack["name"] for stack in shop.get("stacks")["items"]] == ["shop", "shop-pr-3"]


def test_a_status_that_the_forge_refuses_delays_no_other_and_ends_with_its_pull_request(shop: Shop) -> None:
    shop.start(previews={"shares_secrets": True})
    commits = [shop.push({"compose.yaml": compose(number)}, f"topic{number}") for number in (1, 2)]
    requests = [describe_pull_request(shop.forge.api, number, commits[number - 1]) for number in (1, 2)]
    shop.forge.unknown_commits.add(commits[0])
    shop.forge.pull_requests = requests[:1]
    shop.notify()
    shop.wait_for_remark("status 404")

    shop.forge.pull_requests = requests
    shop.notify()
    eventually("the forge knows", lambda: shop.statuses(commits[1]) == ["pending", "success"], WITHIN_S)
    shop.forge.pull_requests = requests[1:]
    shop.notify()
    eventually("the problem has ended", lambda: not shop.get("stacks/shop/git")["remarks"], WITHIN_S)
    assert shop.get("stacks/shop/git")["state"] == "healthy"
    assert shop.count_events("status 404") == 1


def test_a_pull_request_that_is_closed_during_its_deploy_leaves_nothing(shop: Shop) -> None:
    shop.start(previews={"shares_secrets": True})
    commit = shop.push({"compose.yaml": compose(volumes=["/data"])}, "topic1")
    kinds = ("stacks", "services", "clones", "git-attempts", "credentials", "volumes")
    for kind in ("git-attempts", "clones", "volumes"):
        shop.forge.pull_requests = [describe_pull_request(shop.forge.api, 1, commit)]
        shop.notify()
        eventually(f"it has {kind}", lambda kind=kind: "shop-pr-1" in str(shop.get(f"objects/{kind}")), WITHIN_S, 0.02)
        shop.forge.pull_requests = []
        shop.notify()
        eventually("it is gone", lambda: "shop-pr-1" not in str([shop.get(f"objects/{k}") for k in kinds]), WITHIN_S)


def test_a_failed_preview_says_that_it_runs_other_code(shop: Shop) -> None:
    shop.start(previews={"shares_secrets": True})
    commit = shop.push({"compose.yaml": "services: ["}, "topic1")
    shop.forge.pull_requests = [describe_pull_request(shop.forge.api, 1, commit)]

    shop.notify()

    shop.wait_for_remark("its URL may serve other code", "shop-pr-1")


def test_an_invalid_list_of_pull_requests_is_a_problem_of_its_stack(shop: Shop) -> None:
    commit = shop.start(previews={"shares_secrets": True})
    shop.forge.pull_requests = [describe_pull_request(shop.forge.api, 1, commit) | {"number": float("inf")}]
    shop.notify()

    shop.wait_for_remark("an invalid list of pull requests")
