"""`PUT /v1/dry-run/stacks/X` and `swarmlet plan`: the agent predicts the outcome of a deploy."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import click.testing
import pytest
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from swarmlet.api.agent_context import AGENT
from swarmlet.compose import ComposeInputs, ComposeSource, parse_stack
from swarmlet.features.deployments.plan import dry_run as plan
from swarmlet.features.nodes.routes import nodes
from swarmlet.main.cli import app
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.images import UNBUILT_DIGEST
from swarmlet.model.objects import Task
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.controllers.stacks import dry_run
from tests.api.api_builders import NODE, a_single_node_agent, an_api, cli_environment
from tests.compose.compose_builders import a_project_without_content

REAL = sorted((Path(__file__).parents[3] / "compose" / "data" / "real").glob("*.yaml"))
WEB = "services:\n  web:\n    image: web:1\n    deploy: {replicas: 2}\n    ports: ['8080:80']\n"
KEPT = "secret shop:key, owner 0:0, mode 0444, contents (hidden)"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[TestClient[Any, Any]]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await agent.consensus.read_barrier()
        agent.membership.publish(
            FACTS_KEY, NodeFacts(name="node1", version="0", runtime="fake", cpus=8, memory_bytes=2**33)
        )
        yield client


async def planned(api: TestClient[Any, Any], compose: str, stack: str = "shop", **more: object) -> Any:
    response = await api.put(f"/v1/dry-run/stacks/{stack}", json={"compose": compose, **more})
    return await response.json()


async def command(api: TestClient[Any, Any], *arguments: str) -> click.testing.Result:
    environment = cli_environment(api) | {"HOME": "/home/me"}
    return await asyncio.to_thread(CliRunner().invoke, app, list(arguments), env=environment)


async def test_plan_of_a_new_stack_lists_its_tasks_and_images(api: TestClient[Any, Any]) -> None:
    plan = await planned(api, WEB)

    (service,) = plan["services"]
    assert (plan["changes"], plan["settled"], service["action"], service["tasks_after"]) == (True, True, "add", 2)
    assert [(task["action"], task["service"], task["slot"], task["node"]) for task in plan["tasks"]] == [
        ("create", "shop.web", 1, "node1"),
        ("create", "shop.web", 2, "node1"),
    ]
    assert plan["images"] == [{"image": "web:1", "nodes": ["node1"], "pull_policy": "missing"}]


async def test_a_change_that_takes_too_many_steps_is_no_failure(
    api: TestClient[Any, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dry_run, "PASSES_MAX", 1)
    file = tmp_path / "compose.yaml"
    file.write_text(WEB)

    done = await command(api, "plan", "shop", "-f", str(file))

    assert done.exit_code == 0
    assert "only the first steps are shown, the rollout is too long to simulate" in done.stdout


async def test_a_global_job_with_a_schedule_is_called_scheduled(api: TestClient[Any, Any], tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(
        "services:\n  sweep: {image: 'work:1', deploy: {mode: global-job}, x-swarmlet: {job: {schedule: '@daily'}}}\n"
    )

    table = (await command(api, "plan", "shop", "-f", str(file))).stdout

    assert " scheduled " in table and "0/0" not in table


async def test_plan_shows_a_jobs_completions(api: TestClient[Any, Any], tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(
        "services:\n"
        "  nightly: {image: 'work:1', deploy: {replicas: 2}, x-swarmlet: {job: {schedule: '@daily'}}}\n"
        "  once: {image: 'work:1', deploy: {replicas: 3}, x-swarmlet: {job: {}}}\n"
    )

    table = (await command(api, "plan", "shop", "-f", str(file))).stdout.splitlines()

    (nightly,) = (line for line in table if "shop.nightly" in line)
    (once,) = (line for line in table if "shop.once" in line)
    assert " scheduled " in nightly and " 3/3 " in once
    assert table[-1] == "shop: services: 2 to add; tasks: 3 created"


async def test_a_plan_writes_nothing(api: TestClient[Any, Any]) -> None:
    before = (await api.get("/v1/stacks")).headers["Swarmlet-Revision"]

    await planned(api, WEB)

    after = await api.get("/v1/stacks")
    assert (await after.json())["items"] == []
    assert after.headers["Swarmlet-Revision"] == before


async def test_plan_shows_changes_field_by_field(api: TestClient[Any, Any]) -> None:
    compose = WEB + "    secrets: [key]\nsecrets: {key: {file: key}}\n"
    await api.put("/v1/stacks/shop", json={"compose": compose, "contents": {"key": "aHVudGVyMg=="}})

    plan = await planned(api, compose.replace("web:1", "web:2"), contents={"key": "c2VjcmV0"})

    (service,) = plan["services"]
    assert (service["action"], service["replaces_tasks"]) == ("change", True)
    assert [(field["key"], field["before"], field["after"]) for field in service["fields"]] == [
        ("image", "web:1", "web:2"),
        ("files./run/secrets/key", KEPT, f"{KEPT}, another"),
    ]
    assert "aHVudGVyMg" not in json.dumps(plan) and "c2VjcmV0" not in json.dumps(plan)


async def test_plan_of_an_unchanged_stack_has_no_changes(api: TestClient[Any, Any]) -> None:
    await api.put("/v1/stacks/shop", json={"compose": WEB})

    plan = await planned(api, WEB)

    assert (plan["changes"], [service["action"] for service in plan["services"]]) == (False, ["unchanged"])


@pytest.mark.parametrize(
    "compose",
    [
        "services:\n  web: {image: x, prots: []}\n",
        "services:\n  web: {image: x, ports: ['8080:80']}\n",
        "services:\n  web: {build: .}\n",
        "services:\n  a: {image: x, depends_on: [b]}\n  b: {image: x, depends_on: [a]}\n",
    ],
    ids=["unknown key", "port conflict", "unbuilt", "cycle"],
)
async def test_plan_and_deploy_reject_with_the_same_error(api: TestClient[Any, Any], compose: str) -> None:
    await api.put("/v1/stacks/taken", json={"compose": WEB})

    plan = await api.put("/v1/dry-run/stacks/shop", json={"compose": compose})
    deploy = await api.put("/v1/stacks/shop", json={"compose": compose})

    assert plan.status == deploy.status >= 400
    assert await plan.json() == await deploy.json()


async def test_plan_reports_unplaceable_tasks_with_the_reason(api: TestClient[Any, Any], tmp_path: Path) -> None:
    reserved = "{replicas: 3, resources: {reservations: {cpus: 4}}}"
    compose = WEB.replace("{replicas: 2}", reserved)

    plan = await planned(api, compose)
    (tmp_path / "compose.yaml").write_text(compose)
    shown = await command(api, "plan", "shop", "-f", str(tmp_path / "compose.yaml"))

    (service,) = plan["services"]
    assert (plan["settled"], service["tasks_after"], service["desired"]) == (False, 2, 3)
    assert "1 of 3 tasks" in service["problem"]
    assert service["per_node"].keys() == {"node1"}
    assert (shown.exit_code, "it would not converge to the desired state" in shown.stdout) == (1, True)
    assert f"node1: {service['per_node']['node1']}" in shown.stdout


async def test_plan_reports_preempted_tasks_of_other_stacks(api: TestClient[Any, Any], tmp_path: Path) -> None:
    reserved = "services:\n  {name}:\n    image: x\n    deploy: {{resources: {{reservations: {{cpus: {cpus}}}}}}}\n"
    two = reserved.format(name="low", cpus=3) + "    scale: 2\n"
    await api.put("/v1/stacks/lesser", json={"compose": two})
    lesser = api.app[AGENT].consensus.replica.state.services[ServiceId("lesser.low")].value
    for slot in (1, 2):
        task = Task(
            id=TaskId(f"t{slot}"), service=lesser.id, slot=slot, node=NODE, revision=lesser.revision,
            template=lesser.spec.template, created_at=1.0,
        )  # fmt: skip
        await api.app[AGENT].consensus.submit(Transaction((), (put(task.key, task),)))
    (tmp_path / "compose.yaml").write_text(reserved.format(name="high", cpus=7) + "    x-swarmlet: {priority: 9}\n")

    plan = json.loads((await command(api, "plan", "shop", "-f", str(tmp_path / "compose.yaml"), "-o", "json")).stdout)
    table = (await command(api, "plan", "shop", "-f", str(tmp_path / "compose.yaml"))).stdout

    assert [(task["service"], task["node"]) for task in plan["tasks"]] == [("shop.high", "node1")]
    displaced = sorted((stack["action"], stack["task"], stack["node"]) for stack in plan["other_stacks"])
    assert displaced == [("stop", "t1", "node1"), ("stop", "t2", "node1")]
    assert [line.strip() for line in table.splitlines() if "another stack" in line] == [
        f"lesser.low, another stack: 2 tasks would stop on node1 ({plan['other_stacks'][0]['reason']})"
    ]


async def test_detailed_exitcode_signals_changes(api: TestClient[Any, Any], tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(WEB)

    plain = await command(api, "plan", "shop", "-f", str(file))
    detailed = await command(api, "plan", "shop", "-f", str(file), "--detailed-exitcode")
    await api.put("/v1/stacks/shop", json={"compose": WEB})
    nothing = await command(api, "plan", "shop", "-f", str(file), "--detailed-exitcode")

    assert (plain.exit_code, detailed.exit_code, nothing.exit_code) == (0, 2, 0)
    assert nothing.stdout.endswith("shop: nothing to do\n")


@pytest.mark.parametrize("path", REAL, ids=lambda path: path.stem)
async def test_plan_of_a_real_stack_is_correct(api: TestClient[Any, Any], tmp_path: Path, path: Path) -> None:
    await api.patch("/v1/policies/_cluster", json={"level": "privileged"})
    declared = declared_in(path, tmp_path)
    placed = {name: service for name, service in declared.items() if not service.placement.platform.startswith("wasi")}
    arguments = ("plan", "real", "-f", str(tmp_path / "compose.yaml"))

    table = await command(api, *arguments)
    plan = json.loads((await command(api, *arguments, "--output", "json")).stdout)

    assert table.exit_code == (0 if placed == declared else 1)
    assert [service["name"] for service in plan["services"]] == sorted(declared)
    assert {service["name"] for service in plan["services"] if service["problem"]} == declared.keys() - placed.keys()
    assert len(plan["tasks"]) == sum(service.replicas for service in placed.values())
    assert (plan["changes"], plan["settled"]) == (True, placed == declared)
    assert {image["image"] for image in plan["images"]} == {service.template.image for service in placed.values()}
    lines = table.stdout.splitlines()
    for name, service in declared.items():
        (line,) = (line for line in lines if line.startswith("+") and f" real.{name} " in line)
        assert f" {service.replicas if name in placed else 0}/{service.replicas} " in line
        assert service.template.image.replace(f"@{UNBUILT_DIGEST}", " (to be built)") in line
        assert line.endswith("+node1") is (name in placed)
    if path.stem == "postgresql-pgadmin":  # its passwords are variables, which are empty here
        risks = {lines.pop().split()[1] for _ in declared}
        assert risks == {"opens-access:real.pgadmin", "opens-access:real.postgres"}
    message = f"real: services: {len(declared)} to add; tasks: {len(plan['tasks'])} created"
    assert lines[-1] == (message if placed == declared else f"{message}; it would not converge to the desired state")
    assert UNBUILT_DIGEST not in table.stdout
    assert "hush-hush" not in table.stdout and "aHVzaC1odXNo" not in json.dumps(plan)


def declared_in(path: Path, folder: Path) -> Mapping[str, ServiceSpec]:
    """Copy the stack and its files into `folder`, and parse it as a plan does before its images are built."""
    (folder / "db").mkdir()
    (folder / "db/password.txt").write_text("hush-hush")
    (folder / "compose.yaml").write_text(path.read_text())
    variables = {"HOME": "/home/me", "PLEX_MEDIA_PATH": "/srv/media"}
    given = ComposeInputs(
        sources=(ComposeSource("compose.yaml", path.read_text()),),
        variables=variables,
        folder=str(folder),
        contents={"db/password.txt": "aHVzaC1odXNo"},
        **a_project_without_content(),
    )
    incomplete = parse_stack("real", given)
    blank_lines = [f"{blank.name}=" for blank in incomplete.variable_use.blanks]
    (folder / ".env").write_text("\n".join(["PLEX_MEDIA_PATH=/srv/media", *blank_lines]))
    builds = incomplete.builds
    parsed = parse_stack("real", replace(given, built=dict.fromkeys(builds, UNBUILT_DIGEST)))
    for dockerfile in (folder / build.context / (build.dockerfile or "Dockerfile") for build in builds.values()):
        dockerfile.parent.mkdir(parents=True, exist_ok=True)
        dockerfile.touch()
    for mounted in (folder / mount.path for mount in parsed.relative_mounts if not mount.volume):
        mounted.parent.mkdir(exist_ok=True)
        mounted.touch()
    return parsed.spec.services


def test_all_real_stacks_are_here() -> None:
    assert len(REAL) == 19


@pytest.mark.parametrize(
    ("resource", "name"), [(plan, "simulate_deploy"), (nodes, "plan_rebalance")], ids=["plan", "rebalance"]
)
async def test_plan_and_rebalance_run_off_the_event_loop(
    api: TestClient[Any, Any], monkeypatch: pytest.MonkeyPatch, resource: object, name: str
) -> None:
    look, threads = getattr(resource, name), []

    def noted(*given: Any) -> Any:
        threads.append(threading.current_thread())
        return look(*given)

    monkeypatch.setattr(resource, name, noted)
    await planned(api, WEB)
    await api.post("/v1/dry-run/rebalance")

    assert threads and threading.current_thread() not in threads
