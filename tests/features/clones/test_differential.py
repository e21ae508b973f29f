"""A copy admits no request that its original refuses.

Generated stacks are cloned, and then both may get other files. The real routing table goes to a real ingress, and
requests come from several loopback addresses. A published port admits all of loopback, so its clients are checked with
the data plane's function for that.
"""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from ipaddress import ip_network
from itertools import product
from typing import Any, NamedTuple

import bcrypt
import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.policies import RequestPolicies
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.protocol.callers import is_caller_allowed
from swarmlet.dataplane.protocol.table import ANY_PORT, Route, backend_route_key
from swarmlet.features.deployments.undo.rollback import build_rollback, plan_rollback
from swarmlet.model.ids import NodeId, StackName, stack_of
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.ingress import (
    ForwardAuth,
    HttpPolicy,
    HttpRoute,
    RegexRedirect,
    SharedMiddleware,
)
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.spec import PublishedPort, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.network.routing.routes import RouteTable
from tests.dataplane.ingress.ingress_builders import RunningIngress, a_request, a_server, an_ingress
from tests.features.clones.clone_builders import create_clone, deploy_to_clone, follow_parents, list_specs
from tests.network.network_builders import DEADLINE_S, an_endpoint
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import FakeCluster


class Client(NamedTuple):
    loopback_address: str
    public_address: str
    headers: tuple[str, ...] = ()


class Answer(NamedTuple):
    status: int
    stack: str
    """The stack whose service has got the request, or `SCHEDULED_JOB`; empty if none has."""
    declared_host: str
    """The host that the route has in its files."""


class Scenario(NamedTuple):
    original: StackSpec
    neighbour: StackSpec
    later_files: StackSpec | None
    domain: str
    later_original: StackSpec | None = None
    """Deployed after the copy has got its files."""
    rolls_back: bool = False
    """The copy then returns to its first revision."""


OFFICE, VPN, INTERNAL = ("127.1.0.0/16", "192.0.2.0/24"), ("127.2.0.0/16", "198.51.100.0/24"), ("127.3.0.0/16",)
USERS = {name: bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode() for name in ("ada", "bob")}
ROTATED_USERS = {"ada": bcrypt.hashpw(b"rotated", bcrypt.gensalt(4)).decode()}
ADA = f"Authorization: Basic {b64encode(b'ada:secret').decode()}"
CLIENTS = (
    Client("127.9.0.1", "203.0.113.1"),
    Client("127.9.0.1", "203.0.113.1", (ADA, "Cookie: session")),
    Client("127.1.0.1", "192.0.2.1"),
    Client("127.2.0.1", "198.51.100.1", (ADA,)),
    Client("127.3.0.1", "10.0.0.9"),
)
MAIN_HOST, ADMIN_HOST = "shop.test", "admin.shop.test"
NAMED_HOSTS = (MAIN_HOST, ADMIN_HOST, "admin-shop.test")
EXAMPLE_HOSTS = {"*.eu.test": "one.eu.test", "": "unknown.test"}
ROUTE_PATHS = ("/", "/ad", "/admin", "/admin/", "/admin/public")
REQUEST_PATHS = ("/", "/ad", "/admin", "/admin/x", "/admin.php", "/admin/public", "/./admin")
SERVICES, PORTS = ("web", "admin", "report"), (80, 81)
SCHEDULED_JOB = "shop.report"
"""The copy lacks it, so its paths must not reach another service there."""
SHARED = {
    "office": SharedMiddleware(allow_from=OFFICE),
    "sso": SharedMiddleware(forward_auth=(ForwardAuth(service="other.auth", port=80),)),
}


