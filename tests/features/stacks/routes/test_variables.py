"""Stored variables against a real agent: commands, deploys, inheritance and storage."""

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from swarmlet.api.agent_context import AgentContext
from swarmlet.main.cli import app
from swarmlet.model.ids import ServiceId
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.stack_variables import STACK_VARIABLES, StackVariables
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission.limits import measure_stored_bytes
from swarmlet.workloads.encryption.templates import decrypt_spec
from tests.api.api_builders import a_single_node_agent, an_api, cli_environment

COMPOSE = """
name: shop
services:
  web: {image: "web:1", environment: {A: "${A:?}", B: "${B:-}", C: null}}
"""
VALUE = "hush-hush-hush"
AGE_RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"


class Cluster:
    def __init__(self, agent: AgentContext, api: TestClient[Any, Any]) -> None:
        self.agent, self.api, self.state = agent, api, agent.consensus.replica.state

    async def run(self, line: str, stdin: str = "", **environment: str) -> str:
        """Run a command, and return all its output and its failure."""
        invoke = partial(CliRunner().invoke, app, line, input=stdin, env=cli_environment(self.api) | environment)
        result = await asyncio.to_thread(invoke)
        return result.output if result.exit_code == 0 else f"FAILED {result.exception} {result.output}"

    async def reveal(self, stack: str = "shop") -> dict[str, str]:
        items = (await (await self.api.get(f"/v1/stacks/{stack}/env/values")).json())["items"]
        return {item["name"]: item["value"] for item in items}

    async def submit(self, transaction: Transaction) -> None:
        assert (await self.agent.consensus.submit(transaction)).succeeded

    @property
    def stored(self) -> Versioned[StackVariables]:
        return self.state.tables[STACK_VARIABLES].objects["shop"]

    @property
    def environment(self) -> dict[str, str]:
        web = self.state.services[ServiceId("shop.web")].value
        return decrypt_spec(self.state, self.agent.vault, web.id, web.spec).template.environment


@pytest_asyncio.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """A cluster without stacks, and a project in the current directory."""
    (project := tmp_path / "project").mkdir()
    (project / "compose.yaml").write_text(COMPOSE)
    monkeypatch.chdir(project)
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        yield Cluster(agent, api)


async def test_values_come_from_arguments_standard_input_and_a_file(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "env").write_text("A=file\nD='$x y'\n")

    output = await cluster.run(f"env set --stack shop A=a=b B C= --file {tmp_path}/env", "two\nlines\n")

    assert output == "shop: set A, B, C, D; this takes effect at the next deploy, or now if it follows Git\n"
    assert await cluster.reveal() == {"A": "a=b", "B": "two\nlines", "C": "", "D": "$x y"}
    assert "a=b" in await cluster.run("env ls --stack shop --reveal")
    assert "is empty" in await cluster.run("env set --stack shop A")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("B=1\n\nnot a variable", "line 3: this line is not a valid variable"),
        ("B='1\n2'\nC=pa$word", "line 3: a $ in C refers to a variable that is not set above"),
        ("B=1\nC=${D:?}", "line 2: C: "),
        ("B=1\nCOMPOSE_PROJECT_NAME=shop", "line 2: cannot store 'COMPOSE_PROJECT_NAME'"),
        ("B=1\nA=new", "another value is stored for A (line 2)"),
    ],
)
async def test_env_file_with_a_bad_line_stores_nothing(cluster: Cluster, text: str, error: str) -> None:
    await cluster.api.patch("/v1/stacks/shop/env", json={"values": {"A": "old"}})

    response = await cluster.api.patch("/v1/stacks/shop/env", json={"env_file": text})

    assert (await response.json())["detail"].startswith(error)
    assert await cluster.reveal() == {"A": "old"}


async def test_env_file_may_repeat_stored_values_and_never_reads_the_agents_environment(cluster: Cluster) -> None:
    await cluster.api.patch("/v1/stacks/shop/env", json={"values": {"A": "old", "B": "kept"}})

    await cluster.api.patch("/v1/stacks/shop/env", json={"env_file": "A=old\r\nPATH\r\nC=${PATH:-none}-$A"})

    assert await cluster.reveal() == {"A": "old", "B": "kept", "C": "none-old"}


async def test_value_takes_precedence_over_the_env_file(cluster: Cluster) -> None:
    await cluster.api.patch("/v1/stacks/shop/env", json={"values": {"A": "old"}})

    await cluster.api.patch("/v1/stacks/shop/env", json={"env_file": "A=file\nB=file", "values": {"A": "new"}})

    assert await cluster.reveal() == {"A": "new", "B": "file"}


async def test_generating_again_changes_nothing(cluster: Cluster) -> None:
    await cluster.run("env set --stack shop --generate A --generate B")
    stored, values = cluster.stored, await cluster.reveal()

    assert "nothing changed" in await cluster.run(f"env set --stack shop --generate A B={values['B']}")
    assert cluster.stored == stored
    assert len(values["A"]) == 64 and values["A"] != values["B"]


