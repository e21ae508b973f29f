"""Tests for deriving the route table from desired and observed state."""

import random

import pytest
from msgspec.structs import replace

from swarmlet.dataplane.protocol import table as routed
from swarmlet.dataplane.protocol.table import ANY_PORT, PublishedAddress, RoutedEndpoint, route_for_port
from swarmlet.features.nodes.routes.events import diff_observed_state
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import DesiredTaskState, Node, NodeStatus, ServiceIp, Subnet
from swarmlet.model.observed import Address, Health, Liveness, NodeFacts, Phase, TaskStatus
from swarmlet.model.revisions import Rollout, RolloutState
from swarmlet.model.service.balancing import Balancing, ConnectionLimits, Locality
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.spec import HealthCheck, HttpProbe, PublishedPort
from swarmlet.network.routing.routes import (
    PortConflict,
    RouteTable,
    RouteTableBuilder,
    build_local_route,
    map_local_task_ips,
)
from tests.model.newer_release import encode_as_newer_release
from tests.network.network_builders import (
    ALICE,
    BOB,
    CAROL,
    WEB,
    a_service,
    a_state,
    a_status,
    a_task,
    a_template,
    observed_nodes,
)

PORT_80 = PublishedAddress("", 80)
HERE, THERE = Address("127.0.0.1", 5001), Address("10.88.0.2", 8080)
TEMPLATE = a_template((80, 8080))


def tasks_of(table: RouteTable, published: PublishedAddress = PORT_80) -> list[str]:
    return [endpoint.task for endpoint in table.routes[published].endpoints]


def test_published_port_routes_to_local_and_remote_tasks() -> None:
    one, two = a_task("t1", ALICE, TEMPLATE), a_task("t2", BOB, TEMPLATE)
    state = a_state(a_service("web", TEMPLATE), one, two)
    observed = observed_nodes({ALICE: [a_status(one, (8080, HERE))], BOB: [a_status(two, (8080, THERE))]})

    route = RouteTable.from_state(state, observed, ALICE).routes[PORT_80]

    assert route.service == WEB
    assert route.endpoints == (
        RoutedEndpoint(ALICE, TaskId("t1"), 8080, HERE),
        RoutedEndpoint(BOB, TaskId("t2"), 8080, None),
    )


@pytest.mark.parametrize("declared_number", [80, None])
def test_port_with_mode_host_listens_only_on_nodes_with_a_task(declared_number: int | None) -> None:
    template = a_template((80, 8080), (81, 8081))
    service, task = a_service("web", template), a_task("t1", BOB, template)
    host_mode_ports = (PublishedPort(target=8080, published=declared_number),)
    service = service.model_copy(update={"spec": service.spec.model_copy(update={"host_mode_ports": host_mode_ports})})
    state = a_state(service, task)
    observed = observed_nodes({ALICE: [], BOB: [a_status(task, (8080, THERE), (8081, THERE))]})

    assert [address.port for address in RouteTable.from_state(state, observed, ALICE).routes] == [81]
    assert [address.port for address in RouteTable.from_state(state, observed, BOB).routes] == [80, 81]


def test_t3_11_status_is_accepted_only_from_the_assigned_node() -> None:
    task = a_task("t1", BOB, TEMPLATE)
    state = a_state(a_service("web", TEMPLATE), task)

    observed = observed_nodes({BOB: [], CAROL: [a_status(task, (8080, THERE))]})

    assert tasks_of(RouteTable.from_state(state, observed, ALICE)) == []
    assert list(diff_observed_state(observed_nodes({BOB: [], CAROL: []}), observed, state, revision=1, now=0.0)) == []


def test_port_stays_open_when_a_newer_agent_writes_unknown_fields() -> None:
    service, task = a_service("web", TEMPLATE), a_task("t1", ALICE, TEMPLATE)
    state = a_state(service, task)
    observed = observed_nodes({ALICE: [a_status(task, (8080, HERE))]})
    before = RouteTable.from_state(state, observed, ALICE)

    state.put(service.key, encode_as_newer_release(service, spec__template__gadget=1), 3)
    state.put(task.key, encode_as_newer_release(task, template__gadget=1), 3)

    assert state.unreadable.keys() == {service.key, task.key}
    assert RouteTable.from_state(state, observed, ALICE) == before


