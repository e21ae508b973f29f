"""Port admission: in any order of changes, each port belongs to one service and the first owner keeps it."""

from collections.abc import Callable

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.observed import HostPorts, ObservedState
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import PublishedPort, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import (
    DYNAMIC_PORT_RANGE,
    AdmissionContext,
    AdmissionError,
    DesiredChange,
    admit_change,
)
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import (
    APP,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    an_observed_node,
    assert_refused,
)

SHOP = ServiceId("shop.app")
GOES_BACK = RolloutPolicy(update=UpdatePolicy(failure_action=FailureAction.ROLLBACK), deadline_s=30.0)


def publishing(*ports: int, name: str = "web", version: str = "1") -> StackSpec:
    return a_stack(a_service(template=a_template(version, ports=ports), rollout=GOES_BACK), name=name)


def on_host(port: int) -> TaskTemplate:
    return a_template(ports=[port]).model_copy(
        update={
            "ports": (PublishedPort(target=port, published=port),),
            "options": ContainerOptions(network=NetworkMode.HOST),
        }
    )


def a_cluster(*specs: StackSpec) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    for spec in specs:
        cluster.deploy(spec)
        cluster.settle()
    return cluster


def test_rollback_does_not_take_a_port_now_owned_by_another_service() -> None:
    cluster = a_cluster(publishing(80), publishing(81, version="2"), publishing(80, name="shop"))

    with assert_refused("port-taken", match=r"'web.app' cannot use port 80: it is published by 'shop.app' already"):
        revision_history.roll_back_service(cluster.state, APP, None, cluster.now)


def test_previous_port_stays_reserved_for_rollback_until_the_rollout_ends() -> None:
    cluster = a_cluster(publishing(80))
    cluster.bad_images.add("web:2")
    cluster.deploy(publishing(81, version="2"))
    cluster.reconcile()

    with assert_refused("port-taken", match=r"'web.app' keeps it until its rollout is done"):
        stacks.build_deploy(cluster.state, publishing(80, name="shop"), cluster.now)
    cluster.settle()
    cluster.now += 60
    cluster.settle()

    assert cluster.state.services[APP].value.spec.template.ports[0].published == 80, "it went back by itself"


def test_the_rollback_of_a_stack_returns_a_port_that_its_deploy_gave_to_another_service() -> None:
    cluster = a_cluster(publishing(80))
    cluster.bad_images.add("web:2")
    app = a_service(template=a_template("2", ports=[81]), rollout=GOES_BACK)
    cluster.deploy(a_stack(app, a_service("db", template=a_template(ports=[80]))))
    cluster.settle()
    cluster.now += 60
    cluster.settle()

    assert list(cluster.state.services) == [APP]
    assert cluster.state.services[APP].value.spec.template.ports[0].published == 80


def test_rejected_automatic_rollback_pauses_the_rollout_with_a_reason() -> None:
    """The same deploy gave the port to another service of the stack."""
    cluster = a_cluster(publishing(80))
    cluster.bad_images.add("web:2")
    app = a_service(template=a_template("2", ports=[81]), rollout=GOES_BACK)
    cluster.deploy(a_stack(app, a_service("db", template=a_template(ports=[80]))))
    cluster.forget_earlier_deployments()
    cluster.settle()
    cluster.now += 60
    cluster.settle()

    rollout = cluster.state.rollouts[APP].value

    assert rollout.state is RolloutState.PAUSED
    assert "cannot use port 80: it is published by 'web.db' already" in rollout.reason


def test_ports_a_service_already_holds_are_not_checked_again() -> None:
    """Two services with one port, stored without admission: both can still be changed."""
    cluster = a_cluster(publishing(80), publishing(81, name="shop"))
    state = cluster.state
    state.services[SHOP] = state.services[APP]

    for id_ in (APP, SHOP):
        assert admit_change(state, DesiredChange({id_: state.services[APP].value.spec}))


def test_host_network_ports_and_published_ports_conflict_both_ways() -> None:
    on_hosts = a_stack(a_service(template=on_host(80)), name="shop")

    with assert_refused("port-taken", match=r"tasks of 'shop.app' listen there themselves"):
        stacks.build_deploy(a_cluster(on_hosts).state, publishing(80), 0.0)
    with assert_refused("port-taken", match=r"published by 'web.app' already"):
        stacks.build_deploy(a_cluster(publishing(80)).state, on_hosts, 0.0)
    a_cluster(on_hosts, a_stack(a_service(template=on_host(80))))


