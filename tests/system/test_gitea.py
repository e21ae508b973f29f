"""The guestbook from real Gitea: builds, a bad commit, a rehearsal, and a preview with its own database."""

import http.client
import json
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import yaml

from lab import conda_tools
from lab.cluster import Cluster, NotYet, eventually, fetch_body
from lab.distribution import CantBeHad
from lab.forges import Checkout, Gitea
from lab.projects import GUESTBOOK_PORT, ROOT
from lab.upstream import Upstream, stand_ins
from lab.volumes import volume_cluster
from lab.workspace import run
from swarmlet.model.images import IMAGE_MANIFESTS
from swarmlet.model.kinds import KINDS

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]
WITHIN_S = 300.0
REPOSITORY = "repos/ada/guestbook"


class Team:
    """A cluster whose stack `guestbook` follows a private repository over SSH."""

    def __init__(self, lab: Cluster) -> None:
        self.lab, self.agent = lab, lab.agents[0]
        self.gitea = gitea = Gitea(lab.workspace, lab.addresses[0].rpartition(".")[0] + ".254")
        gitea.request("POST", "user/repos", {"name": "guestbook", "private": True, "default_branch": "main"})
        self.checkout = Checkout(lab.workspace.path / "checkout", gitea.url("ada/guestbook", "ada"))
        run("cp", "-rT", str(ROOT / "docs/examples/guestbook"), str(self.checkout.directory))
        self.first = self.checkout.push({})
        self.agent.cli("env", "set", "--stack", "guestbook", "--generate", "DB_PASSWORD")
        setup = self.follow(f"ssh://git@{gitea.host}:{gitea.ssh_port}/ada/guestbook.git")
        gitea.request(
            "POST", f"{REPOSITORY}/keys", {"title": "swarmlet", "key": setup["deploy_key"], "read_only": True}
        )
        url = f"https://{lab.addresses[1]}:8420{setup['webhook_path']}"
        config = {"url": url, "content_type": "json", "secret": setup["webhook_secret"]}
        hook = {"type": "gitea", "active": True, "events": ["push", "pull_request"], "config": config}
        gitea.request("POST", f"{REPOSITORY}/hooks", hook)

    def follow(self, url: str, *options: str) -> Any:
        forge = ("--forge-url", self.gitea.url("ada/guestbook"), "--ca-file", str(self.gitea.ca_file), "--token-stdin")
        previews = ("--previews", "--preview-secrets")
        argv = ("git", "connect", "guestbook", url, "--allow-builds", *previews, *forge, *options, "-o", "json")
        environment = {"SWARMLET_ADDR": f"unix://{self.agent.socket}"}
        command = [str(self.agent.release.program), *argv]
        token = self.gitea.tokens["ada"]
        done = subprocess.run(command, input=token, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def edit(self, old: str, new: str, branch: str = "main") -> str:
        source = (self.checkout.directory / "app/app.py").read_text()
        assert old in source
        return self.checkout.push({"app/app.py": source.replace(old, new)}, branch)

    def push_crashing_release(self) -> str:
        compose = yaml.safe_load((self.checkout.directory / "compose.yaml").read_text())
        compose["services"]["app"]["command"] = ["false"]
        return self.checkout.push({"compose.yaml": yaml.safe_dump(compose)})

    def wait_for_status(self, commit: str, expected: str) -> dict[str, str]:
        def find() -> Any:
            statuses = self.gitea.request("GET", f"{REPOSITORY}/commits/{commit}/status")["statuses"] or []
            if [status["status"] for status in statuses] != [expected]:
                views = self.agent.get("/v1/follows")["items"]
                details = [self.agent.get(f"/v1/stacks/{view['stack']}/git") for view in views if view["commit"]]
                assert not any(status["status"] == "failure" for status in statuses), details
                raise NotYet(json.dumps(views))
            return statuses[0]

        return dict(eventually(f"{commit[:8]} is marked {expected}", find, WITHIN_S, 0.5))

    def get_view(self) -> Any:
        return self.agent.get("/v1/stacks/guestbook/git")

    def visit(self, **form: str) -> str:
        return fetch_body(self.lab.addresses[0], GUESTBOOK_PORT, timeout_s=30, form=form or None)

    def visit_preview(self, url: str, name: str = "") -> str:
        context = ssl._create_unverified_context()  # the cluster's own CA has signed it
        headers = {"Host": url.split("/")[2], "Content-Type": "application/x-www-form-urlencoded"}
        with closing(http.client.HTTPSConnection(self.lab.addresses[2], timeout=30, context=context)) as connection:
            connection.request("POST" if name else "GET", "/", name and f"name={name}", headers)
            return connection.getresponse().read().decode()

    def list_objects(self, name: str) -> list[str]:
        """Return the keys with a name, except those of untagged images, which are collected after a grace period."""
        kinds = (kind.rstrip("/") for kind in KINDS if kind != IMAGE_MANIFESTS)
        listings = (self.agent.get(f"/v1/objects/{kind}")["items"] for kind in kinds)
        return [item["key"] for items in listings for item in items if name in item["key"]]


@pytest.fixture(scope="module")
def team() -> Iterator[Team]:
    if reason := conda_tools.why_unavailable("gitea"):
        pytest.skip(reason)
    try:
        base_images = stand_ins()
    except CantBeHad as cause:
        pytest.skip(str(cause))
    with volume_cluster(None) as lab:
        Upstream(lab, base_images)
        lab.start("--set", "ingress.domain=preview.test", "--set", "api.listen=0.0.0.0:8420", timeout_s=60)
        team = Team(lab)
        team.wait_for_status(team.first, "success")
        team.visit(name="Ada")
        yield team


def test_a_push_deploys_and_a_bad_commit_is_rolled_back_and_marked_failed(team: Team) -> None:
    commit = team.edit("Thanks for", "Many thanks for")
    team.wait_for_status(commit, "success")
    assert "Many thanks" in team.visit()

    team.wait_for_status(team.push_crashing_release(), "failure")

    eventually("it is rolled back", lambda: team.get_view()["state"] == "rolled back", WITHIN_S)
    assert "Ada" in team.visit()
    team.checkout.git("reset", "--hard", commit)
    team.wait_for_status(team.checkout.push({}), "success")


def test_a_failed_build_a_held_commit_and_a_stuck_rollout_each_end_in_their_status(team: Team) -> None:
    compose_text = (team.checkout.directory / "compose.yaml").read_text()
    dockerfile = (team.checkout.directory / "app/Dockerfile").read_text()
    noisy_failure = "RUN echo error: $((6 * 7)) widgets; seq 900; false\n"
    team.wait_for_status(team.checkout.push({"app/Dockerfile": dockerfile + noisy_failure}), "failure")
    assert "error: 42 widgets" in team.agent.cli("history", "guestbook", str(team.get_view()["deployment"])).stdout

    assert "a build has failed" in str(team.agent.get("/v1/status")["problems"])

    compose = yaml.safe_load(compose_text)
    compose["services"]["app"]["healthcheck"] = {"test": ["CMD", "false"], "start_period": "1h"}
    stuck = team.checkout.push({"app/Dockerfile": dockerfile, "compose.yaml": yaml.safe_dump(compose)})
    eventually("it is stuck", lambda: team.get_view()["state"] == "rolling out", WITHIN_S)
    compose = yaml.safe_load(compose_text)
    compose["services"]["extra"] = {**compose["services"]["app"], "volumes": ["extra:/data"], "deploy": {"replicas": 1}}
    compose["volumes"]["extra"] = {}
    team.wait_for_status(team.checkout.push({"compose.yaml": yaml.safe_dump(compose)}), "success")
    team.wait_for_status(stuck, "error")

    removal = team.checkout.push({"compose.yaml": compose_text})
    eventually("it is held", lambda: team.get_view()["state"] == "held", WITHIN_S)
    path = f"/v1/stacks/guestbook/deployments/{team.get_view()['deployment']}"
    team.agent.request("POST", f"{path}/approvals", {"risks": [risk["id"] for risk in team.agent.get(path)["risks"]]})
    team.wait_for_status(removal, "success")


def test_a_pull_request_gets_a_url_with_its_own_database_and_leaves_nothing(team: Team) -> None:
    commit = team.edit("hanks for", "hanks a lot for", "topic")
    number = team.gitea.request("POST", f"{REPOSITORY}/pulls", {"head": "topic", "base": "main", "title": "Text"})[
        "number"
    ]

    url = team.wait_for_status(commit, "success")["target_url"]

    assert url == f"https://guestbook-pr-{number}.preview.test/"
    page = team.visit_preview(url, "Grace")
    assert "Grace" in page and "a lot" in page and "Ada" not in page
    assert "Grace" not in team.visit() and "a lot" not in team.visit()
    team.gitea.request("PATCH", f"{REPOSITORY}/pulls/{number}", {"state": "closed"})
    team.checkout.git("reset", "--hard", "HEAD~1")

    def is_clean() -> bool:
        if left := team.list_objects("guestbook-pr-"):
            raise NotYet(" ".join(left))
        return True

    eventually("nothing of the preview is left", is_clean, WITHIN_S, 1.0)
    assert "Ada" in team.visit()


def test_over_https_a_rehearsal_guards_production_and_a_fork_waits_for_a_copy_of_its_data(team: Team) -> None:
    team.follow(team.gitea.url("ada/guestbook"), "--rehearse", "--preview-data", "guestbook")
    team.wait_for_status(team.push_crashing_release(), "failure")
    deployment = team.agent.get(f"/v1/stacks/guestbook/deployments/{team.get_view()['deployment']}")
    assert deployment["rehearsal"]["outcome"] == "failed" and not deployment["activated_at"]

    # A reader needs no fork on Gitea: a push to refs/for/ opens a pull request in the repository itself.
    team.gitea.request("PUT", f"{REPOSITORY}/collaborators/eve", {"permission": "read"})
    team.checkout.git("checkout", "HEAD~1", "--", "compose.yaml")
    team.checkout.url = team.gitea.url("ada/guestbook", "eve")
    commit = team.edit("hanks for", "hanks from Eve for", "refs/for/main/eve")
    eventually("it waits", lambda: f"approve guestbook {commit}" in str(team.agent.get("/v1/follows")), WITHIN_S, 0.5)
    assert not [clone for clone in team.agent.get("/v1/clones")["items"] if "-pr-" in clone["name"]]
    team.agent.cli("git", "approve", "guestbook", commit)
    status = team.wait_for_status(commit, "success")
    page = team.visit_preview(status["target_url"])
    assert "Ada" in page and "from Eve" in page
    assert status["description"].startswith("Deployed. Rehearsal: passed.")
    report = team.agent.cli(*status["description"].split("'")[1].split()[1:]).stdout
    assert "in 1 PostgreSQL table" in report and "GET request" in report


def test_a_dockerfile_alone_is_served_and_a_removed_key_is_a_standing_problem(team: Team) -> None:
    gitea, agent = team.gitea, team.agent
    gitea.request("POST", "user/repos", {"name": "site", "private": True, "default_branch": "main"})
    checkout = Checkout(team.lab.workspace.path / "site", gitea.url("ada/site", "ada"))
    command = json.dumps(["python3", "-m", "http.server", "8000", "--directory", "/site"])
    dockerfile = f"FROM docker.io/library/python:3\nCOPY index.html /site/\nEXPOSE 8000\nCMD {command}\n"
    checkout.push({"Dockerfile": dockerfile, "index.html": "Only a Dockerfile"})
    options = {"url": f"ssh://git@{gitea.host}:{gitea.ssh_port}/ada/site.git", "builds": True}
    setup = agent.request("PUT", "/v1/stacks/site/git", {"options": options})
    key = gitea.request("POST", "repos/ada/site/keys", {"title": "site", "key": setup["deploy_key"], "read_only": True})

    def find_url() -> Any:
        view = agent.get("/v1/stacks/site/git")
        assert view["state"] != "failed", view
        if view["state"] != "healthy":
            raise NotYet(json.dumps(view))
        return view["url"]

    url = eventually("the site is healthy", find_url, WITHIN_S, 0.5)
    assert url == "https://site.preview.test/"
    assert team.visit_preview(url) == "Only a Dockerfile"

    gitea.request("DELETE", f"repos/ada/site/keys/{key['id']}")
    problem = "site cannot deploy from its repository: the server has refused the key"
    eventually("the status has it", lambda: problem in str(agent.get("/v1/status")["problems"]), WITHIN_S, 1.0)