async def test_shell_overrides_stored_variables_which_complete_dot_env(cluster: Cluster) -> None:
    await asyncio.to_thread(Path(".env").write_text, "A=file\nB=\nC=file-${B}\n")
    await cluster.run("env set --stack shop A=stored B=stored")

    output = await cluster.run("deploy --detach", A="shell")

    assert cluster.environment == {"A": "shell", "B": "stored", "C": "file-stored"}
    assert "warning" not in output


@pytest.mark.parametrize("env_file", [".env", "./.env", "[{path: .env, required: false}]"])
async def test_stored_variables_stand_in_for_a_missing_dot_env(cluster: Cluster, env_file: str) -> None:
    compose = f"name: shop\nservices: {{web: {{image: 'web:1', env_file: {env_file}}}}}\n"
    await asyncio.to_thread(Path("compose.yaml").write_text, compose)
    await cluster.run(f"env set --stack shop A={VALUE} 'B=$x # y'")

    await cluster.run("deploy --detach")

    assert cluster.environment == {"A": VALUE, "B": "$x # y"}
    assert VALUE not in await cluster.run("history --source shop --reveal")
    assert await cluster.run("history --source shop --file compose.yaml") == compose


async def deploy_with_dot_env(cluster: Cluster) -> str:
    """Deploy files whose variables come from a `.env` that is then deleted, and return the Compose file."""
    environment = "{A: $A, B: '${B:-default}', C: null, EMPTY: $EMPTY, NEVER: '${NEVER:-}'}"
    compose = f"name: shop\nservices: {{web: {{image: 'web:1', environment: {environment}}}}}\n"
    await asyncio.to_thread(Path("compose.yaml").write_text, compose)
    await asyncio.to_thread(Path(".env").write_text, f"A={VALUE}\nB=b\nC=c\nEMPTY=\n")
    assert "changed: shop.web" in await cluster.run("deploy --detach")
    await asyncio.to_thread(Path(".env").unlink)
    return compose


async def test_deploy_that_loses_the_value_of_a_variable_is_refused(cluster: Cluster) -> None:
    compose = await deploy_with_dot_env(cluster)

    outputs = [await cluster.run(line) for line in ("plan", "deploy --detach")]
    outputs.append(await (await cluster.api.put("/v1/stacks/shop", json={"compose": compose})).text())

    for output in outputs:
        assert "would lose the values of A, B, C," in output and "'swarmlet env set --stack shop --file .env'" in output
        assert VALUE not in output
    assert cluster.environment["A"] == VALUE


async def test_variable_may_be_emptied_on_purpose_or_no_longer_be_used(cluster: Cluster) -> None:
    compose = await deploy_with_dot_env(cluster)
    await cluster.run("env set --stack shop A=")
    await cluster.run("env unset --stack shop --use-default B")

    await cluster.run("deploy shop -f - --detach", compose.replace("C: null, ", ""))

    assert cluster.environment == {"A": "", "B": "default", "EMPTY": "", "NEVER": ""}


async def test_project_keeps_its_declared_name_when_a_required_variable_is_only_stored(cluster: Cluster) -> None:
    compose = COMPOSE.replace('"web:1"', '"web:${A:?}", ports: ["${PORT:?}:80"]') + "include: ['${MORE:?}']\n"
    await asyncio.to_thread(Path("more.yaml").write_text, "services: {db: {image: 'db:1'}}")
    await asyncio.to_thread(Path("compose.yaml").write_text, compose)
    await cluster.run("env set --stack shop A=1 PORT=8080 MORE=more.yaml")

    assert "changed: shop.db, shop.web" in await cluster.run("deploy --detach")


async def test_agent_fills_in_variables_and_secrets_as_the_cli_does(cluster: Cluster) -> None:
    compose = COMPOSE.replace("image:", "secrets: [key], image:") + "secrets: {key: {environment: KEY}}\n"
    await cluster.run(f"env set --stack shop A=stored B=stored C=stored KEY={VALUE}")

    response = await cluster.api.put("/v1/stacks/shop", json={"compose": compose, "variables": {"B": "sent"}})

    assert response.status == 200, await response.text()
    assert cluster.environment == {"A": "stored", "B": "sent", "C": "stored"}
    assert await cluster.run("secret reveal shop:key") == VALUE
    assert "nothing changed" in await cluster.run("deploy shop -f - --detach", compose, B="sent")


async def test_values_are_in_no_listing_plan_source_or_stored_object(cluster: Cluster) -> None:
    await cluster.run(f"env set --stack shop A={VALUE}-old")
    await cluster.run("deploy --detach")
    commands = (
        f"env set --stack shop A={VALUE} --dry-run",
        f"env set --stack shop A={VALUE}",
        "env ls --stack shop -o json",
    )

    outputs = [await cluster.run(line) for line in (*commands, "history --source shop", "plan -o json")]

    assert not [output for output in outputs[:-1] if output.startswith("FAILED")]
    assert "environment.A" in outputs[-1]
    assert VALUE not in "".join(outputs)
    assert VALUE.encode() not in b"".join(cluster.agent.consensus.store.view().snapshot_chunks())