def test_tasks_of_an_unreachable_node_are_a_last_resort() -> None:
    tasks = [a_task(f"t{number}", node, TEMPLATE) for number, node in enumerate([ALICE, BOB])]
    state = a_state(a_service("web", TEMPLATE), *tasks)
    statuses = {task.node: [a_status(task, (8080, THERE))] for task in tasks}

    for liveness in (Liveness.SUSPECT, Liveness.DEAD, Liveness.LEFT):
        table = RouteTable.from_state(state, observed_nodes(statuses, {BOB: liveness}), ALICE)
        endpoints = {endpoint.task: endpoint.is_unconfirmed for endpoint in table.routes[PORT_80].endpoints}
        assert endpoints == {"t0": False, "t1": True}


def test_task_of_a_node_that_is_down_gets_no_traffic_until_the_node_responds() -> None:
    task = a_task("t0", BOB, TEMPLATE)
    state = a_state(a_service("web", TEMPLATE), task, Node(id=BOB, name=BOB, status=NodeStatus.DOWN, status_since=0))
    statuses = {BOB: [a_status(task, (8080, THERE))]}

    for liveness, count in ((Liveness.DEAD, 0), (Liveness.ALIVE, 1)):
        table = RouteTable.from_state(state, observed_nodes(statuses, {BOB: liveness}), ALICE)
        assert len(table.routes[PORT_80].endpoints) == count


def test_task_without_a_health_report_is_unknown_rather_than_failed() -> None:
    names = ("unheard of", "just found", "failed", "fails its probe", "starts again")
    silent, found, failed, unwell, restarted = tasks = [a_task(name, ALICE, TEMPLATE) for name in names]
    statuses = [
        a_status(found).model_copy(update={"health": Health.UNKNOWN}),
        a_status(failed).model_copy(update={"health": Health.UNKNOWN, "phase": Phase.BACKOFF}),
        a_status(restarted).model_copy(update={"health": Health.UNKNOWN, "phase": Phase.STARTING, "exit_code": 137}),
        a_status(unwell).model_copy(update={"health": Health.UNHEALTHY}),
    ]
    state, observed = a_state(a_service("web", TEMPLATE), *tasks), observed_nodes({ALICE: statuses})

    for route in (
        RouteTable.from_state(state, observed, ALICE).routes[PORT_80],
        build_local_route(state, observed, ALICE),
    ):
        assert route.endpoints == ()
        assert set(route.unheard) == {silent.id, found.id}


def test_stopping_deleted_and_endpointless_tasks_are_excluded() -> None:
    stopping = a_task("t1", ALICE, TEMPLATE, desired=DesiredTaskState.STOP)
    deleted, silent = a_task("t2", ALICE, TEMPLATE), a_task("t3", ALICE, TEMPLATE)
    state = a_state(a_service("web", TEMPLATE), stopping, silent)
    statuses = [a_status(stopping, (8080, HERE)), a_status(deleted, (8080, HERE)), a_status(silent)]

    assert tasks_of(RouteTable.from_state(state, observed_nodes({ALICE: statuses}), ALICE)) == []


def test_a_status_from_another_node_than_the_assigned_one_is_ignored() -> None:
    task = a_task("t1", ALICE, TEMPLATE)
    observed = observed_nodes({ALICE: [], BOB: [a_status(task, (8080, THERE))]})

    assert tasks_of(RouteTable.from_state(a_state(a_service("web", TEMPLATE), task), observed, ALICE)) == []


