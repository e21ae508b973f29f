"""What `swarmlet restore` and `swarmlet rollback` print and send, against a server with prepared responses."""

import json
from collections.abc import Iterator
from http.server import HTTPServer
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from swarmlet.cli.losses import NotConfirmed
from swarmlet.cli.output import format_time
from swarmlet.errors import SwarmletError
from swarmlet.main.cli import app
from swarmlet.model.deployments import Origin
from tests.cli.cli_builders import JsonServer, cli_pointed_at

TAKEN_AT = 1_700_000_000.0
LOSS = "shop_data loses all writes since then."
RESTORE = "POST /v1/stacks/shop/restore"
DRY_RESTORE = "POST /v1/dry-run/stacks/shop/restore"
DEPLOYMENT = "GET /v1/stacks/shop/deployments/6"
TIMELINE = "GET /v1/stacks/shop/timeline"


def a_point(id_: str, kind: str, **fields: object) -> dict[str, Any]:
    return {"id": id_, "kind": kind, "taken_at": TAKEN_AT, "deployment": 4, "volumes": {"shop_data": "a1"}} | fields


SNAPSHOT = a_point("snapshot-5", "snapshot", before_deployment=5)
REPLY = {"revision": 3, "stack": "shop", "number": 6, "to": 4, "summary": "It goes back."}
LOST = [{"kind": "writes", "subject": "shop", "text": LOSS}]
RESTORE_REPLY = REPLY | {
    "point": SNAPSHOT,
    "lost": LOST,
    "losses": [LOSS],
    "summary": "It goes back, with the code of deployment 4.",
}
HEALTHY = {
    "stack": "shop", "number": 6, "status": "healthy", "is_current": True, "origin": Origin.GIT, "created_at": 1,
    "activated_at": 2, "ended_at": 3, "snapshots": ["shop_data"],
}  # fmt: skip