def list_restrictions(stack: str, host: str) -> list[dict[str, Any]]:
    """Return the settings that a route may have. A pattern names a host only if the route does."""
    pattern = f"^http://{host}/admin.*" if host in NAMED_HOSTS else "^.*/admin.*"
    restrictions: list[dict[str, Any]] = [
        {"is_denied": True},
        {"is_internal": True},
        {"allow_from": OFFICE},
        {"allow_from": (*OFFICE, *VPN)},
        {"users": USERS},
        {"users": {"bob": USERS["bob"]}},
        {"users": ROTATED_USERS},
        {"redirect": "https://elsewhere.example"},
        {"redirect": f"https://{MAIN_HOST}/login"},
        {"regex_redirects": (RegexRedirect(pattern=pattern, replacement="https://elsewhere.example"),)},
        {"middlewares": ("office",)},
        {"middlewares": ("undefined",)},
        {"strips_path": True},
    ]
    if host in NAMED_HOSTS:
        restrictions.append({"middlewares": ("sso",)})
        restrictions.append({"forward_auth": (ForwardAuth(service=f"{stack}.auth", port=80),)})
        restrictions.append({"forward_auth": (ForwardAuth(service="other.auth", port=80),)})
    return restrictions


@st.composite
def routes(draw: st.DrawFn, stack: str, hosts: tuple[str, ...]) -> HttpRoute:
    host = draw(st.sampled_from(hosts))
    fields = dict(draw(st.sampled_from([{}, {}, {"is_exact": True}, {"is_string_prefix": True}])))
    for restriction in draw(st.lists(st.sampled_from(list_restrictions(stack, host)), max_size=2)):
        fields |= restriction
    policy = HttpPolicy(**fields, response_headers={"X-Declared-Host": f"<{host}>"})
    path = draw(st.sampled_from(("/", *ROUTE_PATHS)))
    return HttpRoute(host=host, path=path, port=draw(st.sampled_from((80, *PORTS))), policy=policy)


def locate(route: HttpRoute) -> tuple[str, str, bool]:
    assert route.policy is not None
    return route.host, route.path, route.policy.is_exact


@st.composite
def stacks(draw: st.DrawFn, stack: str) -> StackSpec:
    hosts = (MAIN_HOST, MAIN_HOST, *NAMED_HOSTS, *EXAMPLE_HOSTS)
    declared = draw(st.lists(routes(stack, hosts), max_size=6, unique_by=locate))
    owners = [draw(st.sampled_from(("web", *SERVICES))) for _ in declared]
    callers = [
        None,
        None,
        (),
        (AllowedSource(service=f"{stack}.web"),),
        tuple(AllowedSource(addresses=addresses) for addresses in OFFICE),
        tuple(AllowedSource(addresses=addresses, ports=(81,)) for addresses in (*OFFICE, *VPN)),
    ]
    services = {"auth": ServiceSpec(name="auth", template=TaskTemplate(image="auth:1", ingress_ports=(80,)))}
    for number, name in enumerate(SERVICES):
        address = draw(st.sampled_from([None, "", "127.0.0.1"]))
        port = PublishedPort(target=draw(st.sampled_from(PORTS)), published=8000 + number, host_address=address or "")
        services[name] = ServiceSpec(
            name=name,
            template=TaskTemplate(image="web:1", ports=() if address is None else (port,), ingress_ports=PORTS),
            ingress=tuple(route for route, owner in zip(declared, owners, strict=True) if owner == name),
            allow_from=draw(st.sampled_from(callers)),
            job=JobPolicy(schedule="@daily") if name == "report" else None,
        )
    return StackSpec(name=stack, services=services)


def list_routes(stack: StackSpec) -> Iterator[HttpRoute]:
    for spec in stack.services.values():
        yield from spec.ingress


@st.composite
def scenarios(draw: st.DrawFn, *, has_later_files: bool) -> Scenario:
    original = draw(stacks("shop"))
    hosts = tuple(route.host for route in list_routes(original) if route.host in NAMED_HOSTS)
    taken = set(map(locate, list_routes(original)))
    foreign = draw(st.lists(routes("other", hosts), max_size=1)) if hosts else []
    neighbour = ServiceSpec(
        name="auth",
        template=TaskTemplate(image="auth:1", ingress_ports=PORTS),
        ingress=tuple(route for route in foreign if locate(route) not in taken),
        middlewares=SHARED,
    )
    later_files = draw(stacks("copy")) if has_later_files else None
    domain = draw(st.sampled_from(["", "dev.example"]))
    return Scenario(original, StackSpec(name="other", services={"auth": neighbour}), later_files, domain)