@pytest.mark.parametrize(("serving", "reached"), [("1", ["t1"]), ("2", ["t2"]), ("", ["t1", "t2"])])
def test_only_the_serving_revision_of_a_rollout_gets_traffic(serving: str, reached: list[str]) -> None:
    old, new = TEMPLATE, TEMPLATE.model_copy(update={"image": "web:2"})
    revisions = {"1": old.revision(), "2": new.revision(), "": RevisionHash("")}
    one, two = a_task("t1", ALICE, old), a_task("t2", ALICE, new)
    state = a_state(a_service("web", new), one, two)
    rollout = Rollout(service=WEB, number=2, revision=new.revision(), started_at=1.0, serving=revisions[serving])
    state.put(rollout.key, encode(rollout), 9)
    observed = observed_nodes({ALICE: [a_status(route, (8080, HERE)) for route in (one, two)]})

    assert tasks_of(RouteTable.from_state(state, observed, ALICE)) == reached


@pytest.mark.parametrize(
    ("fields", "rollout_state", "is_held"),
    [
        ({}, RolloutState.RUNNING, True),
        ({"hold": "waits for the snapshot"}, RolloutState.DONE, True),
        ({}, RolloutState.PAUSED, False),
        ({}, RolloutState.DONE, False),
        ({"is_stopped": True}, RolloutState.RUNNING, False),
    ],
)
def test_ingress_holds_requests_only_while_new_tasks_are_on_their_way(fields, rollout_state, is_held):
    service = a_service("web", TEMPLATE)
    route = HttpRoute(host="shop.example.org", port=8080, policy=HttpPolicy())
    spec = service.spec.model_copy(update={"ingress": (route,)})
    state = a_state(service.model_copy(update={"spec": spec, **fields}))
    rollout = Rollout(service=WEB, number=2, revision=service.revision, started_at=1.0, state=rollout_state)
    state.put(rollout.key, encode(rollout), 9)

    routes = RouteTable.from_state(state, observed_nodes({ALICE: []}), ALICE).routes

    assert routes[routed.backend_route_key(WEB, 8080)].is_being_replaced is is_held
    assert not routes[PORT_80].is_being_replaced


def test_during_a_rollout_each_task_is_reached_on_its_own_revisions_ports() -> None:
    new = a_template((80, 9090), (443, 9443))
    old = a_template((80, 8080), (81, 8081))
    one, two = a_task("t1", ALICE, old), a_task("t2", ALICE, new)
    state = a_state(a_service("web", new), one, two)
    statuses = [
        a_status(one, (8080, HERE), (8081, HERE)),
        a_status(two, (9090, THERE), (9443, THERE)),
    ]

    table = RouteTable.from_state(state, observed_nodes({ALICE: statuses}), ALICE)

    assert [endpoint.target_port for endpoint in table.routes[PORT_80].endpoints] == [8080, 9090]
    assert tasks_of(table, PublishedAddress("", 443)) == ["t2"]
    assert tasks_of(table, PublishedAddress("", 81)) == ["t1"]


def test_older_service_wins_a_port_conflict_which_is_reported() -> None:
    older, newer = a_service("web", TEMPLATE), a_service("api", TEMPLATE)

    table = RouteTable.from_state(a_state(older, newer), observed_nodes({}), ALICE)

    assert table.routes[PORT_80].service == older.id
    assert table.conflicts == (PortConflict(PORT_80, winner=older.id, refused=ServiceId("shop.api")),)
    assert str(table.conflicts[0]) == "port 80 of shop.api is taken by shop.web"


def test_error_in_one_service_keeps_its_routes_and_spares_other_services() -> None:
    good, odd = a_service("web", TEMPLATE), a_service("api", a_template((81, 8081)))
    task = a_task("t1", ALICE, odd.spec.template, odd.id)
    state, status = a_state(good, odd, task), a_status(task, (8081, HERE))
    routes = RouteTableBuilder(ALICE)
    before = routes.update(state, observed_nodes({ALICE: [status]}))

    unheard_of = status.model_copy(update={"endpoints": None})
    table = routes.update(state, observed_nodes({ALICE: [unheard_of]}))

    assert table.routes == before.routes
    assert [fault.service for fault in table.faults] == [odd.id]
    assert "published ports of shop.api stay as they were: TypeError" in str(table.faults[0])
    assert routes.update(state, observed_nodes({ALICE: [status]})) == before