class Agent(HTTPServer):
    """Responds by method and path, and records the bodies of the writes."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.bodies: dict[str, Any] = {}
        self.responses: dict[str, Any] = {
            DRY_RESTORE: RESTORE_REPLY,
            RESTORE: RESTORE_REPLY,
            DEPLOYMENT: HEALTHY,
            "POST /v1/stacks/shop/rollback": REPLY,
            "GET /v1/services": {"revision": 3, "items": []},
            "GET /v1/stacks/shop": {
                "name": "shop",
                "revision": 3,
                "deployed_at": 1,
                "state": "healthy",
                "services": [],
            },
        }


class Handler(JsonServer):
    server: Agent

    def do_GET(self) -> None:
        self._respond()

    def do_POST(self) -> None:
        self.server.bodies[f"POST {self.path}"] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self._respond()

    def _respond(self) -> None:
        response = self.server.responses.get(f"{self.command} {self.path.partition('?')[0]}")
        if response is None:
            self.problem(404, f"{self.path} is unknown")
        else:
            self.reply(json.dumps(response))


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[Agent]:
    server = Agent()
    with cli_pointed_at(server, monkeypatch):
        yield server


def run(command: str) -> Result:
    return CliRunner().invoke(app, command)


def test_restore_without_a_choice_lists_the_commands_and_changes_nothing(agent: Agent) -> None:
    points = [a_point(f"point-{index}", "point", taken_at=TAKEN_AT - index) for index in range(3)]
    lost = a_point("snapshot-3", "snapshot", before_deployment=3, unavailable="Its node is down.")
    agent.responses[TIMELINE] = {"revision": 3, "items": [*points, SNAPSHOT, a_point("backup-9", "backup"), lost]}

    result = run("restore shop")

    _, times, snapshot, backup, unavailable = result.stdout.splitlines()
    assert "3 points in time" in times and times.endswith(f"shop --at '{format_time(TAKEN_AT, 'second')}'")
    assert snapshot.endswith("swarmlet restore shop --before 5")
    assert backup.endswith("swarmlet restore shop --from backup-9")
    assert unavailable.endswith("Its node is down.")
    assert isinstance(result.exception, SwarmletError) and result.exception.is_usage_error
    assert agent.bodies == {}


def test_restore_of_a_stopped_stack_succeeds_and_says_that_it_stays_stopped(agent: Agent) -> None:
    agent.responses[DEPLOYMENT] = HEALTHY | {"status": "not started"}

    result = run("restore shop --before 5 --yes")

    assert result.exit_code == 0 and "still stopped" in result.stdout


def test_restore_states_the_losses_and_needs_yes_without_a_terminal(agent: Agent) -> None:
    result = run("restore shop --before 5")

    assert format_time(TAKEN_AT, "second") in result.stderr
    assert "with the code of deployment 4" in result.stderr
    assert isinstance(result.exception, NotConfirmed) and [loss.text for loss in result.exception.losses] == [LOSS]
    assert list(agent.bodies) == [DRY_RESTORE]


@pytest.mark.parametrize("words", ["10 minutes ago", "now"])
def test_request_names_the_confirmed_point_and_the_users_words(agent: Agent, words: str) -> None:
    result = run(f"restore shop --at '{words}' --yes")

    sent = agent.bodies[RESTORE]
    assert (sent["id"], sent["at"], sent["at_words"]) == ("snapshot-5", None, words)
    assert result.exit_code == 0 and "'swarmlet restore shop --from before-6-1' brings it back" in result.stderr


def test_data_that_was_lost_with_its_node_is_not_said_to_be_kept(agent: Agent) -> None:
    agent.responses[RESTORE] = RESTORE_REPLY | {"replaces_lost_data": True}

    result = run("restore shop --at now --yes")

    assert result.exit_code == 0 and "is kept" not in result.stderr


def test_only_force_gives_up_a_node_that_is_not_responding(agent: Agent) -> None:
    run("restore shop --at now --yes")
    assert not agent.bodies[RESTORE]["force"]

    run("restore shop --at now --yes --force")
    assert agent.bodies[RESTORE]["force"]


def test_time_in_utc_is_accepted_as_the_cluster_writes_it(agent: Agent) -> None:
    run("restore shop --at '2023-11-14 22:13:20 UTC' --dry-run")

    assert agent.bodies[DRY_RESTORE]["at"] == TAKEN_AT


def test_request_names_the_deployment_by_which_a_repeat_is_recognized(agent: Agent) -> None:
    run("restore shop --before 5 --yes")

    assert (agent.bodies[RESTORE]["id"], agent.bodies[RESTORE]["before"]) == ("snapshot-5", 5)


@pytest.mark.parametrize(("status", "exit_code"), [("healthy", 0), ("cancelled", 1)])
def test_repeat_asks_nothing_and_ends_like_the_first_restore(agent: Agent, status: str, exit_code: int) -> None:
    agent.responses[DRY_RESTORE] = RESTORE_REPLY | {"is_repeat": True, "summary": "It is already restored."}
    agent.responses[DEPLOYMENT] = HEALTHY | {"status": status}

    result = run("restore shop --before 5")

    assert result.exit_code == exit_code and "It is already restored." in result.stderr
    assert list(agent.bodies) == [DRY_RESTORE]


def test_interrupted_restore_says_that_it_continues(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    def press_ctrl_c(_seconds: float) -> None:
        raise KeyboardInterrupt

    agent.responses[DEPLOYMENT] = HEALTHY | {"status": "restoring", "ended_at": 0}
    monkeypatch.setattr("time.sleep", press_ctrl_c)

    result = run("restore shop --before 5 --yes")

    assert "the restore continues: watch it with 'swarmlet history shop 6 --follow'" in result.stderr


def test_dry_run_prints_one_json_document(agent: Agent) -> None:
    result = run("restore shop --before 5 --dry-run -o json")

    assert json.loads(result.stdout)["losses"] == [LOSS]
    assert list(agent.bodies) == [DRY_RESTORE]


@pytest.mark.parametrize(
    "options", ["--before 5 --at now", "--before 5 --node a", "--at 2999-01-01", "--volume a --repository b"]
)
def test_contradictory_options_are_a_usage_error(agent: Agent, options: str) -> None:
    assert run(f"restore shop {options} --yes").exit_code == 2
    assert agent.bodies == {}


def test_both_commands_default_to_the_stack_of_the_directory(
    agent: Agent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: a}}")
    monkeypatch.chdir(tmp_path)

    assert run("rollback").stdout.startswith("shop: back to deployment 4, healthy")
    assert run("restore --before 5 --yes").stdout.splitlines()[-1].startswith("shop: restored to")


def test_rollback_of_a_service_names_it_without_its_stack(agent: Agent) -> None:
    assert run("rollback shop.php.8 --to 4").exit_code == 0
    assert agent.bodies == {"POST /v1/stacks/shop/rollback": {"to": 4, "service": "php.8", "accepted_risks": []}}


def test_history_shows_the_deployments_whose_earlier_data_can_be_restored(agent: Agent) -> None:
    lost = a_point("snapshot-6", "snapshot", before_deployment=6, unavailable="Its node is down.")
    agent.responses[TIMELINE] = {"revision": 3, "items": [lost, SNAPSHOT]}
    agent.responses["GET /v1/stacks/shop/deployments"] = {"revision": 3, "items": [HEALTHY, HEALTHY | {"number": 5}]}

    _, sixth, fifth = run("history shop").stdout.splitlines()

    assert "--before" not in sixth and "--before 5" in fifth