def test_udp_and_tcp_ports_with_the_same_number_do_not_conflict() -> None:
    def publishing_udp(port: int, stack: str) -> StackSpec:
        published = PublishedPort(target=port, published=port, protocol="udp")
        template = a_template().model_copy(update={"ports": (published,)})
        return a_stack(a_service(template=template), name=stack)

    cluster = a_cluster(publishing(53), publishing_udp(53, "names"))

    with assert_refused("port-taken", match=r"published by 'names.app' already"):
        stacks.build_deploy(cluster.state, publishing_udp(53, "others"), 0.0)
    nodes = AdmissionContext(agent_ports={8421: ["n1"]}, foreign_ports={53: ["n1"]}, live_node_count=1)
    state = a_cluster().state
    assert stacks.build_deploy(state, publishing_udp(53, "names"), 0.0, nodes).operations
    with assert_refused("port-reserved", match="swarmlet's own agent"):
        stacks.build_deploy(state, publishing_udp(8421, "names"), 0.0, nodes)


def test_the_agents_own_ports_are_refused_with_the_nodes_that_use_them() -> None:
    nodes = AdmissionContext(agent_ports={8420: ["n1", "n2"]})

    with assert_refused("port-reserved", match="swarmlet's own agent listens there on n1, n2"):
        stacks.build_deploy(ClusterState(), publishing(8420), 0.0, nodes)


def test_port_used_by_other_programs_is_rejected_only_if_busy_on_every_node() -> None:
    observed = {NodeId(name): replace(an_observed_node(name), ports=HostPorts(others=(22,))) for name in ("n1", "n2")}
    everywhere = AdmissionContext.from_observed_state(ObservedState(observed), DYNAMIC_PORT_RANGE)
    some = AdmissionContext.from_observed_state(
        ObservedState(observed | {NodeId("n3"): an_observed_node("n3")}), DYNAMIC_PORT_RANGE
    )

    with assert_refused("port-reserved", match=r"another program listens there on every node \(n1, n2\)"):
        stacks.build_deploy(ClusterState(), publishing(22), 0.0, everywhere)
    assert stacks.build_deploy(ClusterState(), publishing(22), 0.0, some).operations


def deploy_beside(taken: str, wanted: str = "", **template: object) -> Transaction:
    """Publish port 53 on a node where another program has it on one address."""
    node = replace(an_observed_node("n1"), ports=HostPorts(others=(53,), bound_addresses={53: (taken,)}))
    context = AdmissionContext.from_observed_state(ObservedState({NodeId("n1"): node}), DYNAMIC_PORT_RANGE)
    ports = (PublishedPort(target=53, published=53, host_address=wanted),)
    stack = a_stack(a_service(template=a_template().model_copy(update={"ports": ports, **template})))
    return stacks.build_deploy(ClusterState(), stack, 0.0, context)


@pytest.mark.parametrize(
    ("taken", "wanted"),
    [("127.0.0.53", ""), ("::ffff:127.0.0.1", "0.0.0.0"), ("192.0.2.9", "192.0.2.10"), ("2001:db8::1", "0.0.0.0")],
)
def test_port_that_is_taken_on_loopback_or_on_another_address_is_admitted(taken: str, wanted: str) -> None:
    assert deploy_beside(taken, wanted).operations


@pytest.mark.parametrize(("taken", "wanted"), [("192.0.2.9", ""), ("192.0.2.9", "192.0.2.9"), ("::1", "::1")])
def test_refusal_names_the_taken_address(taken: str, wanted: str) -> None:
    with assert_refused("port-reserved", match=f'listens on {taken} .* "ADDRESS:53:53"'):
        deploy_beside(taken, wanted)


def test_host_network_task_is_told_about_the_resolvers_stub() -> None:
    with assert_refused("port-reserved", match=r"systemd-resolved .* DNSStubListener=no"):
        deploy_beside("127.0.0.53", options=ContainerOptions(network=NetworkMode.HOST))


def test_only_one_of_two_concurrent_claims_for_a_port_commits() -> None:
    cluster = a_cluster()
    one, other = (stacks.build_deploy(cluster.state, publishing(80, name=name), 0.0) for name in ("web", "shop"))

    assert cluster.commit(one)
    assert not cluster.commit(other)


# Dynamic ports


def a_number(cluster: FakeCluster, service: ServiceId = APP) -> int | None:
    return cluster.state.services[service].value.spec.template.ports[0].published


def unnumbered(name: str = "web", version: str = "1", choice: tuple[int, int] | None = None) -> StackSpec:
    port = PublishedPort(target=80, published=None, choice=choice)
    return a_stack(a_service(template=a_template(version).model_copy(update={"ports": (port,)})), name=name)


def test_dynamic_port_is_allocated_and_stays_stable() -> None:
    cluster = a_cluster(unnumbered(), unnumbered("shop"))
    number = a_number(cluster)

    assert number in range(30_000, 32_768)
    assert number != a_number(cluster, SHOP)
    assert stacks.build_deploy(cluster.state, unnumbered(), 0.0).operations == ()
    cluster.deploy(unnumbered(version="2"))
    assert a_number(cluster) == number


