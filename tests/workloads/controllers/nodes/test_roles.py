"""Node roles, node removal, and which claims of a worker the leader trusts."""

import pytest
from msgspec.structs import replace

from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Health, Liveness, NodeConnectivity, Phase
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.workloads.controllers import voters
from swarmlet.workloads.controllers.nodes import roles
from swarmlet.workloads.controllers.nodes.records import build_scheduler_node
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, assert_refused, facts

A, B, C, W = map(NodeId, "abcw")
VOTING = frozenset((A, B, C))


def a_cluster() -> FakeCluster:
    cluster, keys = FakeCluster.of(A, B, C, W), PublicKeys(signing="", wrapping="")
    for node in cluster.nodes:
        role = NodeRole.VOTER if node in VOTING else NodeRole.NODE
        cluster.commit(
            build_write(NodeIdentity(node=node, name=node, role=role, keys=keys, labels={"tier": "edge"}), None)
        )
    cluster.reconcile()
    return cluster


def removal(cluster: FakeCluster, node: NodeId) -> Transaction:
    return roles.build_node_removal(cluster.state, cluster.observed, [VOTING], node, 0.0)


def set_role(cluster: FakeCluster, node: NodeId, role: NodeRole) -> None:
    assert cluster.commit(roles.build_role_change(cluster.state, cluster.observed, node, role))


def test_t2_5_a_worker_is_not_put_on_the_voter_list() -> None:
    cluster = a_cluster()

    with assert_refused("not-a-voter", match="swarmlet machine promote w"):
        voters.pin_voters(cluster.state, cluster.observed, VOTING, [A, B, W])


def test_a_worker_that_accepts_no_connections_is_not_promoted() -> None:
    cluster = a_cluster()
    cluster.nodes[W] = replace(cluster.nodes[W], connectivity=NodeConnectivity(is_outbound_only=True))

    with assert_refused("outbound-only", match="cannot vote: forward TCP"):
        set_role(cluster, W, NodeRole.VOTER)


def test_t2_6_worker_cannot_claim_a_name_or_label() -> None:
    cluster = a_cluster()
    claims = facts(A).model_copy(update={"labels": {"tier": "core", "pci": "true"}})
    cluster.nodes[W] = replace(cluster.nodes[W], name=A, facts=claims)

    def scheduled_as() -> tuple[str, dict[str, str]]:
        cluster.reconcile()
        account = build_scheduler_node(cluster.state.nodes[W].value, cluster.nodes[W], VOTING, cluster.now, 0)
        return account.name, dict(account.labels)

    assert scheduled_as() == (W, {"tier": "edge"})
    set_role(cluster, W, NodeRole.VOTER)
    assert scheduled_as() == (W, {"tier": "edge", "pci": "true"})


def test_t2_8_a_removed_node_loses_its_tasks_though_it_seems_alive() -> None:
    cluster = a_cluster()
    cluster.deploy(a_stack(a_service(replicas=4)))
    cluster.settle()
    assert W in {task.node for task in cluster.running()}

    assert cluster.commit(removal(cluster, W))
    cluster.settle()

    assert len(cluster.running()) == 4
    assert {task.node for task in cluster.running()} == cluster.state.nodes.keys() == VOTING
    with assert_refused("unknown-node"):
        set_role(cluster, W, NodeRole.VOTER)


def test_t2_9_a_node_without_an_identity_gets_no_record() -> None:
    cluster = a_cluster()

    cluster.add_node("x")
    cluster.strangers.add(NodeId("x"))
    cluster.reconcile()

    assert "x" not in cluster.state.nodes


def test_dead_voter_can_be_removed_but_not_one_needed_for_quorum() -> None:
    cluster = a_cluster()
    cluster.set_liveness(C, Liveness.DEAD)

    with assert_refused("no-quorum"):
        removal(cluster, B)
    assert cluster.commit(removal(cluster, C))


def test_concurrent_removals_cannot_break_the_quorum() -> None:
    cluster = a_cluster()
    first, second = removal(cluster, A), removal(cluster, B)

    assert cluster.commit(first)
    assert not cluster.commit(second)
    with assert_refused("no-quorum"):
        removal(cluster, B)


def test_former_voters_leave_the_list_and_the_last_voter_stays() -> None:
    cluster = a_cluster()
    cluster.commit(voters.pin_voters(cluster.state, cluster.observed, VOTING, [A, B, C]))

    cluster.commit(removal(cluster, A))
    set_role(cluster, B, NodeRole.NODE)

    assert cluster.state.voter_list.value.nodes == (C,)
    with assert_refused("last-voter"):
        set_role(cluster, C, NodeRole.NODE)


@pytest.mark.parametrize(("naming", "counts"), [((W,), False), ((A,), True), ((W, C), True)])
def test_t3_13_single_worker_cannot_pin_the_image_digest_for_other_nodes(
    naming: tuple[NodeId, ...], counts: bool
) -> None:
    cluster = a_cluster()
    set_role(cluster, C, NodeRole.NODE)
    cluster.deploy(a_stack(a_service(replicas=4)))
    cluster.settle()

    for task in (task for task in cluster.running() if task.node in naming):
        cluster.publish(task, Phase.RUNNING, Health.HEALTHY, image_digest="sha256:aa")
    cluster.reconcile()

    assert bool(cluster.state.history[APP][1].value.image_digests) is counts