async def test_file_is_read_without_an_agent_until_it_needs_a_variable(cluster: Cluster, tmp_path: Path) -> None:
    offline = partial(cluster.run, SWARMLET_ADDR=f"unix://{tmp_path}/absent.sock")

    assert "no service has 'build'" in await offline("image build", A="a", B="b", C="c")
    assert "compose.yaml" in await offline("config --quiet", A="a")
    assert "cannot connect" in await offline("image build")


async def test_clone_gets_the_variables_that_were_not_set_for_it(cluster: Cluster) -> None:
    await cluster.run("env set --stack shop A=parent B=parent")
    await cluster.run("env set --stack copy B=own")
    await cluster.run("deploy --detach")

    await cluster.run("preview create shop copy --detach")
    await cluster.run("env set --stack copy --generate A")

    assert await cluster.reveal("copy") == {"A": "parent", "B": "own"}


async def test_clone_reads_neither_later_values_nor_those_of_the_next_stack_with_that_name(cluster: Cluster) -> None:
    await cluster.run("env set --stack shop A=old")
    await cluster.run("deploy --detach")
    await cluster.run("preview create shop copy --detach")

    await cluster.run("env set --stack shop A=rotated B=added")
    assert await cluster.reveal("copy") == {"A": "old"}
    await cluster.api.delete("/v1/stacks/shop")
    await cluster.run("env set --stack shop C=unrelated")
    assert await cluster.reveal("copy") == {"A": "old"}


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("shop COMPOSE_FILE=/etc/passwd", "cannot store 'COMPOSE_FILE'"),
        ("shop --generate COMPOSE_ENV_FILES", "cannot store 'COMPOSE_ENV_FILES'"),
        ("shop 1A=x", "cannot store '1A'"),
        ("Shop A=x", "no stack can be deployed"),
        ("rehearsal--shop-1 A=x", "no stack can be deployed"),
        pytest.param("shop A=" + "x" * (128 << 10), "131,072 bytes", id="too large"),
        pytest.param("shop " + " ".join(f"A{number}=" for number in range(501)), "500 variables", id="too many"),
    ],
)
async def test_invalid_change_stores_nothing(cluster: Cluster, arguments: str, error: str) -> None:
    assert error in await cluster.run(f"env set --stack {arguments}")
    assert not cluster.state.tables[STACK_VARIABLES].objects


async def test_viewer_lists_names_but_neither_reads_nor_sets_values(cluster: Cluster) -> None:
    await cluster.run(f"env set --stack shop A={VALUE}")
    response = await cluster.api.post("/v1/access/tokens", json={"name": "v", "role": "viewer", "stacks": ["shop"]})
    headers = {"Authorization": f"Bearer {(await response.json())['credential']}"}

    listing = await (await cluster.api.get("/v1/stacks/shop/env", headers=headers)).text()

    assert json.loads(listing)["items"][0]["name"] == "A" and VALUE not in listing
    assert (await cluster.api.get("/v1/stacks/shop/env/values", headers=headers)).status == 403
    assert (await cluster.api.patch("/v1/stacks/shop/env", json={}, headers=headers)).status == 403


@pytest.mark.parametrize("is_deployed", [False, True])
async def test_variables_are_charged_to_their_stack_and_removed_with_it(cluster: Cluster, is_deployed: bool) -> None:
    await cluster.run("env set --stack shop A=" + "x" * 10_000)
    assert measure_stored_bytes(cluster.state, cluster.agent.consensus.store, "shop") > 10_000
    if is_deployed:
        assert "changed: shop.web" in await cluster.run("deploy --detach")

    assert "shop: removed" in await cluster.run("rm shop --yes")
    assert not cluster.state.tables[STACK_VARIABLES].objects


async def test_key_rotation_keeps_the_values_and_their_time(cluster: Cluster) -> None:
    await cluster.run(f"env set --stack shop A={VALUE}")
    before = cluster.stored.value
    for recipients in ([AGE_RECIPIENT], []):  # a former recipient knows the data key
        assert (await cluster.api.put("/v1/recipients", json={"recipients": recipients})).ok

    while step := cluster.agent.vault.plan_key_maintenance(cluster.state):
        await cluster.submit(step)

    after = cluster.stored.value
    assert before.values and after.values and after.values.by != before.values.by
    assert after.changed_at == before.changed_at
    assert await cluster.reveal() == {"A": VALUE}


async def test_lost_values_stop_deploys_until_each_is_set_or_unset(cluster: Cluster) -> None:
    await cluster.run("env set --stack shop A=a B=b")
    await cluster.submit(cluster.stored.build_update(values=Ciphertext(by=DataKeyId("lost"), text="AAAA")))

    await cluster.run("env set --stack shop A=again")

    assert "has lost B in a restore" in await cluster.run("deploy --detach")
    await cluster.run("env unset --stack shop B --yes")
    await cluster.run("deploy --detach")
    assert cluster.environment == {"A": "again", "B": ""}