def test_dynamic_port_avoids_current_previous_and_agent_ports() -> None:
    cluster = a_cluster(publishing(9000, name="old"), publishing(9001, name="old", version="2"))
    nodes = AdmissionContext(agent_ports={9002: ["n1"]})

    cluster.commit(stacks.build_deploy(cluster.state, unnumbered(choice=(9000, 9003)), 0.0, nodes))

    assert a_number(cluster) == 9003
    with pytest.raises(AdmissionError, match="none from 9000 to 9003 is free"):
        stacks.build_deploy(cluster.state, unnumbered("shop", choice=(9000, 9003)), 0.0, nodes)


def test_dynamic_port_avoids_ports_declared_in_the_same_file() -> None:
    free, first = PublishedPort(target=80, published=None, choice=(9000, 9001)), a_number(a_cluster(unnumbered()))
    template = a_template().model_copy(update={"ports": (free, PublishedPort(target=443, published=9000))})
    later = PublishedPort(target=443, published=first)
    cluster = a_cluster(unnumbered())

    cluster.deploy(a_stack(a_service(template=template), name="shop"))
    taken = a_template().model_copy(update={"ports": (PublishedPort(target=80, published=None), later)})
    cluster.deploy(a_stack(a_service(template=taken)))

    assert a_number(cluster, SHOP) == 9001
    assert a_number(cluster) != first, "what was picked gives way to what is declared"


def test_a_removed_services_port_is_free_at_once() -> None:
    cluster = a_cluster(publishing(80))

    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))

    assert cluster.commit(stacks.build_deploy(cluster.state, publishing(80, name="shop"), cluster.now))


# Random sequences of changes


class PortLife(RuleBasedStateMachine):
    names = st.sampled_from(["web", "shop", "blog"])
    ports = st.lists(st.sampled_from([80, 81, 82, None]), max_size=2, unique=True)

    @initialize()
    def start(self) -> None:
        self.cluster = FakeCluster.of("n1", "n2")
        self.holders: dict[int, ServiceId] = {}
        self.slow: list[Transaction] = []

    def try_commit(self, make: Callable[[ClusterState], Transaction]) -> None:
        try:
            transaction = make(self.cluster.state)
        except AdmissionError:
            return
        if transaction.operations:
            assert self.cluster.commit(transaction)

    def spec(self, name: str, version: str, ports: list[int | None]) -> StackSpec:
        declared = tuple(PublishedPort(target=80 + place, published=port) for place, port in enumerate(ports))
        template = a_template(version).model_copy(update={"ports": declared})
        return a_stack(a_service(template=template, rollout=GOES_BACK), name=name)

    @rule(name=names, version=st.sampled_from("123"), ports=ports)
    def deploy(self, name: str, version: str, ports: list[int | None]) -> None:
        self.try_commit(lambda state: stacks.build_deploy(state, self.spec(name, version, ports), self.cluster.now))

    @rule(name=names, version=st.sampled_from("123"), ports=ports)
    def somebody_slow_deploys(self, name: str, version: str, ports: list[int | None]) -> None:
        try:
            self.slow.append(stacks.build_deploy(self.cluster.state, self.spec(name, version, ports), self.cluster.now))
        except AdmissionError:
            return

    @rule()
    def the_slow_arrive(self) -> None:
        for transaction in self.slow:
            self.cluster.commit(transaction)
        self.slow = []

    @rule(name=names, replicas=st.integers(0, 3))
    def scale(self, name: str, replicas: int) -> None:
        self.try_commit(lambda state: stacks.build_scale(state, ServiceId(f"{name}.app"), replicas))

    @rule(name=names, to=st.none() | st.integers(1, 4))
    def roll_back(self, name: str, to: int | None) -> None:
        self.try_commit(
            lambda state: revision_history.roll_back_service(state, ServiceId(f"{name}.app"), to, self.cluster.now)
        )

    @rule(name=names)
    def remove(self, name: str) -> None:
        self.try_commit(lambda state: stacks.build_stack_removal(state, StackName(name)))

    @rule(image=st.sampled_from(["web:1", "web:2", "web:3"]))
    def break_or_mend_an_image(self, image: str) -> None:
        self.cluster.bad_images ^= {image}

    @rule(seconds=st.sampled_from([0.0, 60.0]))
    def time_passes(self, seconds: float) -> None:
        self.cluster.now += seconds
        self.cluster.settle()

    @invariant()
    def each_port_has_one_holder_and_the_first_one_keeps_it(self) -> None:
        if not hasattr(self, "cluster"):
            return
        holders: dict[int, ServiceId] = {}
        for id_, service in self.cluster.state.services.items():
            for port in service.value.spec.template.published_ports:
                assert port.published is not None, "every stored port has its number"
                assert port.published not in holders, f"{id_} and {holders[port.published]} both have it"
                holders[port.published] = id_
        for port in holders.keys() & self.holders.keys():
            assert holders[port] == self.holders[port], "nobody takes what is another's"
        self.holders = holders


PortLife.TestCase.settings = settings(
    max_examples=scaled(30), stateful_step_count=25, suppress_health_check=list(HealthCheck)
)
TestPortLife = PortLife.TestCase