def test_updating_a_service_does_not_lose_its_port() -> None:
    older, newer = a_service("web", TEMPLATE), a_service("api", TEMPLATE)
    state = a_state(older, newer)

    state.put(older.key, encode(older), 9)

    assert RouteTable.from_state(state, observed_nodes({}), ALICE).routes[PORT_80].service == older.id


def test_irrelevant_status_change_reuses_the_table() -> None:
    task = a_task("t1", ALICE, TEMPLATE)
    state, status = a_state(a_service("web", TEMPLATE), task), a_status(task, (8080, HERE))
    routes = RouteTableBuilder(ALICE)
    before = routes.update(state, observed_nodes({ALICE: [status]}))

    restarted = status.model_copy(update={"restarts": 1})

    assert routes.update(state, observed_nodes({ALICE: [restarted]})) is before


def test_forced_recomputation_picks_up_a_missed_change() -> None:
    task = a_task("t1", ALICE, TEMPLATE)
    state, observed = a_state(a_service("web", TEMPLATE), task), observed_nodes({ALICE: [a_status(task, (8080, HERE))]})
    routes = RouteTableBuilder(ALICE)
    before = routes.update(state, observed)
    stopped = task.model_copy(update={"desired": DesiredTaskState.STOP})
    state.put(task.key, encode(stopped), state.revision)  # a real transaction always bumps the revision
    assert routes.update(state, observed) is before

    assert tasks_of(routes.update(state, observed, again=[WEB])) == []


@pytest.mark.parametrize("seed", range(20))
def test_incremental_table_equals_a_full_rebuild(seed: int) -> None:
    rng, routes = random.Random(seed), RouteTableBuilder(ALICE)
    templates = [a_template((80, 8080)), a_template((80, 9090), (81, 8080)), a_template()]
    state, statuses, liveness = a_state(), dict[NodeId, dict[str, TaskStatus]](), dict[NodeId, Liveness]()

    for revision in range(1, 80):
        service = a_service(rng.choice(["web", "api"]), rng.choice(templates))
        node = rng.choice([ALICE, BOB])
        task = a_task(f"{service.id}-{rng.randrange(3)}", node, rng.choice(templates), service.id)
        match rng.randrange(8):
            case 0 | 1:
                state.put(service.key, encode(service), revision)
            case 2:
                state.delete(rng.choice([service.key, task.key]), revision)
            case 3:
                stopped = task.model_copy(update={"desired": rng.choice(list(DesiredTaskState))})
                state.put(task.key, encode(stopped), revision)
            case 4:
                serving = rng.choice([RevisionHash(""), task.revision])
                rollout = Rollout(service=service.id, number=1, revision=task.revision, started_at=0, serving=serving)
                state.put(rollout.key, encode(rollout), revision)
            case 5:
                liveness[node] = rng.choice(list(Liveness))
            case _:
                answers = a_status(task, (rng.choice([8080, 9090]), Address("127.0.0.1", rng.randrange(1, 4))))
                statuses[node] = {**statuses.get(node, {}), task.id: answers}
        observed = observed_nodes({id_: list(reported.values()) for id_, reported in statuses.items()}, liveness)

        assert routes.update(state, observed) == RouteTable.from_state(state, observed, ALICE)


def test_a_removed_services_port_is_gone_even_if_its_tasks_still_run() -> None:
    task = a_task("t1", ALICE, TEMPLATE)

    assert not RouteTable.from_state(
        a_state(task), observed_nodes({ALICE: [a_status(task, (8080, HERE))]}), ALICE
    ).routes


