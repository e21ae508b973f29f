"""The official MCP client, scripted as a coding agent, fixes the guestbook."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import jsonschema
import pytest
from mcp import Client, StdioServerParameters
from mcp.types import TextContent

from lab.cluster import ApiFailure, fetch_body
from lab.distribution import CantBeHad
from lab.projects import GUESTBOOK_PORT, GuestbookProject
from lab.upstream import Upstream, stand_ins
from lab.volumes import volume_cluster

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]
PASSWORD, MAIL_KEY = "planted-password-41c7", "planted-key-9d02"
FIX = 'names = [name for (name,) in query("SELECT name FROM guests ORDER BY id")]'
BUG = 'print("connecting with", PASSWORD, flush=True)\n    ' + FIX.replace("SELECT name", "SELECT nmae")
READING = ["status", "diagnose", "logs", "activity", "history", "source", "plan"]


class CodingAgent:
    """A client that fails on any planted secret in a response."""

    def __init__(self, client: Client, token: str) -> None:
        self.client, self._secrets = client, (PASSWORD, MAIL_KEY, token)

    async def call(self, tool: str, *, fails: bool = False, **arguments: object) -> str:
        result = await self.client.call_tool(tool, arguments)
        text = "\n".join(part.text for part in result.content if isinstance(part, TextContent))
        assert bool(result.is_error) == fails, text
        assert not any(secret in text for secret in self._secrets), text
        return text


@asynccontextmanager
async def connect(project: GuestbookProject, *options: str) -> AsyncIterator[CodingAgent]:
    agent, name = project.cluster.agents[0], "agent" + "".join(options).replace("--", "-")
    scope = {"stacks": ["guestbook", "guestbook-fix*"], "permissions": ["exec"]}
    token = agent.request("POST", "/v1/access/tokens", {"name": name, "role": "deployer", **scope})["credential"]
    environment = {**os.environ, **agent.environment, **project.environment}
    environment |= {"SWARMLET_ADDR": f"unix://{agent.socket}", "SWARMLET_TOKEN": token}
    server = StdioServerParameters(
        command=str(agent.release.program), args=["mcp", *options], env=environment, cwd=project.directory
    )
    async with Client(server, read_timeout_seconds=900) as client:
        yield CodingAgent(client, token)


def replace_code(project: GuestbookProject, old: str, new: str) -> None:
    source = project.directory / "app/app.py"
    assert old in source.read_text()
    source.write_text(source.read_text().replace(old, new))


def visit(project: GuestbookProject, **form: str) -> str:
    return fetch_body(project.cluster.addresses[0], GUESTBOOK_PORT, timeout_s=30, form=form or None)


@pytest.fixture(scope="module")
def guestbook() -> Iterator[GuestbookProject]:
    try:
        base_images = stand_ins()
    except CantBeHad as reason:
        pytest.skip(str(reason))
    with volume_cluster(None) as lab:
        Upstream(lab, base_images)
        lab.start(timeout_s=60)
        project = GuestbookProject(lab)
        del project.environment["DB_PASSWORD"]
        lab.agents[0].cli("env", "set", "--stack", "guestbook", f"DB_PASSWORD={PASSWORD}", f"MAILER={MAIL_KEY}")
        compose = project.directory / "compose.yaml"
        compose.write_text(
            compose.read_text().replace("    build: ./app\n", "    build: ./app\n    environment: [MAILER]\n")
        )
        project.deploy()
        visit(project, name="Ada")
        replace_code(project, FIX, BUG)
        project.deploy()
        for _ in range(12):
            with suppress(ApiFailure):
                visit(project)
        yield project


def test_the_server_refuses_the_rights_of_the_socket(guestbook: GuestbookProject) -> None:
    refused = guestbook.cluster.agents[0].cli("mcp", check=False)

    assert refused.returncode == 1 and "must not act as unix:root" in refused.stderr


async def test_without_write_it_can_read_everything_and_change_nothing(guestbook: GuestbookProject) -> None:
    node = guestbook.cluster.agents[0]
    async with connect(guestbook) as agent:
        tools = (await agent.client.list_tools()).tools
        assert [tool.name for tool in tools] == READING
        for tool in tools:
            jsonschema.Draft7Validator.check_schema(tool.input_schema)
            assert "$ref" not in str(tool.input_schema) and "anyOf" not in str(tool.input_schema)
            assert "<untrusted-" in await agent.call(tool.name, stack="guestbook")
        for tool_name in ("deploy", "rollback", "rehearse"):
            await agent.call(tool_name, stack="guestbook", fails=True)
        for arguments in (
            {"stack": "--help"},
            {"stack": "guest"},
            {"stack": "guestbook", "file": "../../compose.yaml"},
        ):
            await agent.call("plan", fails=True, **arguments)
        assert "deployment 1 to 2" in await agent.call("history", stack="guestbook", changes_of=2)
        assert "app: healthy" in await agent.call("history", stack="guestbook", log_of=2)
    audit = (await asyncio.to_thread(node.cli, "auth", "audit", "-o", "json")).stdout
    records = [record for record in json.loads(audit)["items"] if record["who"] == "token:agent"]
    allowed = {(record["outcome"], record["target"]) for record in records if record["outcome"] != "denied"}
    assert allowed == {("read", "/v1/stacks/guestbook/env/values")}, "it reads the variables to mask them"


async def test_from_a_failing_application_to_its_deployed_fix(guestbook: GuestbookProject) -> None:
    async with connect(guestbook, "--write", "--clones-only") as agent:
        assert "nmae" in await agent.call("diagnose", stack="guestbook")
        assert "connecting with" in await agent.call("logs", stack="guestbook", service="app", revision=2, grep="^conn")
        await agent.call("clone", stack="guestbook", name="guestbook-fix")
        check = "app curl --fail --silent http://proxy/"
        replace_code(guestbook, BUG, FIX)
        await agent.call("deploy", stack="guestbook-fix")
        report = await agent.call("rehearse", stack="guestbook", check=check)
        assert "COULD NOT BE REHEARSED. The current release does not work in the clone" in report
        assert "To deploy it anyway, ask the user" in report
        assert "is not a clone" in await agent.call("deploy", stack="guestbook", fails=True)
        assert "is not a clone" in await agent.call("rollback", stack="guestbook", fails=True)
    with pytest.raises(ApiFailure):
        await asyncio.to_thread(visit, guestbook)

    async with connect(guestbook, "--write") as agent:
        assert "healthy" in await agent.call("deploy", stack="guestbook")
        history = guestbook.cluster.agents[0].get("/v1/stacks/guestbook/deployments?consistency=linearizable")
        newest = history["items"][0]
        assert (newest["origin"], newest["status"], newest["changed"]) == ("mcp", "healthy", ["app"])
        assert newest["snapshots"] == ["guestbook_data"], "it took a snapshot first"
        assert "Ada" in await asyncio.to_thread(visit, guestbook)

        # Now that production works, there is something to compare a release with.
        replace_code(guestbook, FIX, f"{FIX}  # oldest first")
        assert "PASSED" in await agent.call("rehearse", stack="guestbook", check=check)
