"""Where plain processes call which service, what `status` says that they lack, and what `trace` says."""

from ipaddress import IPv4Network
from typing import Any

import pytest

from swarmlet.model.ids import Address, ServiceId
from swarmlet.model.objects import Service
from swarmlet.model.service.callers import Caller
from swarmlet.model.spec import ExposedPort, TaskTemplate
from swarmlet.network.loopback import plan
from swarmlet.network.loopback.plan import PORTS_MAX, LoopbackPlan
from swarmlet.network.loopback.problems import missing_ports, missing_walls
from swarmlet.network.loopback.tracing import trace_process
from swarmlet.network.protocol.shown import ShownPort
from swarmlet.network.protocol.table import PortProblem
from swarmlet.network.routing.tracing import Destination
from tests.network.traffic_builders import (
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

DB = ServiceId("shop.db")
ROOTS_PORTS = range(1024)


def exposing(name: str, *ports: int, **spec: Any) -> Service:
    service = a_service(name, TaskTemplate(image="web", exposed_ports=tuple(ExposedPort(target=p) for p in ports)))
    return service.model_copy(update={"spec": service.spec.model_copy(update=spec)})


def a_plan(*services: Service) -> LoopbackPlan:
    return LoopbackPlan(a_state(*services), ALICE, ROOTS_PORTS)


def test_only_a_service_with_ports_that_somebody_may_call_has_an_address() -> None:
    published = a_service("web", a_template((8080, 8080)))

    assert not a_plan(exposing("web"), exposing("db")).vips
    assert not a_plan(published).vips
    assert a_plan(published, exposing("db")).vips.keys() == {WEB}


def test_an_address_depends_on_the_node_and_not_on_other_services() -> None:
    db = exposing("db", 5432)

    assert a_plan(db).vips[DB] == a_plan(exposing("web", 8080), db).vips[DB] != LoopbackPlan(a_state(db), BOB).vips[DB]


def test_no_two_services_have_one_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "LOOPBACK_VIPS", IPv4Network("127.128.0.0/29"))

    vips = a_plan(*(exposing(f"s{number}", 8080) for number in range(7))).vips

    assert len({each.address for each in vips.values()}) == 7


def test_names_follow_networks_aliases_and_links() -> None:
    web = exposing("web", networks={"back": ()}, links={"Data": "db"})
    db = exposing("db", 5432, networks={"back": ("store",), "admin": ("hidden",)})

    names = a_plan(web, db, exposing("apart", 5432)).names_for(WEB)

    assert list(names.addresses) == ["db.shop.swarmlet.internal", "db.shop", "db", "store", "data"]


def test_a_port_of_roots_is_shifted_and_that_is_told_where_somebody_may_call_it() -> None:
    made = a_plan(exposing("web"), exposing("db", 80))

    assert made.names_for(WEB).environment["DB_SERVICE_PORT_80"] == "20080"
    assert "port 80 of shop.db at 20080" in next(missing_ports(made, {WEB}, ()))
    assert not list(missing_ports(made, {DB}, ()))


def test_ports_that_are_taken_or_too_many_are_told() -> None:
    made = a_plan(exposing("web"), exposing("db", 5432), exposing("many", *range(2000, 2000 + PORTS_MAX)))

    taken, many = missing_ports(made, {WEB}, [PortProblem(at, "in use") for at in made.vips[DB].ports])

    assert "shop.db (in use)" in taken and "shop.many" in many


@pytest.mark.parametrize(
    ("allowed", "has_name", "is_told"),
    [
        (Caller(service=WEB), True, False),
        (Caller(network="shop_default"), True, False),
        (Caller(service=WEB, ports=(5432,)), True, True),
        (Caller(service="shop.other"), False, True),
        (Caller(addresses="192.0.2.0/24"), False, True),
    ],
)
def test_allow_from_is_never_passed_in_silence(allowed: Caller, has_name: bool, is_told: bool) -> None:
    made = a_plan(exposing("web"), exposing("db", 5432, 9100, allow_from=(allowed,)))

    assert ("db" in made.names_for(WEB).addresses) == has_name
    assert any(missing_walls(made, {WEB, DB})) == is_told


def test_internal_networks_are_not_passed_in_silence() -> None:
    assert "shop.web" in next(missing_walls(a_plan(exposing("web", isolated=True)), {WEB}))


@pytest.mark.parametrize(
    ("to", "last", "arrives"),
    [
        ("db", "the task alone knows", True),
        ("db:5432", "the task alone knows", True),
        ("db:20080", "listens at 80 there", True),
        ("db:80", "call port 20080", False),
        ("db:9100", "write 'expose: [9100]'", False),
        ("web:8080", "has no address for plain processes", False),
        ("tasks.db", "no names for single tasks", False),
        ("apart", "is in other", False),
        ("closed", "does not get its name", False),
        ("lazy", "wakes it", True),
        ("example.org", "own name servers", True),
        ("192.0.2.1:80", "as from the node itself", True),
    ],
)
def test_a_trace_says_where_a_connection_ends(to: str, last: str, arrives: bool) -> None:
    web, db = exposing("web"), exposing("db", 5432, 80)
    apart, closed = exposing("apart", 81, networks={"other": ()}), exposing("closed", 81, allow_from=())
    caller, called = a_task("web1", ALICE, web.spec.template), a_task("db1", BOB, db.spec.template, DB)
    state = a_state(web, db, apart, closed, exposing("lazy", 8080, idle_s=60), caller, called)
    status = a_status(called, (5432, Address("127.0.0.1", 40000)), (80, Address("127.0.0.1", 40001)))
    vips = LoopbackPlan(state, ALICE, ROOTS_PORTS).vips
    carried = [ShownPort(*at, id_, 0, ()) for id_, vip in vips.items() for at in vip.ports]

    steps = trace_process(state, observed_nodes({ALICE: [], BOB: [status]}), caller, Destination.of(to), carried)

    assert last in steps[-1].says and steps[-1].passes == arrives
