"""Tests for deriving ingress rules and backend routes from the HTTP routes of services."""

from typing import Any

import pytest
from msgspec.structs import replace

from swarmlet.dataplane.ingress.rules import Backend, RateLimit, Rule
from swarmlet.dataplane.protocol.table import ANY_PORT, PublishedAddress, RoutedEndpoint, backend_route_key
from swarmlet.model.frozen import encode
from swarmlet.model.ids import Address, TaskId
from swarmlet.model.objects import Service, Stack
from swarmlet.model.observed import Health
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.ingress import (
    ForwardAuth,
    HttpPolicy,
    HttpRoute,
    PlainHttpMode,
    RequestRateLimit,
    SharedMiddleware,
)
from swarmlet.model.spec import TaskTemplate
from swarmlet.network.routing.ingress_routes import NO_CLIENT_ALLOWED
from swarmlet.network.routing.routes import RouteTable
from tests.network.network_builders import (
    ALICE,
    BOB,
    WEB,
    a_service,
    a_state,
    a_status,
    a_task,
    a_template,
    observed_nodes,
)

TEMPLATE = a_template().model_copy(update={"ingress_ports": (8080,)})
SHOP = HttpRoute(host="shop.example.org", port=8080, policy=HttpPolicy())


def answering(*routes: HttpRoute, name: str = "web", template: TaskTemplate = TEMPLATE, **spec: Any) -> Service:
    service = a_service(name, template)
    return service.model_copy(update={"spec": service.spec.model_copy(update={"ingress": routes, **spec})})


def rules_of(*services: Service) -> list[Rule]:
    return list(RouteTable.from_state(a_state(*services), observed_nodes({}), ALICE).rules)


def test_http_route_becomes_a_rule_with_healthy_local_and_remote_endpoints() -> None:
    here, there, starting = (a_task(name, node, TEMPLATE) for name, node in (("t1", ALICE), ("t2", BOB), ("t3", BOB)))
    statuses = [a_status(task, (8080, Address("127.0.0.1", 5001))) for task in (here, there, starting)]
    statuses[2] = statuses[2].model_copy(update={"health": Health.UNKNOWN, "endpoints": (), "address": "10.88.0.4"})
    observed = observed_nodes({ALICE: statuses[:1], BOB: statuses[1:]})

    table = RouteTable.from_state(a_state(answering(SHOP), here, there, starting), observed, ALICE)

    assert table.rules == (Rule("shop.example.org", "/", Backend(WEB, 8080)),)
    assert table.routes[backend_route_key(WEB, 8080)].endpoints == (
        RoutedEndpoint(ALICE, TaskId("t1"), 8080, Address("127.0.0.1", 5001)),
        RoutedEndpoint(BOB, TaskId("t2"), 8080, None),
    )
    assert table.routes[backend_route_key(WEB, 8080)].unheard == ("t3",)


def test_container_is_reached_at_its_own_address_regardless_of_declared_ports() -> None:
    task = a_task("t1", ALICE, a_template())
    status = a_status(task).model_copy(update={"address": "10.88.0.2"})

    table = RouteTable.from_state(a_state(answering(SHOP), task), observed_nodes({ALICE: [status]}), ALICE)

    (endpoint,) = table.routes[backend_route_key(WEB, 8080)].endpoints
    assert (endpoint.target_port, endpoint.local_address) == (8080, Address("10.88.0.2", 8080))
    assert PublishedAddress("", ANY_PORT) not in table.routes


def test_policy_fields_are_copied_to_the_rule() -> None:
    policy = HttpPolicy(
        is_exact=True,
        request_headers={"X-Env": "prod"},
        users={"ann": "$2y$…"},
        allow_from=("192.0.2.0/24",),
        rate=RequestRateLimit(requests_per_s=5, burst=10),
    )

    (rule,) = rules_of(answering(HttpRoute(path="/api", port=8080, policy=policy)))

    assert (rule.host, rule.path, rule.is_exact) == ("*", "/api", True)
    assert (rule.request_headers, rule.users) == ((("X-Env", "prod"),), (("ann", "$2y$…"),))
    assert (rule.allow_from, rule.rate) == (("192.0.2.0/24",), RateLimit(5, 10))


def test_route_without_a_policy_is_not_served() -> None:
    table = RouteTable.from_state(
        a_state(answering(SHOP.model_copy(update={"policy": None}), template=a_template())), observed_nodes({}), ALICE
    )

    assert (table.rules, table.routes) == ((), {})


def test_redirect_has_no_backend() -> None:
    away = HttpRoute(host="old.example.org", port=80, policy=HttpPolicy(redirect="https://new.example.org"))
    service = answering(away, template=a_template())

    table = RouteTable.from_state(a_state(service), observed_nodes({}), ALICE)

    assert table.rules == (Rule("old.example.org", "/", None, redirect="https://new.example.org", owner=WEB),)
    assert not table.routes


