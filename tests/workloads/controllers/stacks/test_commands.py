"""Deploy, remove and scale: only differences are written, and invalid changes are rejected with a reason."""

import pytest

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL, VERSIONED_FEATURES, DowngradeAction, VersionedFeature
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import DependencyCondition, ExposedPort, PublishedPort, ServiceMode, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import (
    APP,
    START,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    assert_refused,
    deleted_keys,
    put_keys,
)


def deployed(*specs: StackSpec) -> FakeCluster:
    cluster = FakeCluster()
    for spec in specs:
        cluster.deploy(spec)
    return cluster


def refusal(state: ClusterState, spec: StackSpec) -> AdmissionRefusal:
    with pytest.raises(AdmissionError) as caught:
        stacks.build_deploy(state, spec, START)
    (found,) = caught.value.refusals
    return found


def test_the_first_deploy_writes_the_stack_and_its_services() -> None:
    transaction = stacks.build_deploy(ClusterState(), a_stack(a_service("app"), a_service("db")), START)

    assert put_keys(transaction) == ["services/web.app", "services/web.db", "stacks/web", "deployments/web/1"]
    assert all(compare.revision == 0 for compare in transaction.compares)


def test_a_deploy_with_nothing_changed_has_no_operations() -> None:
    cluster = deployed(a_stack(a_service()))

    assert stacks.build_deploy(cluster.state, a_stack(a_service()), START + 1).operations == ()


def test_a_redeploy_writes_only_what_differs_and_deletes_what_is_gone() -> None:
    cluster = deployed(a_stack(a_service("app"), a_service("db"), a_service("old")))

    transaction = stacks.build_deploy(cluster.state, a_stack(a_service("app", replicas=2), a_service("db")), START + 1)

    assert put_keys(transaction) == ["services/web.app", "stacks/web", "deployments/web/2", "deployments/web/1"]
    assert deleted_keys(transaction) == ["services/web.old"]


def test_only_one_of_two_concurrent_deploys_commits() -> None:
    cluster = deployed(a_stack(a_service()))
    one = stacks.build_deploy(cluster.state, a_stack(a_service(replicas=2)), START)
    other = stacks.build_deploy(cluster.state, a_stack(a_service(), a_service("db")), START)

    assert cluster.commit(one)
    assert not cluster.commit(other)


def test_port_conflict_names_the_service_of_the_other_stack() -> None:
    cluster = deployed(a_stack(a_service(template=a_template(ports=[80])), name="shop"))

    error = refusal(cluster.state, a_stack(a_service(template=a_template(ports=[80]))))

    assert (error.rule, error.object, error.key) == ("port-taken", "services/web.app", "ports.80")
    assert str(error) == "'web.app' cannot use port 80: it is published by 'shop.app' already; choose another port"


def test_a_port_twice_in_one_service_is_refused() -> None:
    error = refusal(ClusterState(), a_stack(a_service(template=a_template(ports=[80, 80]))))

    assert "it publishes that port twice" in str(error)


def test_a_stack_may_move_a_port_from_one_service_to_another() -> None:
    cluster = deployed(a_stack(a_service("app", template=a_template(ports=[80])), a_service("db")))

    cluster.deploy(a_stack(a_service("app"), a_service("db", template=a_template(ports=[80]))))


@pytest.mark.parametrize(("one", "other", "conflict"), [("", "127.0.0.1", True), ("10.0.0.1", "10.0.0.2", False)])
def test_ports_conflict_only_when_their_addresses_overlap(one: str, other: str, conflict: bool) -> None:
    def at(address: str, name: str) -> StackSpec:
        port = PublishedPort(target=80, published=80, host_address=address)
        return a_stack(a_service(template=a_template().model_copy(update={"ports": (port,)})), name=name)

    cluster = deployed(at(one, "shop"))

    if conflict:
        assert refusal(cluster.state, at(other, "web")).rule == "port-taken"
    else:
        cluster.deploy(at(other, "web"))


def test_unknown_and_cyclic_dependencies_are_rejected() -> None:
    started = DependencyCondition.STARTED

    unknown = refusal(ClusterState(), a_stack(a_service(depends_on={"db": started})))
    circle = refusal(
        ClusterState(),
        a_stack(
            a_service("a", depends_on={"b": started}),
            a_service("b", depends_on={"c": started}),
            a_service("c", depends_on={"b": started}),
        ),
    )

    assert (unknown.rule, unknown.key) == ("unknown-dependency", "depends_on.db")
    assert circle.rule == "dependency-cycle"
    assert circle.message.endswith("dependency cycle: b -> c -> b")


def test_removal_deletes_the_stack_and_its_services_only() -> None:
    cluster = deployed(a_stack(a_service("app"), a_service("db")), a_stack(a_service(), name="shop"))

    transaction = stacks.build_stack_removal(cluster.state, StackName("web"))

    assert deleted_keys(transaction) == ["services/web.app", "services/web.db", "deployments/web/1", "stacks/web"]
    with assert_refused("unknown-stack", match="there is no stack 'blog'; there is shop, web"):
        stacks.build_stack_removal(cluster.state, StackName("blog"))