def test_locality_preference_marks_endpoints_as_far() -> None:
    tasks = [a_task(name, node, TEMPLATE) for name, node in (("t1", ALICE), ("t2", BOB), ("t3", CAROL))]
    statuses = {task.node: [a_status(task, (8080, HERE))] for task in tasks}
    observed = observed_nodes(statuses)
    zones = {ALICE: "east", BOB: "east", CAROL: "west"}
    nodes = {
        id_: replace(node, facts=NodeFacts(name="", version="", runtime="", cpus=1, memory_bytes=1, zone=zones[id_]))
        for id_, node in observed.nodes.items()
    }

    def far(prefer: Locality | None) -> list[int]:
        service = a_service("web", TEMPLATE)
        spec = service.spec.model_copy(update={"balancing": Balancing(prefer=prefer)})
        state = a_state(service.model_copy(update={"spec": spec}), *tasks)
        (route,) = RouteTable.from_state(state, replace(observed, nodes=nodes), ALICE).routes.values()
        return [endpoint.is_far for endpoint in route.endpoints]

    assert (far(None), far(Locality.NODE), far(Locality.ZONE)) == (
        [False] * 3,
        [False, True, True],
        [False, False, True],
    )


def test_connection_limits_reach_the_route() -> None:
    task, service = a_task("t1", BOB, TEMPLATE), a_service("web", TEMPLATE)
    reported = {"connections": ConnectionLimits(count_max=7)}
    state = a_state(service.model_copy(update={"spec": service.spec.model_copy(update=reported)}), task)
    observed = observed_nodes({BOB: [a_status(task, (8080, HERE))]})

    (route,) = RouteTable.from_state(state, observed, ALICE).routes.values()

    assert route.choice.connections_max == 7


def test_service_ip_routes_any_port_to_ready_tasks() -> None:
    one, two, unready = (a_task(name, node, TEMPLATE) for name, node in (("t1", ALICE), ("t2", BOB), ("t3", BOB)))
    given = ServiceIp(address="10.211.0.5", service=WEB), Subnet(subnet="10.210.7.0", node=BOB)
    state = a_state(a_service("web", TEMPLATE), one, two, unready, *given)
    statuses = {
        ALICE: [a_status(one).model_copy(update={"address": "10.88.0.2"})],
        BOB: [
            a_status(two).model_copy(update={"address": "10.210.7.2"}),
            a_status(unready).model_copy(update={"address": "10.210.7.3", "unready": True}),
        ],
    }
    observed = observed_nodes(statuses)

    route = RouteTable.from_state(state, observed, ALICE).routes[PublishedAddress("10.211.0.5", ANY_PORT)]

    assert route.endpoints == (
        RoutedEndpoint(ALICE, one.id, ANY_PORT, Address("10.88.0.2", ANY_PORT)),
        RoutedEndpoint(BOB, two.id, ANY_PORT, None, own_address="10.210.7.2", slot=1, hostname="web-1"),
    )
    here = RoutedEndpoint(ALICE, one.id, 5432, Address("10.88.0.2", 5432))
    assert route_for_port(route, 5432).endpoints[0] == here
    assert [
        (endpoint.task, endpoint.target_port) for endpoint in build_local_route(state, observed, BOB).endpoints
    ] == [("t2", 0)]
    here_too = {status.task: status for status in statuses[BOB]}
    assert map_local_task_ips(state, here_too, BOB)[0] == {"10.210.7.2": WEB, "10.210.7.3": WEB}


def test_host_name_template_is_expanded_for_each_endpoint() -> None:
    template = TEMPLATE.model_copy(update={"options": ContainerOptions(hostname="Rep-{{.Task.Slot}}")})
    task = a_task("t1", BOB, template)
    given = ServiceIp(address="10.211.0.5", service=WEB), Subnet(subnet="10.210.7.0", node=BOB)
    state = a_state(a_service("web", template), task, *given)
    observed = observed_nodes({BOB: [a_status(task).model_copy(update={"address": "10.210.7.2"})]})

    table = RouteTable.from_state(state, observed, ALICE)

    assert table.routes[PublishedAddress("10.211.0.5", ANY_PORT)].endpoints[0].hostname == "rep-1"
    assert table.service_records[0].hostname == "rep-{{.task.slot}}"


