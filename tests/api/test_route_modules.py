"""A route is found whichever other modules have been loaded, and a request loads no module that it does not need."""

import asyncio
from importlib import import_module

import pytest
from aiohttp.test_utils import TestClient, TestServer, make_mocked_request

from swarmlet.api.endpoint import PATH_PARAMETER
from swarmlet.api.route_modules import RouteLoader, RouteModule
from swarmlet.main.features import load_features
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api_app

DECLARED = [group for parts in load_features() for group in parts.routes]
MODULES = [group for group in DECLARED if isinstance(group, RouteModule)]


async def resolve(loader, definition):
    request = make_mocked_request(definition.method, PATH_PARAMETER.sub("name", definition.path))
    match, _ = await loader.resolve(request)
    return None if match is None else match.route.resource.canonical


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.name)
async def test_each_route_is_found_by_its_first_request(module) -> None:
    routes = import_module(module.name).routes
    assert not routes.setups, "a running application cannot be set up"

    for definition in routes.definitions():
        assert await resolve(RouteLoader([module]), definition) == definition.path


async def test_no_route_can_stand_in_for_one_that_is_not_loaded_yet() -> None:
    for module in MODULES:
        others = RouteLoader([other for other in MODULES if other is not module])
        for definition in import_module(module.name).routes.definitions():
            assert await resolve(others, definition) is None, definition


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.name)
def test_every_prefix_has_a_route(module) -> None:
    paths = [PATH_PARAMETER.sub("name", route.endpoint.path) for route in import_module(module.name).routes.items]

    for prefix in module.prefixes:
        assert any(map(RouteModule(module.name, [prefix]).count_matching_segments, paths)), prefix


async def test_first_requests_get_the_answers_of_a_loaded_api(tmp_path) -> None:
    never_needed = RouteModule("swarmlet.absent", ["absent", "stacks"])
    async with a_single_node_agent(tmp_path) as agent:
        server = TestServer(an_api_app(agent, TOKEN, [*DECLARED, never_needed]))
        async with TestClient(server, headers={"Authorization": f"Bearer {TOKEN}"}) as client:
            concurrent = await asyncio.gather(*(client.get("/v1/nodes") for _ in range(5)))
            anonymous = await client.get("/v1/secrets", headers={"Authorization": "Bearer wrong"})
            other_method = await client.delete("/v1/networks")
            unknown = await client.get("/v1/volumes/name/unknown")
            more_specific = await client.get("/v1/stacks/shop/git")

    assert [response.status for response in concurrent] == [200] * 5
    assert (anonymous.status, unknown.status, more_specific.status) == (401, 404, 404)
    assert (other_method.status, other_method.headers["Allow"]) == (405, "GET,HEAD")
