"""Every endpoint, called by the admin of the stack `shop` and aimed at the objects of the stack `bank`.

A new endpoint fails here until its path parameters are in `TARGETS` and, if its handler checks the stack itself, its
requests are in `AIMED`. The registry's protocol has its own tests in tests/features/images/registry/test_access.py.
"""

import json
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import pytest
import pytest_asyncio

from swarmlet.api.endpoint import PATH_PARAMETER, Endpoint, Scope
from swarmlet.api.schema import DRY_RUN_PREFIX
from swarmlet.main.features import load_routes
from swarmlet.model.authority import NODE_CERTIFICATES
from tests.api.api_builders import NODE, TOKEN
from tests.api.populated_cluster import BACKUP, OPERATION, RUN, TASK, PopulatedCluster, a_populated_cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")
ENDPOINTS = {
    f"{route.endpoint.method} {path}": route.endpoint
    for group in load_routes()
    for route in group.items
    for path in (route.endpoint.path, *([route.endpoint.dry_run_path] if route.endpoint.dry_run else []))
}
BANKS_WORDS = ("bank", "teller", "interest", "ledger", "hunter2", "aHVudGVyMg", TASK, RUN, OPERATION)
TARGETS = {
    "stack": "bank", "scope": "bank", "service": "bank.teller", "job": "bank.interest", "task": TASK,
    "run": RUN, "volume": "ledger", "snapshot": "monday", "backup": BACKUP, "operation": OPERATION,
    "host": "bank.example", "name": "once", "rule": "devices", "node": "node1", "pool": "workers", "kind": "services",
    "repository": "default", "registry": "127.0.0.1:1", "receiver": "ops", "silence": "quiet",
    "mapping": "a", "id": "a", "number": "2",
}  # fmt: skip
"""The value of each path parameter."""


class Request(NamedTuple):
    query: str = ""
    body: object = None
    name: str = TARGETS["name"]