@st.composite
def changed_stacks(draw: st.DrawFn, stack: StackSpec) -> StackSpec:
    """Return a stack in which some routes have another restriction or are gone, and callers and ports may differ."""
    other = draw(stacks(stack.name))
    services = {}
    for name, spec in stack.services.items():
        kept_routes = []
        for route, policy in spec.served_routes:
            change = draw(st.sampled_from([{}, None, None, *list_restrictions(stack.name, route.host)]))
            if change is not None:
                kept_routes.append(route.model_copy(update={"policy": policy.model_copy(update=change)}))
        base = draw(st.sampled_from([spec, other.services[name]]))
        services[name] = base.model_copy(update={"ingress": tuple(kept_routes)})
    return StackSpec(name=stack.name, services=services)


@st.composite
def scenarios_with_later_original(draw: st.DrawFn) -> Scenario:
    scenario = draw(scenarios(has_later_files=draw(st.booleans())))
    later_original = draw(changed_stacks(scenario.original) | stacks("shop"))
    assume(set(map(locate, list_routes(later_original))).isdisjoint(map(locate, list_routes(scenario.neighbour))))
    return scenario._replace(later_original=later_original, rolls_back=draw(st.booleans()))


def build_table(scenario: Scenario) -> RouteTable:
    cluster = FakeCluster.of("n1")
    cluster.deploy(scenario.neighbour)
    cluster.deploy(scenario.original)
    create_clone(cluster, domain=scenario.domain, allowances=["ports"])
    if scenario.later_files is not None:
        deploy_to_clone(cluster, scenario.later_files)
    specs = list_specs(cluster)
    assert not follow_parents(cluster)
    assert list_specs(cluster) == specs, "an unchanged original changes no copy"
    if scenario.later_original is not None:
        cluster.deploy(scenario.later_original)
        assert not follow_parents(cluster)
    if scenario.rolls_back:
        first = cluster.state.deployments[StackName("copy")][1].value
        planned = plan_rollback(cluster.state, cluster.observed, first, cluster.now)
        assert cluster.commit(build_rollback(cluster.state, planned, cluster.now))
    table = RouteTable.from_state(cluster.state, cluster.observed, NodeId("n1"))
    assert not table.faults
    return table


async def serve(stack: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond with the stack's name. As an auth service, protect one host, and one path of the others."""
    while True:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        is_protected = f"x-forwarded-host: {ADMIN_HOST}\r" in head or "x-forwarded-uri: /admin/x" in head
        if "x-forwarded-uri" in head and is_protected and "cookie: session" not in head:
            writer.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
        else:
            writer.write(f"HTTP/1.1 200 OK\r\nX-Stack: {stack}\r\nContent-Length: 0\r\n\r\n".encode())


@asynccontextmanager
async def an_ingress_for(table: RouteTable) -> AsyncIterator[RunningIngress]:
    async with AsyncExitStack() as servers:
        addresses = {}
        for stack in ("shop", "copy", "other", SCHEDULED_JOB):
            addresses[stack] = await servers.enter_async_context(a_server(partial(serve, stack)))
        running = await servers.enter_async_context(an_ingress(*table.rules, internal=INTERNAL))
        backends = {}
        for rule in table.rules:
            for backend in rule.all_backends:
                address = addresses.get(backend.service) or addresses[stack_of(backend.service)]
                endpoint = an_endpoint(backend.service, address)
                backends[backend_route_key(backend.service, backend.port)] = Route(backend.service, (endpoint,))
        running.ingress.update_routes(backends)
        yield running


async def send(running: RunningIngress, client: Client, host: str, path: str) -> Answer:
    async with asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", running.port, local_addr=(client.loopback_address, 0)
        )
        with closing(writer):
            writer.write(a_request(path, "GET", host, *client.headers))
            status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().splitlines()
    headers = dict(line.split(": ", 1) for line in lines)
    declared_host = headers.get("x-declared-host", "port").strip("<>")
    return Answer(int(status_line.split()[1]), headers.get("x-stack", ""), declared_host)


