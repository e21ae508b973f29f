"""Routes prefer near tasks by default, unless that would distort shares that the user has chosen."""

import pytest
from msgspec.structs import replace

from swarmlet.dataplane.protocol.table import Route
from swarmlet.dataplane.proxy.balancer import Balancer
from swarmlet.model.ids import NodeId, RevisionHash
from swarmlet.model.observed import Address, Liveness, ObservedState
from swarmlet.model.service.balancing import Balancing, Locality
from swarmlet.model.service.rollout import Canary, RolloutPolicy
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.routes import RouteTable, RouteTableBuilder
from tests.network.network_builders import (
    ALICE,
    BOB,
    CAROL,
    a_service,
    a_state,
    a_status,
    a_task,
    a_template,
    observed_nodes,
)

TEMPLATE = a_template((80, 8080))
TASKS = a_task("bob", BOB, TEMPLATE), a_task("carol", CAROL, TEMPLATE)


def build_state(*, is_updating: bool = False, **settings: object) -> ClusterState:
    service = a_service("web", TEMPLATE)
    last = TASKS[1].model_copy(update={"revision": RevisionHash("new")}) if is_updating else TASKS[1]
    return a_state(service.model_copy(update={"spec": service.spec.model_copy(update=settings)}), TASKS[0], last)


def observe(bob_ms: int, carol_ms: int, liveness: dict[NodeId, Liveness] | None = None) -> ObservedState:
    statuses = {task.node: [a_status(task, (8080, Address("10.88.0.2", 8080)))] for task in TASKS}
    nodes = observed_nodes({ALICE: [], **statuses}, liveness).nodes
    return ObservedState({**nodes, ALICE: replace(nodes[ALICE], distances_ms={BOB: bob_ms, CAROL: carol_ms})})


def derive_route(state: ClusterState, observed: ObservedState) -> Route:
    (route,) = RouteTable.from_state(state, observed, ALICE).routes.values()
    return route


def list_preferred(route: Route) -> list[str]:
    return [endpoint.task for endpoint in route.endpoints if not endpoint.is_far]


@pytest.mark.parametrize(
    ("bob_ms", "carol_ms", "preferred"),
    [(0, 0, ["bob", "carol"]), (0, 5, ["bob"]), (200, 30, ["carol"]), (85, 110, ["bob", "carol"])],
)
def test_nearest_tasks_are_preferred(bob_ms: int, carol_ms: int, preferred: list[str]) -> None:
    assert list_preferred(derive_route(build_state(), observe(bob_ms, carol_ms))) == preferred


def test_task_on_a_silent_node_does_not_count_as_the_nearest() -> None:
    assert "carol" in list_preferred(derive_route(build_state(), observe(0, 100, {BOB: Liveness.SUSPECT})))


@pytest.mark.parametrize("balancing", [Balancing(prefer=Locality.ANY), Balancing(sticky=True)])
def test_explicit_settings_replace_the_default_preference(balancing: Balancing) -> None:
    both = balancing.model_copy(update={"prefer": Locality.NEAR})

    assert list_preferred(derive_route(build_state(balancing=balancing), observe(0, 100))) == ["bob", "carol"]
    assert list_preferred(derive_route(build_state(balancing=both), observe(0, 100))) == ["bob"]


def test_distant_canary_gets_its_share() -> None:
    rollout, observed = RolloutPolicy(canary=Canary(steps=(50,))), observe(0, 100)

    assert list_preferred(derive_route(build_state(rollout=rollout, is_updating=True), observed)) == ["bob", "carol"]
    assert list_preferred(derive_route(build_state(rollout=rollout), observed)) == ["bob"]
    assert list_preferred(derive_route(build_state(is_updating=True), observed)) == ["bob"]


def test_routes_follow_a_change_of_distance() -> None:
    state, builder = build_state(), RouteTableBuilder(ALICE)
    observed = observe(0, 0)
    for bob_ms, carol_ms, preferred in (0, 0, ["bob", "carol"]), (0, 100, ["bob"]), (100, 0, ["carol"]):
        observed = ObservedState({**observed.nodes, ALICE: observe(bob_ms, carol_ms).nodes[ALICE]})
        (route,) = builder.update(state, observed).routes.values()
        assert list_preferred(route) == preferred


def test_far_task_is_the_fallback_and_keeps_its_sticky_cookies() -> None:
    route, balancer = derive_route(build_state(), observe(0, 100)), Balancer()
    balancer.update(route.endpoints)
    near, far = balancer.endpoint_loads()
    near.active = 1_000

    assert balancer.select_endpoint(0.0, ()) is near
    assert list(balancer.usable_endpoints(0.0)) == [near, far]
    balancer.penalize(near, 0.0)
    assert balancer.select_endpoint(0.0, ()) is far