def test_oldest_service_wins_a_route_conflict_which_is_reported() -> None:
    state = a_state(answering(SHOP), answering(SHOP, name="api"))
    state.put("services/shop.web", encode(answering(SHOP)), 9)

    table = RouteTable.from_state(state, observed_nodes({}), ALICE)

    assert [rule.service for rule in table.rules] == [WEB]
    assert [str(conflict) for conflict in table.conflicts] == [
        "the ingress of shop.api at shop.example.org/ is taken by shop.web"
    ]


def test_service_allow_from_restricts_ingress_clients() -> None:
    def allowed(callers: tuple[AllowedSource, ...], *ranges: str) -> list[str | tuple[str, ...]]:
        route = SHOP.model_copy(update={"policy": HttpPolicy(allow_from=ranges)})
        return [rule.denial or rule.allow_from for rule in rules_of(answering(route, allow_from=callers))]

    outside, inside = AllowedSource(addresses="192.0.2.0/24"), AllowedSource(service="shop.front")
    assert allowed((inside, outside)) == [("192.0.2.0/24",)]
    assert allowed((outside,), "192.0.2.64/26", "10.0.0.0/8") == [("192.0.2.64/26",)]
    assert allowed((inside,)) == [NO_CLIENT_ALLOWED]
    assert allowed((outside.model_copy(update={"ports": (9100,)}),)) == [NO_CLIENT_ALLOWED]


def with_middlewares(own: HttpPolicy, **shared: SharedMiddleware) -> RouteTable:
    web = answering(SHOP.model_copy(update={"policy": own}))
    auth = answering(SHOP.model_copy(update={"host": "auth.example.org"}), name="auth", middlewares=shared)
    table = RouteTable.from_state(a_state(web, auth), observed_nodes({}), ALICE)
    return replace(table, rules=tuple(sorted(table.rules, key=lambda rule: rule.host, reverse=True)))


def test_restrictions_of_a_route_and_its_middlewares_all_apply() -> None:
    own = HttpPolicy(
        middlewares=("named",), allow_from=("10.1.0.0/16",), body_bytes_max=9, response_headers={"A": "own"}
    )
    named = SharedMiddleware(allow_from=("10.0.0.0/8", "192.0.2.0/24"), body_bytes_max=5, is_internal=True)
    default = SharedMiddleware(
        is_default=True, forward_auth=(ForwardAuth(service="shop.auth", port=8080),), response_headers={"A": "all"}
    )

    web, auth = with_middlewares(own, named=named, default=default, unused=SharedMiddleware(is_denied=True)).rules

    assert (web.denial, web.allow_from, web.body_bytes_max, web.is_internal) == ("", ("10.1.0.0/16",), 5, True)
    assert [service.service for service in web.auth_services] == ["shop.auth"] and dict(web.response_headers) == {
        "A": "own"
    }
    assert (auth.auth_services, auth.is_internal, dict(auth.response_headers)) == ((), False, {"A": "all"})


@pytest.mark.parametrize(
    ("own", "shared"),
    [
        ({"allow_from": ("10.0.0.0/8",)}, {"allow_from": ("192.0.2.0/24",)}),
        ({"users": {"ann": "1"}}, {"users": {"ann": "2"}}),
        ({"is_passthrough": True}, {"users": {"ann": "1"}}),
        ({}, {"is_denied": True}),
    ],
)
def test_route_denies_if_no_request_can_satisfy_its_middlewares(own: dict[str, Any], shared: dict[str, Any]) -> None:
    table = with_middlewares(HttpPolicy(**own), all=SharedMiddleware(is_default=True, **shared))

    assert table.rules[0].denial
    assert any("shop.web" in str(conflict) and table.rules[0].denial in str(conflict) for conflict in table.conflicts)


def test_undefined_middleware_denies_and_is_reported() -> None:
    table = with_middlewares(HttpPolicy(middlewares=("sso",)))

    assert table.rules[0].denial == "the middleware sso is not defined"
    (conflict,) = map(str, table.conflicts)
    assert conflict.startswith("the ingress of shop.web at ")
    assert "denies all requests (the middleware sso is not defined)" in conflict


def test_rules_tell_a_stack_from_an_earlier_one_of_the_same_name() -> None:
    web = a_service("web", TEMPLATE)
    web = web.model_copy(update={"spec": web.spec.model_copy(update={"ingress": (SHOP,)})})
    stack: Any = Stack(name=web.stack, services=("web",), deployed_at=0)

    (earlier,) = RouteTable.from_state(a_state(stack, web), observed_nodes({}), ALICE).rules
    (later,) = RouteTable.from_state(a_state(web, stack), observed_nodes({}), ALICE).rules

    assert earlier.stack_created < later.stack_created


@pytest.mark.parametrize("plain", list(PlainHttpMode))
@pytest.mark.parametrize("is_default", [True, False])
def test_shared_login_requires_https_whatever_the_route_says(plain: PlainHttpMode, is_default: bool) -> None:
    login = SharedMiddleware(users={"ann": "hash"}, is_default=is_default)
    route = SHOP.model_copy(update={"policy": HttpPolicy(plain=plain, middlewares=() if is_default else ("sso",))})
    state = a_state(answering(route, middlewares={"sso": login}))

    (rule,) = RouteTable.from_state(state, observed_nodes({ALICE: []}), ALICE).rules

    assert rule.requires_https