def list_open_ports(table: RouteTable, stack: str, client: Client) -> set[tuple[str, str]]:
    """Return the service and the address of each published port of a stack that admits a client."""
    ports = set()
    for published, route in table.routes.items():
        is_published = published.port != ANY_PORT and published != backend_route_key(route.service, published.port)
        is_own = is_published and stack_of(route.service) == stack
        if is_own and is_caller_allowed(route.callers, client.public_address, None):
            ports.add((route.service.partition(".")[2], published.host_address))
    return ports


def is_admitted_somewhere(table: RouteTable, client: Client) -> bool:
    """Return whether a public port or a route of the original admits a client's address."""
    if any(address == "" for _, address in list_open_ports(table, "shop", client)):
        return True
    for rule in table.rules:
        if rule.stack == "shop" and rule.backend:
            with suppress(IngressGeneratedResponse):
                policies = RequestPolicies(rule, list(map(ip_network, INTERNAL)), StackBudgets().patterns)
                policies.check_client(client.loopback_address)
                return True
    return False


async def compare(scenario: Scenario) -> None:
    table = build_table(scenario)
    has_other_files = scenario.later_files is not None or scenario.later_original is not None
    for client in CLIENTS:
        assert list_open_ports(table, "copy", client) <= list_open_ports(table, "shop", client)
    copy_hosts = sorted({rule.host for rule in table.rules if rule.stack == "copy"})
    async with an_ingress_for(table) as running:
        for client, host, path in product(CLIENTS, copy_hosts, REQUEST_PATHS):
            answer = await send(running, client, host, path)
            if answer.stack != "copy":
                continue
            request = f"{client} gets {host}{path}"
            if answer.declared_host == "port":  # a preview's route to a published port
                original_status = 404
            else:
                original_host = EXAMPLE_HOSTS.get(answer.declared_host, answer.declared_host)
                original = await send(running, client, original_host, path)
                original_status = original.status
                # Later files may give the paths of a public route to another service.
                if original.stack == "shop" or (original.stack == SCHEDULED_JOB and has_other_files):
                    continue
            is_new = answer.declared_host == "port" or scenario.later_files is not None
            # The original cannot tell the readings of `/./admin` apart if it has other routes.
            is_ambiguous = has_other_files and original_status == 400
            assert is_ambiguous or (is_new and original_status == 404), f"{request}, but {original_status} there"
            assert is_admitted_somewhere(table, client), f"{request}, and nothing there"


EXAMPLES = settings(max_examples=scaled(75), deadline=None, suppress_health_check=list(HealthCheck))


@EXAMPLES
@given(scenarios(has_later_files=False))
def test_copy_admits_nothing_that_its_original_refuses(scenario: Scenario) -> None:
    asyncio.run(compare(scenario))


@EXAMPLES
@given(scenarios(has_later_files=True))
def test_files_deployed_to_a_copy_admit_nothing_that_its_original_refuses(scenario: Scenario) -> None:
    asyncio.run(compare(scenario))


@EXAMPLES
@given(scenarios_with_later_original())
def test_copy_admits_nothing_that_its_original_has_since_refused(scenario: Scenario) -> None:
    asyncio.run(compare(scenario))


def a_route(path: str = "/", host: str = MAIN_HOST, **fields: Any) -> HttpRoute:
    policy = HttpPolicy(**fields, response_headers={"X-Declared-Host": f"<{host}>"})
    return HttpRoute(host=host, path=path, port=80, policy=policy)


def a_stack(name: str, *served: HttpRoute, scheduled: tuple[HttpRoute, ...] = (), **fields: Any) -> StackSpec:
    template = TaskTemplate(image="web:1", ingress_ports=(80,))
    services = [
        ServiceSpec(name="web", template=template, ingress=served, **fields),
        ServiceSpec(name="auth", template=template),
        ServiceSpec(name="report", template=template, ingress=scheduled, job=JobPolicy(schedule="@daily")),
    ]
    return StackSpec(name=name, services={service.name: service for service in services})


def a_scenario(original: StackSpec, *foreign: HttpRoute, later_files: StackSpec | None = None) -> Scenario:
    return Scenario(original, a_stack("other", *foreign, middlewares=SHARED), later_files, "dev.example")


