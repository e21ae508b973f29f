"""A rejected change reports every problem, as data and as text, with its position in the right file."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema import ProblemType
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.main import cli as main
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.objects import Node, NodeStatus, Task
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Put, Transaction, put
from swarmlet.workloads.admission import not_found_error
from tests.api.api_builders import NODE, a_single_node_agent, an_api, cli_environment

Api = TestClient[Any, Any]
TAKEN = "services:\n  web: {image: 'web:1', ports: ['8080:80']}\n"
BASE = "services:\n  front:\n    image: web:1\n    ports:\n      - 9000:90\n      - 8080:80\n"


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[AgentContext]:
    async with a_single_node_agent(tmp_path) as agent:
        await agent.consensus.read_barrier()
        agent.membership.publish(
            FACTS_KEY, NodeFacts(name="node1", version="0", runtime="fake", cpus=8, memory_bytes=2**33)
        )
        yield agent


@pytest.fixture
async def api(server: AgentContext) -> AsyncIterator[Api]:
    async with an_api(server) as client:
        yield client


async def typed(api: Api, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    """Run a command through the real entry point, which prints errors, and return its exit status."""
    for name, value in cli_environment(api).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("sys.argv", ["swarmlet", *arguments])
    with pytest.raises(SystemExit) as ended:
        await asyncio.to_thread(main.main)
    return int(ended.value.code or 0)


async def test_port_conflict_points_to_the_line_in_the_extended_file(api: Api) -> None:
    await api.put("/v1/stacks/taken", json={"compose": TAKEN})
    compose = "services:\n  web:\n    extends: {file: parts/base.yaml, service: front}\n"

    refused = await api.put("/v1/stacks/shop", json={"compose": compose, "files": {"parts/base.yaml": BASE}})

    problem = await refused.json()
    (refusal,) = problem["refusals"]
    assert refused.status == 409
    assert (refusal["rule"], refusal["object"], refusal["key"]) == ("port-taken", "services/shop.web", "ports.8080")
    assert (refusal["file"], refusal["line"], refusal["column"]) == ("parts/base.yaml", 6, 9)
    assert (problem["file"], problem["line"]) == ("parts/base.yaml", 6)
    assert problem["detail"].startswith("parts/base.yaml:6:9: 'shop.web' cannot use port 8080: it is published by")


async def test_conflicts_are_reported_in_file_order(api: Api) -> None:
    await api.put("/v1/stacks/taken", json={"compose": TAKEN.replace("['8080:80']", "['8080:80', '8081:81']")})
    compose = "services:\n  z: {image: x, ports: ['8080:1']}\n  a: {image: x, ports: ['9000:1', '8081:1']}\n"

    refused = await api.put("/v1/stacks/shop", json={"compose": compose})

    messages = [(refusal["line"], refusal["object"], refusal["key"]) for refusal in (await refused.json())["refusals"]]
    assert messages == [(2, "services/shop.z", "ports.8080"), (3, "services/shop.a", "ports.8081")]


async def test_each_problem_is_printed_on_its_own_line(
    api: Api, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text("services:\n" + "".join(f"  s{number}: {{image: x, prots: []}}\n" for number in range(10)))

    status = await typed(api, monkeypatch, "deploy", "shop", "-f", str(file))

    lines = [line for line in capsys.readouterr().err.splitlines() if line.startswith("swarmlet: ")]
    assert status == 1
    assert [line.split(": ")[1] for line in lines] == [f"compose.yaml:{number + 2}:18" for number in range(10)]
    assert all("write 'ports' instead" in line for line in lines)


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "stacks/shop", {"compose": TAKEN.replace("8080", "8081")}),
        ("DELETE", "stacks/taken", None),
        ("PATCH", "services/taken.web", {"replicas": 3}),
        ("POST", "services/taken.web/restart", None),
        ("PATCH", "services/taken.web", {"replicas": 20_000}),
        ("PATCH", "services/nobody", {"replicas": 1}),
        ("POST", "stacks/taken/rollback", {"service": "web"}),
        ("POST", "jobs/taken.web/runs", {}),
        ("PUT", "voters", {"voters": []}),
    ],
)
async def test_a_dry_run_writes_nothing_and_is_refused_like_the_change(
    api: Api, method: str, path: str, body: dict[str, object] | None
) -> None:
    await api.put("/v1/stacks/taken", json={"compose": TAKEN})
    before = (await api.get("/v1/stacks")).headers["Swarmlet-Revision"]

    tried = await api.request(method, f"/v1/dry-run/{path}", json=body)

    after = (await api.get("/v1/stacks")).headers["Swarmlet-Revision"]
    done = await api.request(method, f"/v1/{path}", json=body)
    assert (after, tried.status) == (before, done.status)
    if done.status >= 400:
        assert await tried.json() == await done.json()
    else:
        assert (await tried.json())["changes"] is True


@pytest.mark.parametrize(
    ("path", "kind"), [("/v1/no-such-route", ProblemType.UNKNOWN_ROUTE), ("/v1/stacks/none", ProblemType.OTHER)]
)
async def test_unknown_route_differs_from_an_unknown_object(api: Api, path: str, kind: ProblemType) -> None:
    response = await api.get(path)

    assert (response.status, (await response.json())["type"]) == (404, kind)


async def test_drain_dry_run_reports_unplaceable_tasks(
    api: Api, server: AgentContext, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    await api.put("/v1/stacks/taken", json={"compose": TAKEN})
    web = server.consensus.replica.state.services[ServiceId("taken.web")].value
    node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=1.0)
    task = Task(
        id=TaskId("t1"),
        service=web.id,
        slot=1,
        node=NODE,
        revision=web.revision,
        template=web.spec.template,
        created_at=1.0,
    )
    await server.consensus.submit(Transaction((), (put(node.key, node), put(task.key, task))))
    capsys.readouterr()

    status = await typed(api, monkeypatch, "machine", "drain", "node1", "--dry-run", "--output", "json")

    reported = json.loads(capsys.readouterr().out)
    (service,) = reported["services"]
    assert (status, reported["settled"], service["id"]) == (1, False, "taken.web")
    assert service["problem"]
    assert (await (await api.get("/v1/nodes/node1")).json())["cordoned"] is False


async def test_rejection_based_on_stale_state_is_re_evaluated(server: AgentContext) -> None:
    """This agent does not yet know the service that another agent has just acknowledged."""
    judged: list[int] = []

    def scale(_state: ClusterState) -> Transaction:
        judged.append(len(judged))
        if len(judged) == 1:
            raise not_found_error("service", "services/shop.web", "shop.web", [])
        return Transaction((), (Put("kv/scaled", b"yes"),))

    await commit_change(server, scale, lambda _transaction: None)

    assert judged == [0, 1]


async def test_rejection_based_on_local_state_stands_without_a_leader(
    server: AgentContext, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the CLI could not tell whether the change was applied."""

    async def nobody_answers(_timeout_s: float = 0.0) -> int:
        raise NoLeader(5.0, "it did not respond in time")

    monkeypatch.setattr(server.consensus, "read_barrier", nobody_answers)

    refused = await api.patch("/v1/services/shop.web", json={"replicas": 2})

    assert (refused.status, (await refused.json())["refusals"][0]["rule"]) == (404, "unknown-service")
