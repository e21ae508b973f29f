"""Audit log records of API requests."""

import asyncio
import json
from collections.abc import AsyncIterator
from http import HTTPStatus
from pathlib import Path

import aiohttp
import pytest

from lab.ports import a_free_address
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.server import serve_api
from swarmlet.cluster.audit import log
from swarmlet.cluster.audit.records import AuditQuery
from swarmlet.main.features import load_routes
from swarmlet.model.transaction import Transaction
from tests.api.access.access_builders import a_guarded_api
from tests.api.api_builders import TOKEN, a_single_node_agent, add_backup_recipient, an_api_app
from tests.cluster.in_process_nodes import until

COMPOSE = {"compose": "services: {web: {image: 'web:1'}}"}
SECRET = "planted0123456789abcdef"


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AgentContext]:
    monkeypatch.setattr(log, "FLUSH_WITHIN_S", 60)
    async with a_single_node_agent(tmp_path) as agent:
        yield agent


@pytest.fixture
async def api(server: AgentContext) -> AsyncIterator[aiohttp.ClientSession]:
    address = a_free_address()
    async with (
        serve_api(
            an_api_app(server, TOKEN, load_routes()), address, None, DescriptorQuota("API", 64), MemoryBudget()
        ) as open_doors,
        aiohttp.ClientSession(f"http://{address}", headers={"Authorization": f"Bearer {TOKEN}"}) as session,
    ):
        open_doors()
        yield session


async def recorded(api: aiohttp.ClientSession, *fields: str) -> list[tuple]:
    return [tuple(item[name] for name in fields) for item in (await (await api.get("/v1/audit")).json())["items"]]


async def test_change_is_recorded_on_disk_before_the_response(api: aiohttp.ClientSession, tmp_path: Path) -> None:
    revision = (await (await api.put("/v1/stacks/shop", json=COMPOSE)).json())["revision"]

    (record,) = (await log.AuditLog(tmp_path, "node1").find(AuditQuery())).records

    assert (record.who, record.source, record.revision) == ("token-file", "127.0.0.1", revision)
    assert (record.action, record.target, record.outcome) == ("PUT", "/v1/stacks/shop", "done")


async def test_refusals_and_backups_are_recorded_but_not_reads_and_plans(api: aiohttp.ClientSession) -> None:
    await add_backup_recipient(api)
    await api.get("/v1/stacks")
    await api.get("/v1/stacks/none")
    assert (await api.put("/v1/dry-run/stacks/shop", json=COMPOSE)).ok
    await api.delete("/v1/stacks/none")
    await (await api.get("/v1/backup")).read()

    assert await recorded(api, "target", "outcome") == [
        ("/v1/recipients", "done"),
        ("/v1/stacks/none", "refused"),
        ("/v1/backup", "read"),
    ]


async def test_reads_that_reveal_credentials_are_recorded(api: aiohttp.ClientSession) -> None:
    await api.put("/v1/stacks/shop", json=COMPOSE)
    await api.get("/v1/stacks/shop/env/values")  # there are none yet
    assert (await api.patch("/v1/stacks/shop/env", json={"values": {"WORD": SECRET}})).ok
    for path in ("source", "source?reveal=1", "env", "env/values"):
        assert (await api.get(f"/v1/stacks/shop/{path}")).ok

    _, _, *reads = await recorded(api, "target", "outcome")

    assert reads == [("/v1/stacks/shop/source", "read"), ("/v1/stacks/shop/env/values", "read")]


async def test_writes_and_denied_reads_are_recorded(api: aiohttp.ClientSession) -> None:
    written = await api.put("/v1/stacks/a", json=COMPOSE)
    await api.get("/v1/stacks/a")
    await api.put("/v1/stacks/a", json={})
    await api.get("/v1/stacks/a", headers={"Authorization": "Bearer wrong"})

    assert await recorded(api, "who", "outcome", "revision", "reason") == [
        ("token-file", "done", (await written.json())["revision"], "deploy a: 1 services changed, 0 removed"),
        ("token-file", "refused", 0, f"422 {HTTPStatus(422).phrase}"),
        ("", "denied", 0, "401 Unauthorized"),
    ]


async def test_t5_3_change_is_recorded_even_if_the_client_disconnects(
    api: aiohttp.ClientSession, server: AgentContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = server.consensus.submit

    async def write_as_the_client_leaves(transaction: Transaction) -> None:
        await submit(transaction)
        asking.cancel()
        await asyncio.Future()

    monkeypatch.setattr(server.consensus, "submit", write_as_the_client_leaves)
    asking = asyncio.ensure_future(api.put("/v1/stacks/a", json=COMPOSE))
    await until(lambda: any(file.stat().st_size for file in server.audit.directory.glob("*")))

    assert await recorded(api, "who", "outcome") == [("token-file", "unknown")]


async def test_t5_4_records_contain_no_secrets_from_requests(api: aiohttp.ClientSession, server: AgentContext) -> None:
    await api.put("/v1/stacks/a", json={**COMPOSE, "variables": {"WORD": SECRET}})
    await api.get(f"/v1/stacks?token={SECRET}", headers={"Authorization": f"Bearer {SECRET}"})
    await api.delete(f"/v1/stacks/swapi_{SECRET}")
    refused = await api.put("/v1/stacks/shop", json={"compose": f"services: {{web: {{image: a, ports: [{SECRET}]}}}}"})
    assert SECRET in await refused.text()
    await server.audit.flush()

    assert len(await recorded(api)) == 4
    assert not any(SECRET in file.read_text() for file in server.audit.directory.iterdir())


@pytest.mark.parametrize("query, desired", [("", ["new"]), ("&since=0", ["old", "new"])])
async def test_a_follower_gets_each_record_once(api: aiohttp.ClientSession, query: str, desired: list[str]) -> None:
    await api.put("/v1/stacks/old", json=COMPOSE)
    seen: list[str] = []

    async with asyncio.timeout(30), api.get(f"/v1/audit?follow=1{query}") as stream:
        await api.put("/v1/stacks/new", json=COMPOSE)
        while "new" not in seen:
            seen += [item["target"][-3:] for item in json.loads(await stream.content.readline())["items"]]

    assert seen == desired


@pytest.mark.parametrize(("role", "status"), [("viewer", 403), ("deployer", 403), ("operator", 200), ("admin", 200)])
async def test_operators_and_admins_read_the_log(tmp_path: Path, role: str, status: int) -> None:
    async with a_guarded_api(tmp_path) as api:
        assert (await api.ask(await api.issue(role), "GET /v1/audit"))[0] == status