PUBLIC, OPENED = a_route(), a_stack("copy", a_route())
OWN_AUTH = (ForwardAuth(service="shop.auth", port=80),)
HIDDEN = RegexRedirect(pattern="^http://shop.test/ad.*", replacement="/")
KNOWN_SCENARIOS = {
    "callers": a_scenario(a_stack("shop", PUBLIC, allow_from=(AllowedSource(addresses=OFFICE[0]),))),
    "redirect": a_scenario(a_stack("shop", PUBLIC, a_route("/admin", redirect="https://elsewhere.example"))),
    "pattern": a_scenario(a_stack("shop", a_route(regex_redirects=(HIDDEN,)))),
    "shared auth": a_scenario(a_stack("shop", a_route(host=ADMIN_HOST, middlewares=("sso",)))),
    "auth by host": a_scenario(a_stack("shop", a_route(host=ADMIN_HOST, forward_auth=OWN_AUTH))),
    "scheduled job": a_scenario(a_stack("shop", PUBLIC, scheduled=(a_route("/admin"),))),
    "other stack": a_scenario(a_stack("shop", PUBLIC), a_route("/admin")),
    "literal reading": a_scenario(a_stack("shop", a_route("/admin"), a_route(redirect="https://elsewhere.example"))),
    "login removed": a_scenario(a_stack("shop", a_route(users=USERS)), later_files=OPENED),
    "route removed": a_scenario(a_stack("shop", PUBLIC, a_route("/admin", is_internal=True)), later_files=OPENED),
    "prefix narrowed": a_scenario(
        a_stack("shop", PUBLIC, a_route("/admin", is_string_prefix=True, is_denied=True)),
        later_files=a_stack("copy", PUBLIC, a_route("/admin", is_denied=True)),
    ),
    "host of a catch-all": a_scenario(
        a_stack("shop", PUBLIC, a_route("/admin", host="", is_denied=True)),
        later_files=a_stack("copy", PUBLIC, a_route(host=ADMIN_HOST)),
    ),
    "host renamed": a_scenario(
        a_stack("shop", a_route(allow_from=OFFICE)), later_files=a_stack("copy", PUBLIC, a_route(host=ADMIN_HOST))
    ),
}


@pytest.mark.parametrize("name", KNOWN_SCENARIOS)
async def test_known_way_to_open_a_copy_is_closed(name: str) -> None:
    await compare(KNOWN_SCENARIOS[name])


@pytest.mark.parametrize("later_files", [None, OPENED])
async def test_copy_serves_the_clients_that_its_original_serves(later_files: StackSpec | None) -> None:
    original = a_stack("shop", a_route(forward_auth=OWN_AUTH), a_route("/admin", allow_from=OFFICE))
    table = build_table(a_scenario(original, later_files=later_files))
    stranger, colleague = CLIENTS[0], CLIENTS[2]

    async with an_ingress_for(table) as running:
        requests = product((stranger, colleague), ("/", "/admin"))
        statuses = [(await send(running, client, "copy.dev.example", path)).status for client, path in requests]

    assert statuses == [200, 403, 200, 200]


def test_denial_that_one_host_adds_is_not_changed_later_by_another_host() -> None:
    def a_stack_with(name: str, *declared: tuple[str, str, HttpPolicy]) -> StackSpec:
        ingress = tuple(HttpRoute(host=host, path=path, port=80, policy=policy) for host, path, policy in declared)
        web = ServiceSpec(name="web", template=TaskTemplate(image="web:1", ingress_ports=PORTS), ingress=ingress)
        return StackSpec(name=name, services={"web": web})

    original = a_stack_with(
        "shop",
        (MAIN_HOST, "/", HttpPolicy(is_denied=True)),
        (MAIN_HOST, "/admin", HttpPolicy(is_internal=True)),
        (ADMIN_HOST, "/other", HttpPolicy()),
    )
    later_files = a_stack_with("copy", ("admin-shop.test", "/ad", HttpPolicy()))

    build_table(Scenario(original, a_stack_with("other"), later_files, ""))  # it asserts that the copy stays the same