UNAIMED, BY_STACK, BY_SERVICE = Request(), Request("stack=bank"), Request("service=bank.teller")
PUBLIC_KEY = "for=CQ" + "A" * 41 + "%3D"
AIMED = {
    "POST /v1/secrets/{name}/rotate": [Request(body={"value": "BBBB"}, name="bank:pin")],
    "POST /v1/configs/{name}/rotate": [Request(body={"value": "BBBB"}, name="spare")],
    "GET /v1/secrets/{name}/value": [Request(PUBLIC_KEY, name="bank:pin"), Request(PUBLIC_KEY, name="spare")],
    "GET /v1/configs/{name}/value": [Request(PUBLIC_KEY, name="bank:rates"), Request(PUBLIC_KEY, name="spare")],
    "POST /v1/volumes": [Request(body={"name": "bank_new"})],
    "POST /v1/volume-imports": [Request(body={"name": "bank_new"}), Request(body={"name": "ledger", "replace": True})],
    "GET /v1/images": [UNAIMED, BY_STACK],
    "GET /v1/images/details": [Request("name=bank/teller:1")],
    "POST /v1/images/tags": [
        Request(body={"source": "bank/teller:1", "target": target}) for target in ("bank/teller:2", "shop/copy:1")
    ],
    "DELETE /v1/images/tags": [Request("name=bank/teller:1")],
    "GET /v1/image-scans": [UNAIMED],
    "POST /v1/image-scans": [Request(body={"image": image}) for image in ("bank/teller:1", "bank.teller")],
    "GET /v1/image-scans/report": [Request("image=bank/teller:1"), Request("image=bank.teller")],
    "GET /v1/image-scans/sbom": [Request("image=bank/teller:1"), Request("image=bank.teller")],
    "POST /v1/templates/search": [Request(body={"source": "file:///"})],
    "GET /v1/updates": [UNAIMED, BY_STACK],
    "GET /v1/volumes": [UNAIMED, BY_STACK],
    "GET /v1/server-losses": [UNAIMED, BY_STACK],
    "GET /v1/jobs": [UNAIMED, BY_STACK],
    "GET /v1/services": [UNAIMED, BY_STACK],
    "GET /v1/tasks": [UNAIMED, BY_STACK, BY_SERVICE, Request("node=node1&all=true")],
    "GET /v1/events": [Request("from={first_revision}")],
    "GET /v1/activity": [UNAIMED, BY_STACK],
    "GET /v1/alerts": [UNAIMED, Request("all=true")],
    "GET /v1/crashes": [BY_STACK, BY_SERVICE, Request(f"task={TASK}"), UNAIMED],
    "GET /v1/diagnose": [UNAIMED, *(Request(f"target={target}") for target in ("bank", "bank.teller", TASK, "node1"))],
    "GET /v1/diagnose/bundle": [Request(f"target={target}") for target in ("bank", "bank.teller", TASK)],
    "GET /v1/metrics/history": [BY_STACK, BY_SERVICE, Request("node=node1"), UNAIMED],
    "GET /v1/encryption-keys": [UNAIMED],
    "GET /v1/certificate-authority": [UNAIMED, Request("domains=bank.example")],
}
"""The requests to endpoints that are open to every stack and take parameters."""
WITHOUT_STACK_DATA = {"/v1/whoami", "/v1/openapi.json", "/v1/encryption-keys", "/v1/certificate-authority"}
WITHOUT_OBJECTS_HERE = {
    "/v1/crashes",  # filtered in tests/features/diagnosis/test_crash_routes.py
    "/v1/image-scans/sbom",  # refused in tests/features/scanning/test_routes.py
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[PopulatedCluster]:
    async with a_populated_cluster(tmp_path_factory.mktemp("cluster")) as populated:
        await populated.send("PATCH policies/bank", {"required": ["digest"]})  # for policy findings
        yield populated


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def intruder(cluster: PopulatedCluster) -> str:
    """A token with every permission in `shop`."""
    return await cluster.api.issue("admin", "shop")


def list_requests(endpoint: Endpoint[Any, Any, Any]) -> list[Request]:
    if endpoint.access.scope is not Scope.FILTERED:
        return [Request("stack=shop")]  # naming one's own stack beside the path must not help
    has_parameters = endpoint.query or endpoint.body or PATH_PARAMETER.search(endpoint.path)
    return AIMED[endpoint.route] if has_parameters else [UNAIMED]


async def send(cluster: PopulatedCluster, token: str, route: str, request: Request) -> tuple[int, str, set[str]]:
    """Return the status, the response, and the words of `bank` in it. An error may quote the request."""
    first_revision = cluster.state.tables[NODE_CERTIFICATES].objects[NODE].revision
    line = f"{route}?{request.query}".format_map(TARGETS | {"name": request.name, "first_revision": first_revision})
    async with await cluster.api.open(token, line, json=request.body) as response:
        is_endless = response.content_type == "text/event-stream"
        content = await (response.content.readuntil(b"services/shop.web") if is_endless else response.read())
    text = content.decode(errors="replace")
    quotable = "" if response.ok else line + json.dumps(request.body)
    return response.status, text, {word for word in BANKS_WORDS if word in text and word not in quotable}


@pytest.mark.parametrize("route", ENDPOINTS)
async def test_t4_6_t4_7_another_stack_is_refused_or_sees_nothing_and_changes_nothing(
    cluster: PopulatedCluster, intruder: str, route: str
) -> None:
    endpoint, before = ENDPOINTS[route], cluster.dump()

    for request in list_requests(endpoint):
        status, text, revealed = await send(cluster, intruder, route, request)

        assert not revealed, (request, text)
        assert cluster.dump() == before, request
        if route == "POST /v1/templates/search":  # it reads nothing in the cluster, and has no server to ask here
            assert status == 422, text
        elif endpoint.access.scope is Scope.FILTERED:
            assert status in (200, 403, 404), (request, text)
        elif endpoint.access.permissions:
            assert status == 403 and "lacks the permission" in text, text


@pytest.mark.parametrize(
    "route",
    [
        route
        for route, endpoint in ENDPOINTS.items()
        if endpoint.access.scope is Scope.FILTERED
        and route.startswith(("GET ", f"{endpoint.method} {DRY_RUN_PREFIX}"))
        and endpoint.path not in WITHOUT_STACK_DATA | WITHOUT_OBJECTS_HERE
    ],
)
async def test_the_same_requests_reach_the_objects_with_an_admin_s_token(
    cluster: PopulatedCluster, intruder: str, route: str
) -> None:
    """An empty listing or a 404 would prove nothing if there were nothing to find."""
    for request in list_requests(ENDPOINTS[route]):
        status, text, revealed = await send(cluster, TOKEN, route, request)

        assert status == 200, (request, text)
        is_tested = revealed or (await send(cluster, intruder, route, request))[0] != 200
        assert is_tested, f"add an object that {request} returns to populated_cluster.py: {text}"
