"""Names reach the API exactly as given to the CLI, whatever characters they contain."""

import asyncio
from pathlib import Path

from typer.testing import CliRunner

from swarmlet.client import ApiError
from swarmlet.main.cli import app
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.transaction import Transaction, put
from tests.api.api_builders import a_single_node_agent, an_api, cli_environment

COMPOSE = "services:\n  web: {image: web:1}\n"
ODD_NAMES = ("s?x", "s#x", "s/x", "s%2Fx", "..", "s x", "sü", "s;x", "s+x", "s&x=1")
COMMANDS = (
    "rm",
    "service pause",
    "history",
    "job run",
    "explain",
    "kubernetes export",
)


async def test_name_with_special_characters_reaches_the_api_unchanged(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/stacks/s", json={"compose": COMPOSE})
        environment = cli_environment(api)

        for name in ODD_NAMES:
            for command in COMMANDS:
                argv = [*command.split(), name]
                done = await asyncio.to_thread(CliRunner().invoke, app, argv, env=environment)
                assert isinstance(done.exception, ApiError), argv
                assert f"'{name}'" in str(done.exception), argv

        assert (await api.get("/v1/stacks/s")).status == 200


async def test_a_service_may_have_capitals_and_dots(tmp_path: Path) -> None:
    compose = "services:\n  App.worker: {image: a, ports: ['80:80']}\n  php.8: {image: b}\n"
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        deployed = await api.put("/v1/stacks/shop", json={"compose": compose})
        assert deployed.status == 200, await deployed.text()
        service = ServiceId("shop.App.worker")
        stored = agent.consensus.replica.state.services[service].value
        task = Task(
            id=TaskId("0" * 12),
            service=service,
            slot=2,
            node=NodeId("a"),
            revision=stored.revision,
            template=stored.spec.template,
            created_at=0.0,
        )
        await agent.consensus.submit(Transaction((), (put(task.key, task),)))
        environment = cli_environment(api)

        async def output(*argv: str) -> str:
            done = await asyncio.to_thread(CliRunner().invoke, app, argv, env=environment)
            assert done.exit_code == 0, (argv, done.output, done.exception)
            return done.output

        assert "shop.App.worker" in await output("service", "ls")
        assert task.id in await output("ps", "shop.App.worker")
        assert task.id in await output("ps", "shop.App.worker.2")
        assert task.id not in await output("ps", "shop.php.8")
        assert "name: app-worker" in await output("kubernetes", "export", "shop")