def test_unready_task_is_a_last_resort_for_service_ip_traffic() -> None:
    exclusive = TEMPLATE.model_copy(update={"exclusive": True})
    one, two, alone = (
        a_task("t1", ALICE, TEMPLATE),
        a_task("t2", BOB, TEMPLATE),
        a_task("t3", BOB, exclusive),
    )
    state = a_state(a_service("web", TEMPLATE), one, two, alone, ServiceIp(address="10.211.0.5", service=WEB))
    starting = {"address": "10.88.0.2", "health": Health.UNKNOWN}
    statuses = {
        ALICE: [a_status(one, (8080, HERE)).model_copy(update={"address": "10.88.0.2"})],
        BOB: [a_status(route).model_copy(update=starting) for route in (two, alone)],
    }
    table = RouteTable.from_state(state, observed_nodes(statuses), ALICE)

    met = table.routes[PublishedAddress("10.211.0.5", ANY_PORT)]
    assert {endpoint.task: endpoint.is_unready for endpoint in met.endpoints} == {"t1": False, "t2": True}
    assert met.unheard == ("t2", "t3")
    assert tasks_of(table) == ["t1"], "a published port is for those who serve"
    assert [endpoint.task for endpoint in build_local_route(state, observed_nodes(statuses), BOB).endpoints] == ["t2"]

    service = a_service("web", TEMPLATE)
    sleeper = service.model_copy(update={"spec": service.spec.model_copy(update={"idle_s": 60.0})})
    state.put(sleeper.key, encode(sleeper), 9)
    table = RouteTable.from_state(state, observed_nodes(statuses), ALICE)
    assert tasks_of(table, PublishedAddress("10.211.0.5", ANY_PORT)) == ["t1"], "who wakes it waits"


def test_task_is_listed_before_its_program_runs_unless_it_has_a_readiness_probe() -> None:
    """The first lookup of a clustered application is often for its own name."""
    probed = TEMPLATE.model_copy(update={"readiness": HealthCheck(probe=HttpProbe(port=80))})
    tasks = a_task("t1", ALICE, TEMPLATE), a_task("t2", ALICE, probed)
    state = a_state(a_service("web", TEMPLATE), *tasks, ServiceIp(address="10.211.0.5", service=WEB))
    starting = {"address": "10.88.0.2", "phase": Phase.STARTING, "health": Health.UNKNOWN}
    statuses = [a_status(task).model_copy(update=starting) for task in tasks]

    table = RouteTable.from_state(state, observed_nodes({ALICE: statuses}), ALICE)

    route = table.routes[PublishedAddress("10.211.0.5", ANY_PORT)]
    assert {endpoint.task: endpoint.is_unready for endpoint in route.endpoints} == {"t1": True}


def test_host_network_task_is_reached_only_on_its_declared_ports() -> None:
    template = TEMPLATE.model_copy(update={"options": ContainerOptions(network=NetworkMode.HOST)})
    task = a_task("t1", ALICE, template)
    given = ServiceIp(address="10.211.0.5", service=WEB), Subnet(subnet="10.210.7.0", node=ALICE)
    state = a_state(a_service("web", template), task, *given)

    table = RouteTable.from_state(state, observed_nodes({ALICE: [a_status(task, (8080, HERE))]}), ALICE)
    route = table.routes[PublishedAddress("10.211.0.5", ANY_PORT)]

    assert route_for_port(route, 8080).endpoints == (
        RoutedEndpoint(ALICE, task.id, 8080, HERE, own_address="127.0.0.1", slot=1, hostname="web-1"),
    )
    assert route_for_port(route, 22).endpoints == ()


