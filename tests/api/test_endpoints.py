"""The server, the client and the OpenAPI document all follow an endpoint's declaration."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from pydantic import Field

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_cluster, in_stack
from swarmlet.api.openapi import openapi_document
from swarmlet.api.queries import Flag, Query, WholeNumber
from swarmlet.api.routes import Routes
from swarmlet.api.schema import ApiModel, WriteReply
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed
from swarmlet.features.access.endpoints import ISSUE_TOKEN
from swarmlet.features.access.schema.credentials import CredentialRequest
from swarmlet.main.features import load_routes
from swarmlet.model.access import Permission
from swarmlet.model.ids import StackName
from swarmlet.model.transaction import Put, Transaction, build_write
from swarmlet.model.volumes import Volume, VolumeId
from tests.api.api_builders import NODE, TOKEN, a_single_node_agent, an_api_app

WRITE = Transaction((), (Put("test/written", b"yes"),))


class Greeting(ApiModel):
    text: str


class RangeQuery(Query):
    from_: Annotated[WholeNumber | None, Field(alias="from")] = None
    follow: Flag = False


ADMIN = in_cluster(Permission.ADMINISTER)
GREET = Endpoint("POST /v1/greet/{name}", ADMIN, body=Greeting, query=RangeQuery, reply=Greeting)
LIST_GREETINGS = filtered_listing("/v1/greetings", Greeting, lambda greeting: greeting.text)
COMMIT = Endpoint("PUT /v1/commit", ADMIN, dry_run=DryRun.PLAN)
FORGET_DRY_RUN = Endpoint("PUT /v1/forgetful", ADMIN, dry_run=DryRun.PLAN)
COMMIT_IN_PREVIEW = Endpoint("PUT /v1/preview", ADMIN, dry_run=DryRun.REPLY)
SEND_TEXT = Endpoint("GET /v1/text", ADMIN)
LOSE_VOLUME = Endpoint("PUT /v1/lose/{volume}", in_stack(Permission.DEPLOY))
routes = Routes()


@routes.handle(GREET)
async def greet(call: Call[Greeting, RangeQuery]) -> Greeting:
    return Greeting(text=f"{call.body.text[call.query.from_ :]} {call.path['name']}")


@routes.view(LIST_GREETINGS)
def list_greetings(_snapshot: ClusterSnapshot, _call: Call) -> list[Greeting]:
    return [Greeting(text=owner) for owner in ("shop", "shop.web", "bank", "bank.web")]


@routes.handle(COMMIT)
@routes.handle(COMMIT_IN_PREVIEW)
async def commit(call: Call) -> WriteReply:
    return await call.commit(lambda _: WRITE)


@routes.handle(FORGET_DRY_RUN)
async def forget_dry_run(_call: Call) -> WriteReply:
    return WriteReply(revision=1)


@routes.handle(SEND_TEXT)
async def send_text(_call: Call) -> web.Response:
    return web.Response(text="hello")


@routes.handle(LOSE_VOLUME)
async def lose_volume(call: Call) -> WriteReply:
    """Give the volume to another stack after the request was authorized, then commit."""
    await call.agent.consensus.submit(call.state.volumes["data"].build_update(stack="bank"))
    return await call.commit(lambda _: WRITE)


@pytest.fixture
async def agent(tmp_path: Path) -> AsyncIterator[AgentContext]:
    async with a_single_node_agent(tmp_path) as context:
        yield context


@asynccontextmanager
async def serve(agent: AgentContext) -> AsyncIterator[str]:
    app = an_api_app(agent, TOKEN, load_routes())
    app.add_routes(routes.definitions())
    async with TestServer(app) as server:
        yield f"http://127.0.0.1:{server.port}"


@pytest.fixture
async def client(agent: AgentContext) -> AsyncIterator[ApiClient]:
    async with serve(agent) as address:
        yield ApiClient(address, TOKEN)


@pytest.fixture
async def shop_client(client: ApiClient) -> ApiClient:
    request = CredentialRequest(name="shop", role="deployer", stacks=["shop"])
    issued = await asyncio.to_thread(client.call, ISSUE_TOKEN, body=request)
    return ApiClient(client.addresses[0].text, issued.credential)


async def test_the_handler_gets_the_path_body_and_query_that_the_client_sent(client: ApiClient) -> None:
    reply = await asyncio.to_thread(client.call, GREET, "a/b c", body=Greeting(text="hello"), query=RangeQuery(from_=3))

    assert reply == Greeting(text="lo a/b c")


async def test_an_invalid_query_parameter_is_named_in_a_400(client: ApiClient) -> None:
    with pytest.raises(ApiError, match="from is '-1'") as raised:
        await asyncio.to_thread(
            client.call, GREET, "x", body=Greeting(text=""), query=RangeQuery.model_construct(from_=-1)
        )

    assert raised.value.problem.status == 400


async def test_a_filtered_listing_omits_other_stacks(client: ApiClient, shop_client: ApiClient) -> None:
    assert [item.text for item in await asyncio.to_thread(shop_client.call, LIST_GREETINGS)] == ["shop", "shop.web"]
    assert len(await asyncio.to_thread(client.call, LIST_GREETINGS)) == 4


async def test_a_commit_is_refused_if_the_object_has_passed_to_another_stack(
    agent: AgentContext, shop_client: ApiClient
) -> None:
    volume = Volume(name="data", id=VolumeId("data"), stack=StackName("shop"), node=NODE, created_at=0)
    await agent.consensus.submit(build_write(volume, None))

    with pytest.raises(ApiError, match="lacks the permission 'deploy' in the stack of volume 'data'"):
        await asyncio.to_thread(shop_client.call, LOSE_VOLUME, "data")
    assert agent.consensus.store.get("test/written") is None


async def test_a_dry_run_ends_at_the_commit(agent: AgentContext, client: ApiClient) -> None:
    assert (await asyncio.to_thread(client.plan, COMMIT)).changes
    assert agent.consensus.store.get("test/written") is None

    await asyncio.to_thread(client.call, COMMIT)
    assert agent.consensus.store.get("test/written") is not None


async def test_the_client_sends_no_dry_run_to_an_endpoint_without_one(client: ApiClient) -> None:
    with pytest.raises(ActionFailed, match="has no dry run"):
        client.plan(GREET, "x")


@pytest.mark.parametrize("endpoint", [FORGET_DRY_RUN, COMMIT_IN_PREVIEW, SEND_TEXT], ids=lambda endpoint: endpoint.path)
async def test_a_handler_that_departs_from_its_declaration_fails_and_writes_nothing(
    agent: AgentContext, client: ApiClient, endpoint: Endpoint[Any, Any, Any]
) -> None:
    with pytest.raises(ApiError, match="EndpointMisuse"):
        await asyncio.to_thread(client.call, endpoint, dry_run=bool(endpoint.dry_run))
    assert agent.consensus.store.get("test/written") is None


def test_the_document_shows_the_declaration() -> None:
    paths = json.loads(openapi_document(routes.items))["paths"]
    operation = paths["/v1/greet/{name}"]["post"]

    content = {"application/json": {"schema": {"$ref": "#/components/schemas/Greeting"}}}
    assert operation["requestBody"] == {"required": True, "content": content}
    assert operation["responses"]["200"]["content"] == content
    assert {parameter["name"]: parameter["schema"] for parameter in operation["parameters"]} == {
        "name": {"type": "string", "minLength": 1},
        "follow": {"type": "boolean", "default": False},
        "from": {"type": "integer", "minimum": 0},
    }
    assert "WriteReply" in str(paths["/v1/commit"]) and "PlanView" in str(paths["/v1/dry-run/commit"])