def test_scaling_changes_replicas_but_not_the_revision() -> None:
    cluster = deployed(a_stack(a_service()))
    before = cluster.state.services[APP].value

    assert cluster.commit(stacks.build_scale(cluster.state, APP, 5))

    after = cluster.state.services[APP].value
    assert (after.spec.replicas, after.revision) == (5, before.revision)
    assert stacks.build_scale(cluster.state, APP, 5).operations == ()


def test_scaling_a_service_with_large_configs_writes_two_kilobytes_at_most() -> None:
    files = tuple(FileMount(target=f"/{name}", content_base64=name * (128 * 1024 * 4 // 3)) for name in "ab")
    cluster = FakeCluster.of("n1", "n2")
    spec = a_stack(a_service(template=a_template().model_copy(update={"files": files})))
    cluster.commit(stacks.build_deploy(cluster.state, spec, START, salt="random"))
    cluster.settle()
    before = cluster.logged_bytes

    cluster.commit(stacks.build_scale(cluster.state, APP, 5))
    cluster.settle()

    assert len(cluster.ready()) == 5
    assert cluster.logged_bytes - before <= 2_000


def test_invalid_scale_requests_are_rejected() -> None:
    cluster = deployed(a_stack(a_service("app"), a_service("agent", mode=ServiceMode.GLOBAL)))

    with assert_refused("unknown-service"):
        stacks.build_scale(cluster.state, ServiceId("web.nothing"), 1)
    with assert_refused("global-not-scalable"):
        stacks.build_scale(cluster.state, ServiceId("web.agent"), 1)
    with assert_refused("replicas-out-of-range"):
        stacks.build_scale(cluster.state, APP, 10_001)


def test_revisions_are_salted_and_an_identical_deploy_is_a_no_op() -> None:
    spec = a_stack(a_service("app", depends_on={"init": DependencyCondition.COMPLETED}), a_service("init"))
    clusters = FakeCluster(), FakeCluster()
    for salt, cluster in zip(("1f", "2e"), clusters, strict=True):
        assert cluster.commit(stacks.build_deploy(cluster.state, spec, START, salt=salt))

    one, other = (cluster.state.services[APP].value for cluster in clusters)

    assert one.revision != other.revision != a_template().revision()
    assert stacks.build_deploy(clusters[0].state, spec, START, salt="3d").operations == ()
    assert set(one.spec.template.linked_revisions.values()).isdisjoint(other.spec.template.linked_revisions.values())


def test_identical_deploy_is_a_no_op_when_the_feature_level_drops_a_field(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        VERSIONED_FEATURES,
        "TaskTemplate.exposed_ports",
        VersionedFeature(SUPPORTED_LEVEL + 1, "expose", instead=DowngradeAction.DEFAULT),
    )
    spec = a_stack(a_service(template=a_template().model_copy(update={"exposed_ports": (ExposedPort(target=80),)})))
    cluster = FakeCluster()
    assert cluster.commit(stacks.build_deploy(cluster.state, spec, START, salt="1f"))

    assert not cluster.state.services[APP].value.spec.template.exposed_ports
    assert stacks.build_deploy(cluster.state, spec, START, salt="2e").operations == ()


def test_a_field_above_the_feature_level_is_refused_until_the_level_rises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        VERSIONED_FEATURES, "TaskTemplate.exposed_ports", VersionedFeature(SUPPORTED_LEVEL + 1, "expose")
    )
    spec = a_stack(a_service(template=a_template().model_copy(update={"exposed_ports": (ExposedPort(target=80),)})))
    cluster = FakeCluster()
    with pytest.raises(AdmissionError, match="expose can't be used before all nodes are upgraded"):
        stacks.build_deploy(cluster.state, spec, START)

    cluster.commit(Transaction((), (put(FEATURE_LEVEL, FeatureLevel(level=SUPPORTED_LEVEL + 1)),)))

    assert cluster.commit(stacks.build_deploy(cluster.state, spec, START))
    assert cluster.state.services[APP].value.spec.template.exposed_ports


def test_redeployed_earlier_version_gets_its_earlier_revision() -> None:
    cluster = FakeCluster.of("n1")
    revisions = []
    for version, salt in ("1", "a"), ("2", "b"), ("1", "c"):
        cluster.commit(
            stacks.build_deploy(cluster.state, a_stack(a_service(template=a_template(version))), START, salt=salt)
        )
        cluster.settle()
        revisions.append(cluster.state.services[APP].value.revision)

    assert revisions[0] == revisions[2] != revisions[1]


def test_restart_changes_revisions_of_dependents_and_survives_a_deploy() -> None:
    follower = a_service("cache").model_copy(
        update={"depends_on": {"app": DependencyCondition.STARTED}, "restarts_with": ("app",)}
    )
    stack = a_stack(a_service("app"), a_service("db"), follower)
    cluster = deployed(stack)
    before = {id_: stored.value.revision for id_, stored in cluster.state.services.items()}

    cluster.commit(stacks.build_restart(cluster.state, APP, "1f"))

    after = {id_: stored.value.revision for id_, stored in cluster.state.services.items()}
    assert {id_ for id_ in after if after[id_] != before[id_]} == {"web.app", "web.cache"}
    assert stacks.build_deploy(cluster.state, stack, START + 2).operations == ()
    cluster.commit(stacks.build_restart(cluster.state, APP, "2e"))
    assert cluster.state.services[APP].value.revision != after[APP]
