"""The commands of a Compose user in a project's directory, against a real agent with the process runtime."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.cluster import SWARMLET, Agent, cluster
from lab.terminal import at_a_terminal, client_environment
from swarmlet.api.schema.stacks import ServiceSelection
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.stacks.endpoints import STOP_STACK

COMPOSE = """
name: shop
x-demo: &demo {image: "swarmlet-demo:latest", command: [counter], stop_grace_period: 0s}
services:
  db: *demo
  web: {<<: *demo, depends_on: [db], environment: {GREETING: hello, NAME: world}}
"""

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with cluster(1, "process") as lab:
        lab.start()
        yield lab.agents[0]


@pytest.fixture(autouse=True)
def in_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    monkeypatch.chdir(tmp_path)


def statuses(agent: Agent) -> dict[str, str]:
    return {service["name"]: service["status"] for service in agent.get("/v1/stacks/shop")["services"]}


def error_of(agent: Agent, *arguments: str) -> str:
    done = agent.cli(*arguments, check=False)
    assert done.returncode != 0, done.stdout
    return done.stderr


def test_run_before_the_first_deploy_starts_only_the_dependencies_and_hides_its_variables(agent: Agent) -> None:
    assert "project has no service 'wbe'" in error_of(agent, "run", "wbe", "true")
    assert agent.get("/v1/stacks")["items"] == []

    done = agent.cli("run", "--rm", "-e", "NAME=hunter2", "--entrypoint", "sh -c", "web", "echo $GREETING ${#NAME}")

    assert done.stdout == "hello 7\n"
    assert statuses(agent)["web"] == "stopped" != statuses(agent)["db"]
    assert "hunter2" not in agent.cli("auth", "audit", "-o", "json").stdout

    request = {"command": ["true"], "entrypoint": ["env", "hunter2"], "environment": {"NAME": "hunter2"}}
    agent.request("PUT", "/v1/services/shop.web/one-offs/a", request)
    assert "hunter2" not in json.dumps(agent.get("/v1/objects/one_off_runs"))
    agent.request("DELETE", "/v1/services/shop.web/one-offs/a")


def test_a_stopped_stack_is_shown_as_stopped_and_is_no_problem(agent: Agent) -> None:
    agent.cli("deploy")
    assert "stop" in agent.cli("stop", "--dry-run").stdout
    assert statuses(agent) == {"db": "healthy", "web": "healthy"}

    with at_a_terminal([SWARMLET, "stop", "web"], client_environment(agent)) as terminal:
        terminal.expect(r"shop\.web: stopped after")
    assert "partly stopped" in agent.cli("ls").stdout
    agent.cli("stop")

    assert statuses(agent) == {"db": "stopped", "web": "stopped"}
    assert agent.get("/v1/stacks/shop")["state"] == "stopped"
    assert [problem for problem in agent.get("/v1/status")["problems"] if "shop" in problem] == []
    assert "shop.web is stopped" in agent.cli("diagnose", "web").stdout
    bundle = Path("bundle.json")
    agent.cli("diagnose", "--bundle", str(bundle))
    assert json.loads(bundle.read_text())["facts"]["scope"] == {"services": ["shop.db", "shop.web"]}, "and no node"
    assert "shop.web is stopped" in agent.cli("explain", "web").stdout
    assert "swarmlet start shop.web" in error_of(agent, "scale", "web=2")
    assert "shop.web is stopped" in error_of(agent, "exec", "web", "true")

    with at_a_terminal([SWARMLET, "start"], client_environment(agent)) as terminal:
        terminal.expect(r"shop: healthy after")
    assert agent.get("/v1/services/shop.web")["ready"] == 1, "the refused scaling has changed nothing"


def test_a_restart_restarts_the_same_tasks_before_it_reports_health_and_is_audited(agent: Agent) -> None:
    def list_processes() -> dict[str, str]:
        records = agent.data_directory.glob("containers/*/run")
        return {json.loads(record.with_name("spec").read_text())["task"]: record.read_text() for record in records}

    tasks = set(agent.cli("ps", "-o", "name").stdout.split())
    before = list_processes()
    agent.cli("restart")
    after = list_processes()

    assert set(agent.cli("ps", "-o", "name").stdout.split()) == tasks
    assert all(after[task["id"]] != before[task["id"]] for task in agent.get("/v1/tasks")["items"])
    assert "restart shop" in agent.cli("auth", "audit", "-o", "json").stdout


def test_a_viewer_cannot_stop_a_stack(agent: Agent) -> None:
    token = agent.request("POST", "/v1/access/tokens", {"name": "ann", "role": "viewer"})["credential"]

    with pytest.raises(ApiError, match="lacks the permission"):
        ApiClient(f"http://{agent.host.address}:8420", token).call(STOP_STACK, "shop", body=ServiceSelection())


def test_a_short_name_with_two_meanings_is_refused(agent: Agent) -> None:
    assert "'db' is a service" in error_of(agent, "deploy", "db")
    agent.cli("deploy", "db.", "--no-start")
    assert "'db' is a service" in error_of(agent, "rm", "db")

    assert "'shop.db' for this project's service, or 'db.'" in error_of(agent, "stop", "db")
    assert "one stack" in error_of(agent, "stop", "shop", "web")
    assert statuses(agent) == {"db": "healthy", "web": "healthy"}
    assert agent.cli("ps", "db.", "-o", "name").stdout == ""
    assert "shop.db:" in agent.cli("explain", "db").stdout, "it takes no stack"


def test_the_project_s_name_means_its_stack_although_a_service_has_it_too(agent: Agent, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(COMPOSE.replace("shop", "wiki").replace("web:", "wiki:"))
    agent.cli("deploy")

    assert "\nwiki: stopped" in agent.cli("stop", "wiki").stdout
    agent.cli("rm", "wiki", "--yes", "--force")


def test_commands_default_to_the_directory_s_stack(agent: Agent) -> None:
    agent.cli("env", "set", "COLOR=red")
    assert agent.cli("env", "ls", "--stack", "shop", "-o", "name").stdout == "COLOR\n"
    agent.cli("env", "unset", "COLOR", "--yes")
    assert "is the stack" in error_of(agent, "env", "set", "shop", "COLOR=red")

    assert json.loads(agent.cli("inspect").stdout)["name"] == "shop"
    assert "GREETING" in agent.cli("history", "--source").stdout
    assert agent.cli("service", "ls", "-o", "name").stdout.split() == ["shop.db", "shop.web"]
    assert "db.web" in agent.cli("service", "ls", "-A", "-o", "name").stdout.split()
    assert "copy" in agent.cli("preview", "create", "copy", "--dry-run").stdout
    assert "shop" in agent.cli("rm", "--force", "--dry-run").stdout

    agent.cli("git", "connect", "https://git.invalid/shop.git", "--force")
    assert "repository: https://git.invalid/shop.git" in agent.cli("git", "status").stdout
    agent.cli("git", "disconnect", "--yes")


def test_a_short_name_outside_the_project_gets_the_full_names(agent: Agent, tmp_path: Path) -> None:
    assert json.loads(agent.cli("inspect", "web.1").stdout)["service"] == "shop.web"
    (tmp_path / "compose.yaml").unlink()

    for command in (["logs", "web"], ["exec", "web", "sh"], ["scale", "web=1"], ["stop", "web"]):
        assert "write 'db.web' or 'shop.web'" in error_of(agent, *command)
