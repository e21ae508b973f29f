"""The table contents of `swarmlet service ls` and `swarmlet ps`."""

from collections.abc import Callable

import pytest
from typer.testing import CliRunner

from swarmlet.api.schema import Listing
from swarmlet.api.schema.services import ServiceState, ServiceView, TaskView
from swarmlet.main.cli import app
from tests.cli.cli_builders import RawPeer, a_task, an_http_response

Table = Callable[[str, Listing[ServiceView] | Listing[TaskView]], list[list[str]]]


@pytest.fixture
def table(raw_peer: Callable[..., RawPeer], monkeypatch: pytest.MonkeyPatch) -> Table:
    """A function that runs a command against a given listing and returns the words of each row."""

    def rows(command: str, listing: Listing[ServiceView] | Listing[TaskView]) -> list[list[str]]:
        monkeypatch.setenv("SWARMLET_ADDR", raw_peer(an_http_response(200, listing.model_dump_json())).address)
        return [line.split() for line in CliRunner().invoke(app, command).stdout.splitlines()[1:]]

    return rows


def a_job(name: str, tasks: int) -> ServiceView:
    return ServiceView(
        id=f"shop.{name}", stack="shop", name=name, image="job:1", mode="replicated-job", desired=tasks, ready=tasks,
        outdated=0, revision="r", ports=[], state=ServiceState.HEALTHY, status="succeeded" if tasks else "scheduled",
    )  # fmt: skip


def test_job_is_shown_as_succeeded_or_scheduled(table: Table) -> None:
    ended, waiting = table("service ls", Listing[ServiceView](revision=3, items=[a_job("once", 2), a_job("daily", 0)]))

    assert ended[:3] == ["shop.once", "succeeded", "2/2"]
    assert waiting[:2] == ["shop.daily", "scheduled"] and "0/0" not in waiting


def test_deliberately_stopped_task_shows_no_exit_code(table: Table) -> None:
    tasks = [a_task("t1", desired="stop", phase="stopped", exit_code=137), a_task("t2", phase="backoff", exit_code=137)]

    stopped, crashed = table("ps", Listing[TaskView](revision=3, items=tasks))

    assert ("137" in stopped, "137" in crashed) == (False, True)


def test_output_of_a_service_with_several_tasks_says_how_to_name_one(
    raw_peer: Callable[..., RawPeer], monkeypatch: pytest.MonkeyPatch
) -> None:
    listing = Listing[TaskView](revision=3, items=[a_task("t1"), a_task("t2", slot=2)])
    monkeypatch.setenv("SWARMLET_ADDR", raw_peer(an_http_response(200, listing.model_dump_json())).address)

    refusal = CliRunner().invoke(app, ["task", "output", "shop.web"]).exception

    assert str(refusal) == "'shop.web' has 2 tasks: specify one, such as shop.web.1 or t1"


def test_top_says_which_tasks_are_near_a_limit(table: Table) -> None:
    tasks = [
        a_task("t1", cpus_used=0.5, cpus_limit=1, memory_used_bytes=2**30),
        a_task("t2", cpus_used=0.018, cpus_limit=0.02),
        a_task("t3", cpus_used=0, memory_used_bytes=60 * 2**20, memory_limit_bytes=64 * 2**20),
    ]

    free, throttled, full = map(" ".join, table("top", Listing[TaskView](revision=3, items=tasks)))

    assert "limit" not in free
    assert "near its CPU limit of 0.02" in throttled
    assert "near its memory limit of 64" in full


@pytest.mark.parametrize(
    ("arguments", "counts"),
    [
        ("shop.web=2", {"shop.web": 2}),
        ("shop.web 2", {"shop.web": 2}),
        ("shop.web=2 shop.db=0", {"shop.web": 2, "shop.db": 0}),
    ],
)
def test_scale_accepts_docker_syntax(arguments: str, counts: dict[str, int], raw_peer: Callable[..., RawPeer]) -> None:
    agent = raw_peer(an_http_response(200, '{"revision": 1}'))

    result = CliRunner().invoke(app, f"scale --detach {arguments}", env={"SWARMLET_ADDR": agent.address})

    assert agent.asked == [f"PATCH /v1/services/{service}" for service in counts]
    assert result.stdout.splitlines() == [
        f"{service}: committed, {count} replicas" for service, count in counts.items()
    ]


@pytest.mark.parametrize(
    "arguments", ["shop.web", "=2", "shop.web=-1", "shop.web=2 shop.db", "shop.web=2 shop.db=1 --dry-run"]
)
def test_invalid_scale_changes_nothing(arguments: str, raw_peer: Callable[..., RawPeer]) -> None:
    agent = raw_peer(an_http_response(200, '{"revision": 1}'))

    result = CliRunner().invoke(app, f"scale {arguments}", env={"SWARMLET_ADDR": agent.address})

    assert (result.exit_code, agent.asked) == (2, [])