def test_services_get_the_default_stack_network_unless_they_declare_others() -> None:
    plain, joined = a_service("web", TEMPLATE), a_service("db", TEMPLATE)
    changes = {"networks": {"edge": ("postgres",)}, "links": {"cache": "redis"}}
    joined = joined.model_copy(update={"spec": joined.spec.model_copy(update=changes)})
    addresses = [
        ServiceIp(address="10.211.0.5", service=plain.id),
        ServiceIp(address="10.211.0.6", service=joined.id),
        Subnet(subnet="10.210.7.0", node=ALICE),
    ]

    db, web = RouteTable.from_state(a_state(plain, joined, *addresses), observed_nodes({}), ALICE).service_records

    assert web[:8] == (plain.id, "10.211.0.5", {f"{plain.stack}_default": ()}, {}, (8080,), False, False, True)
    assert db.networks == {"edge": ("postgres",)}
    assert db.links == {"cache": f"{joined.stack}.redis"}


def test_local_task_map_is_incomplete_until_all_tasks_are_observed() -> None:
    template = a_template((80, 80))
    tasks = [a_task(name, ALICE, template) for name in ("t1", "t2")]
    state = a_state(a_service("web", template), *tasks)
    one, two = (a_status(task).model_copy(update={"address": f"10.88.0.{task.id[1]}"}) for task in tasks)

    def here(*statuses: TaskStatus) -> tuple[dict[str, ServiceId], bool]:
        return map_local_task_ips(state, {status.task: status for status in statuses}, ALICE)

    assert here() == ({}, False)
    assert here(one) == ({"10.88.0.1": WEB}, False)
    assert here(one, two) == ({"10.88.0.1": WEB, "10.88.0.2": WEB}, True)
    waiting = two.model_copy(update={"phase": Phase.PENDING, "address": ""})
    assert here(one, waiting) == ({"10.88.0.1": WEB}, True), "for its lease, say, and that may take long"
    assert here(one, waiting.model_copy(update={"is_unobserved": True})) == ({"10.88.0.1": WEB}, False)


def test_reused_address_belongs_to_the_starting_task() -> None:
    """Its previous owner has exited, although that task's status may not say so yet."""
    running = a_status(a_task("t1", ALICE, TEMPLATE)).model_copy(update={"address": "10.88.0.2"})
    starting = running.model_copy(update={"task": "t2", "service": "other.db", "phase": Phase.STARTING})

    for statuses in ((running, starting), (starting, running)):
        service_by_ip, _ = map_local_task_ips(a_state(), {status.task: status for status in statuses}, ALICE)
        assert service_by_ip == {"10.88.0.2": "other.db"}


def test_allow_from_is_resolved_per_port() -> None:
    template = a_template((80, 8080), (90, 9100))
    service = a_service("web", template)
    everywhere, metrics = AllowedSource(service="shop.front"), AllowedSource(addresses="10.0.0.0/8", ports=(9100,))
    service = service.model_copy(update={"spec": service.spec.model_copy(update={"allow_from": (everywhere, metrics)})})
    state = a_state(service, ServiceIp(address="10.211.0.5", service=WEB))

    routes = RouteTable.from_state(state, observed_nodes({}), ALICE).routes

    front, scraper = routed.AllowedCaller("shop.front"), routed.AllowedCaller(addresses="10.0.0.0/8")
    assert routes[PORT_80].callers == (front,)
    assert routes[PublishedAddress("", 90)].callers == (front, scraper)
    assert routes[PublishedAddress("10.211.0.5", ANY_PORT)].callers == (front, scraper._replace(ports=(9100,)))


@pytest.mark.parametrize(
    ("address", "is_published"),
    [("10.211.0.5", False), ("10.210.1.7", False), ("127.200.0.1", True), ("10.210.1.1", True), ("192.0.2.1", True)],
)
def test_t4_20_no_port_is_published_at_the_address_of_a_service_or_task(address: str, is_published: bool) -> None:
    port = PublishedPort(target=80, published=5432, host_address=address)
    thief, victim = (
        a_service("thief", a_template().model_copy(update={"ports": (port,)})),
        a_service("db", a_template()),
    )
    given = ServiceIp(address="10.211.0.5", service=victim.id), Subnet(subnet="10.210.1.0", node=ALICE)

    table = RouteTable.from_state(a_state(thief, victim, *given), observed_nodes({ALICE: []}), ALICE)

    assert (PublishedAddress(address, 5432) in table.routes) is is_published
